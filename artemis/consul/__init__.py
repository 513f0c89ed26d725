"""Consul's nodes, and the index of what was registered through its API."""

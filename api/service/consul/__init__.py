"""Nodes, services and checks with the identities and rules of Consul, stored as instances."""

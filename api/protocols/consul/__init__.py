"""The part of Consul's HTTP API that finds and registers instances."""

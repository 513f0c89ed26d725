"""The supported part of Consul's HTTP API: agent, catalog, health, status, keys, sessions and transactions."""

"""Several regions: the services that this cluster imports from others, and failover to them."""

"""Routes that report the status of a node, its leases and the cluster, and the nodes that clients may use."""

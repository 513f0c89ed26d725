"""Status of a node and of the cluster: status plane, probes and peers."""

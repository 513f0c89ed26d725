"""Background work and child processes of a node."""

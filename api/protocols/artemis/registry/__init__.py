"""Writes: register, heartbeat and unregister, and the replication paths of earlier servers."""

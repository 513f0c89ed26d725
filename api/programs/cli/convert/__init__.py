"""Converts the configuration of the Java or Rust server into a file for ``artemis-node``.

Java's files are read as ISO 8859-1. A node's id and Raft address derive from its HTTP address: the id is like
``10.0.0.1-8080``, and the Raft port is the HTTP port plus 1000, or the Rust server's ``server.peer_port``. A TTL that
does not exceed the 30 s between the heartbeats of Rust clients is not converted, because their leases would expire.
"""

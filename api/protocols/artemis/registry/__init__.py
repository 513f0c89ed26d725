"""Register, heartbeat and unregister, and the replication routes of the Java and Rust servers."""

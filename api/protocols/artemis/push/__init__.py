"""WebSockets of existing clients: heartbeats and change pushes of Java clients, and ``/ws`` of the Rust server."""

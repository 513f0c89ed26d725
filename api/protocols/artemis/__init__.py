"""The HTTP and WebSocket API that Artemis shares with its predecessors, the Java and Rust servers."""

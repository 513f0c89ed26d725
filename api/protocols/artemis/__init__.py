"""The HTTP and WebSocket API of the Java and Rust servers, in its dialects."""

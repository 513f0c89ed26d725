"""The HTTP and WebSocket API of the Java and Rust servers, and watches."""

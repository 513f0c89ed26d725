"""The watch of our own clients: long poll and WebSocket."""

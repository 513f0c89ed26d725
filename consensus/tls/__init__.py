"""TLS for HTTP clients and between members: certificate loading, validation and the connection wrapper."""

"""The HTTP application: routing, middleware and the response cache."""

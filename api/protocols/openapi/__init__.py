"""The OpenAPI document of the native API, and its HTML page."""

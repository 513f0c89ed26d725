"""The API document for new clients and its HTML page."""

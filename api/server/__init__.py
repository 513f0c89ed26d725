"""The HTTP server: uvicorn with limits, fair scheduling and request ages. No other package imports uvicorn."""

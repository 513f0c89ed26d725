"""Keys: reads, writes and watches, their versions, and restores. Start with ``service.py``."""

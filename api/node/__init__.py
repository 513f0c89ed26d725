"""Assembles a node: its process, its workers, its routes and its metrics. Start with ``process.py``."""

"""Tells on stderr what a command has replaced or deleted, and how to restore it.

``notice`` has the mechanism. The other modules each describe some kinds of durable objects, as a ``Subject``.
"""

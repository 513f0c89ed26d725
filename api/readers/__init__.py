"""Processes that answer look-ups beside a node, on other cores (the setting ``readers``).

The node accepts every connection and keeps it open. One that only looks up is lent to a reader (``lending``). The
reader has a copy of the state (``feed``, ``copy``) and the same application. Whatever it cannot answer alone, it gives
back together with the connection (``borrowed``). So limits, the audit log and all writes stay in one process.
"""

"""The replicated log, built on PySyncObj. No other package imports PySyncObj. ``DESIGN.md`` explains the design.

Suggested reading order: ``engine`` (the event loop step), ``proposals`` (writes), ``reads``, ``raft/core`` (PySyncObj
and its guards), ``durability`` (what waits for fsync), ``storage/journal`` and ``node`` (the engine on asyncio, TCP and
real files).
"""

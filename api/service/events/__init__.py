"""The history: the events that each member derives from the log entries that it applies, and stores in SQLite.

The history is local, derived data. ``Registry.apply`` never reads it, and no write waits for it. If it is unusable, or
no longer has a period, reads use what the replicated state retains.

- ``model``: the events.
- ``conversion`` and ``actions``: changes become events, for every source.
- ``recorder`` and ``session``: the bounded queue, the first import, and gaps.
- ``store``, ``retention`` and ``queries``: the database.
- ``search``, ``retained`` and ``chart``: reads.
"""

"""The history: the events that each member derives from the log entries that it applies, and stores in SQLite.

The history is local, derived data. ``Registry.apply`` never reads it, and no write waits for it. If it is unusable, or
no longer has a period, reads use what the replicated state retains.

- ``model``: the events.
- ``conversion`` and ``actions``: changes become events, for every source.
- ``recorder``: whether the member records, pauses or has failed. ``session`` is its bounded queue.
- ``writer``: the first import, gaps and batches. ``entries`` converts a batch, with ``serving`` and ``causes``.
- ``store``, ``schema``, ``retention``, ``damage`` and ``queries``: the database.
- ``disk``: its files, and the budget for their size.
- ``search`` (with ``matching``, ``coverage`` and ``retained``) and ``chart``: the reads, through ``reads``.
- ``outages``: the periods in which nothing served a service. Its ``transitions`` derives them, ``table`` stores them,
  and ``queries`` reads them for ``service.outages.listing``.
"""

"""Looked up, watched and followed services.

- ``calls`` builds the requests.
- ``watch_cursor`` is the cursor of ``watch``.
- ``followed`` implements ``follow``. Its cursor is the ``service_cache``, which ``streamed_watch`` keeps current and
  ``disk_cache`` persists. ``shards`` has one cache for each watch. ``views`` exposes a service, and ``balancer`` picks
  an instance.
"""

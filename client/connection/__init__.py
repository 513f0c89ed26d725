"""Requests to the cluster. The other parts of the client use ``Connection``, ``Watch`` and ``Follower``.

Without IO:

- ``factory`` builds calls. A ``call`` is a retry state machine that uses ``policy``, ``nodes`` and ``backpressure``,
  and returns ``actions`` for its driver to perform. ``wire`` and ``responses`` encode requests and parse responses.
- ``cursor`` decides which request a watch makes next.
- ``failures`` logs the errors of background tasks.

With IO:

- ``connection`` runs calls and discovers members.
- ``watch`` runs a cursor, and ``follower`` runs a watch in the background.
- ``pool`` makes single attempts, through ``sync_http`` or ``async_http``, ``streams``, ``resolver`` and
  ``certificates``.
"""

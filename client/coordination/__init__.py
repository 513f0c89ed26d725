"""Sessions, locks, primaries and keys for both clients; see ``docs/coordination.md``.

- ``calls`` builds the requests and parses their responses, and ``coordinator`` knows what the client holds.
- ``keeper`` renews one session and computes its deadline. A ``contender`` takes a lock with such sessions. ``locks``
  and ``campaigns`` have the handles.
- ``keys`` reads and writes keys. ``key_watch`` is the cursor that lists and watches them, and ``key_view`` their cache.
- ``blocking`` wraps the coroutines of these modules for ``ArtemisClient``.
"""

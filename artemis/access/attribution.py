"""How history rows store the actor (authenticated author) of a change, since log format ``formats.ACTORS``.

A row without an actor must keep the encoding and the size that it had in earlier formats: members on older versions
must be able to decode it, and all members must evict the same rows from a size-bounded history.
"""

from __future__ import annotations

import msgspec

from artemis.access.actor import Actor

_ACTOR_OVERHEAD_BYTES = 8


def actor_size(actor: Actor | None) -> int:
    """The bytes that an actor adds to an event in a history's ring buffer. Part of the log format."""
    if actor is None:
        return 0
    return _ACTOR_OVERHEAD_BYTES + len(actor.token.encode()) + len((actor.subject or "").encode())


def stored_fields(row: msgspec.Struct) -> tuple[object, ...]:
    """The fields to encode for a row whose last field is its actor. A missing actor is left out."""
    fields = msgspec.structs.astuple(row)
    return fields[:-1] if fields[-1] is None else fields

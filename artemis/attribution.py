"""How the rows of histories store the actor of a change (``formats.ACTORS``).

A row without an actor must keep the bytes and the size that it had in earlier formats. Members of older versions read
those bytes, and all members must drop the same rows from a full history.
"""

from __future__ import annotations

import msgspec

from artemis.auth.actor import Actor

_ACTOR_OVERHEAD_BYTES = 8


def actor_size(actor: Actor | None) -> int:
    """The bytes that an actor adds to an event in a ring. Part of the log format."""
    if actor is None:
        return 0
    return _ACTOR_OVERHEAD_BYTES + len(actor.token.encode()) + len((actor.subject or "").encode())


def stored_fields(row: msgspec.Struct) -> tuple[object, ...]:
    """The fields to encode for a row whose last field is its actor. A missing actor is left out."""
    fields = msgspec.structs.astuple(row)
    return fields[:-1] if fields[-1] is None else fields

"""The authenticated author of a change."""

from __future__ import annotations

import msgspec


class Actor(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Who made a request, as the node has verified it. A client cannot choose these values."""

    token: str
    """Name of the token. A JWT can match several tokens: if one request used more than one, their names joined by
    commas."""
    subject: str | None = None
    """For a JWT, the value of its issuer's name claim. At most 255 characters."""

    def matches(self, name: str) -> bool:
        """Whether ``name`` is the subject or one of the tokens."""
        return name == self.subject or name in self.token.split(",")

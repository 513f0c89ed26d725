"""The interface to the import job, which replicates services from the clusters of other regions (exporters)."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Literal, Protocol

from msgspec import Struct

URL_CHARACTERS_MAX = 512

LinkErrorReason = Literal[
    "connect",
    "tls",
    "timeout",
    "token",
    "unavailable",
    "http",
    "malformed",
    "region",
    "version",
    "quota",
    "restored",
    "commit",
]
"""Why replication over a link has stalled. ``unavailable``: the exporter responded with 503. ``http``: it responded
with another unexpected status. ``restored``: the exporter was restored or recovered, and is read in full after a delay.
``commit``: this cluster could not commit."""


class Endpoint(Struct, frozen=True):
    """Where an exporter is, and how the two sides authenticate each other."""

    region: str
    urls: tuple[str, ...]
    ca: str | None
    """PEM certificates that are trusted for this link only. None: those of the system."""
    secret: str

    def __repr__(self) -> str:
        """Leaves out the secret."""
        return f"Endpoint({self.region!r}, {self.urls!r})"


class LinkFailure(Struct, frozen=True):
    """A failed attempt to follow an exporter. The message never contains the secret."""

    reason: LinkErrorReason
    message: str
    at_ms: int
    """Wall clock, in milliseconds since 1970."""


class Links(Protocol):
    """The import job of one node. Arguments and results are plain structs, so calls can go to another process."""

    def verify(self, endpoint: Endpoint, timeout_ms: int) -> Awaitable[None]:
        """Return when one of the URLs has accepted the secret and named the expected region.

        On failure, raises ``Unavailable`` if a retry at another node might succeed, and ``InvalidInput`` otherwise.
        """

    def failures(self) -> Awaitable[dict[str, LinkFailure]]:
        """This node's last failure by region, for the links that have not advanced since."""

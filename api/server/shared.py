"""What all connections of a server share, and what they ask of its application."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

import uvicorn

from artemis.api.server.admission import Admission
from artemis.api.server.arrivals import Arrivals
from artemis.api.server.known_heads import KnownHeads
from artemis.api.server.limits import Budgets
from artemis.api.server.turns import Turns


@runtime_checkable
class NodeApplication(Protocol):
    """What the server asks of the application of a node. Others are served without."""

    budgets: Budgets
    brief_paths: frozenset[str]
    """Their handlers end within a time budget, and need no task (``Share.step``)."""

    def has_socket(self, path: str) -> bool:
        """True if a WebSocket is served at ``path``, which is as it was sent."""

    def drain(self) -> None:
        """Answer requests that wait for something to happen: the server closes."""


class ServerConfig(uvicorn.Config):
    """uvicorn's configuration, and what the protocols of all connections share."""

    arrivals: Arrivals
    admission: Admission
    turns: Turns
    heads: KnownHeads
    brief_paths: frozenset[str]

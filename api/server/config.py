"""What all connections of a server share, and what they ask of its application."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

import uvicorn

from artemis.api.server.arrivals import RequestAgeTracker
from artemis.api.server.connection_limiter import ConnectionLimiter
from artemis.api.server.header_cache import ParsedHeaderCache
from artemis.api.server.limits import Budgets
from artemis.api.server.scheduler import FairScheduler


@runtime_checkable
class NodeApplication(Protocol):
    """What the server asks of the application of a node. Others are served without."""

    budgets: Budgets
    brief_paths: frozenset[str]
    """Their handlers end within a time budget, and need no task (``ClientAccount.step``)."""

    def has_socket(self, path: str) -> bool:
        """True if a WebSocket is served at ``path``, which is as it was sent."""

    def drain(self) -> None:
        """Answer requests that wait for something to happen: the server closes."""


class ServerConfig(uvicorn.Config):
    """uvicorn's configuration, and what the protocols of all connections share."""

    age_tracker: RequestAgeTracker
    limiter: ConnectionLimiter
    scheduler: FairScheduler
    header_cache: ParsedHeaderCache
    brief_paths: frozenset[str]

"""The interface between the service layer and consensus.

``artemis.consensus.node.ConsensusNode`` implements it. Tests run the same application on an in-memory log
(``tests/support/loopback.py``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from artemis.access.actor import Actor
from artemis.consensus.members import ConfigChange
from artemis.consensus.status import MemberList, NodeStatus, ServingStatus
from artemis.deduplication import RequestId
from artemis.outcomes import Outcome
from artemis.part import Command
from artemis.registry import Registry

JOB_EXTENSION_MS_MAX = 30_000
"""By how much a slow cluster may extend the timeout of a write that a node makes on its own."""


class ReplicatedRegistry(Protocol):
    """One node's view of the registry, with methods to propose a change and to wait for a current state.

    Each method waits for ``timeout_ms``, plus an extension while the cluster is slow (``ServingStatus.allowance_ms``,
    capped at ``extension_ms_max``). With an extension, ``timeout_ms`` may be zero or negative.
    """

    @property
    def registry(self) -> Registry:
        """The applied state, read-only.

        It may change whenever the event loop runs, so do not keep it across an await. A snapshot replaces the object.
        """

    def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        extension_ms_max: int = 0,
        address: str | None = None,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> Awaitable[Outcome]:
        """Commit a command, and return the outcome of applying it on this node.

        ``address`` and ``actor``: IP address and identity of the client, for the history.
        ``linger_ms``: how long the leader may wait for other commands to share the log entry.

        Raises ``Unavailable``. The error is definite only if the proposal has not left this node.
        """

    def barrier(self, *, timeout_ms: int, extension_ms_max: int = 0) -> Awaitable[None]:
        """Return when the applied state contains every write acknowledged anywhere before this call.

        Raises ``Unavailable`` (definite) if the leader or its quorum cannot be reached in time.
        """

    def applied(self, revision: int, *, timeout_ms: int, extension_ms_max: int = 0) -> Awaitable[None]:
        """Return when ``revision`` is applied. Raises ``Unavailable`` (definite) if the time is up first."""

    def status(self) -> NodeStatus:
        """This node's view of itself and of the cluster, as it is now."""
        ...

    def serving_status(self) -> ServingStatus:
        """The part of ``status`` that requests need. Frequent callers use this, because it may be cheaper."""
        ...

    def members(self) -> MemberList:
        """The members of the cluster, as this node knows them."""
        ...

    def change_members(self, change: ConfigChange, *, timeout_ms: int, extension_ms_max: int = 0) -> Awaitable[None]:
        """Return when the change is committed. It is idempotent, so it may be retried.

        Raises ``InvalidInput`` if it cannot be made, or ``Unavailable``.
        """

    def on_applied(self, listener: Callable[[int], None]) -> None:
        """Call ``listener(applied_index)`` after each applied entry. It must not raise and not block."""

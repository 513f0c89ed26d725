"""Read consistency: decides when the applied state of this node is fresh enough for a read.

``linearizable`` waits for a read barrier, after which the state holds every write that was acknowledged anywhere before
the read began. ``session`` waits until a given revision is applied. ``stale`` does not wait. The last two require a
node that is ready.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

from msgspec import Struct

from artemis.api.config.settings import Consistency
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import Deadline, read_barrier
from artemis.api.service.discovery.imports import ImportStatuses
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.work import take_waited_ms
from artemis.consensus.status import UNKNOWN_MS, ServingStatus
from artemis.errors import Unavailable

logger = logging.getLogger(__name__)

LAG_MS_MAX = 5_000
"""Clients should leave a node whose state may be older than this. A leader election takes less."""


class ReadOptions(NamedTuple):
    """The consistency, the timeout and the caller of a read."""

    consistency: Consistency
    min_revision: int
    """Minimum revision of the result, at every consistency level."""
    max_stale_ms: int | None
    """For ``stale`` and ``session``: fail if the state may be older than this."""
    deadline: Deadline
    may_fall_back: bool = False
    """Serve a stale result if the requested level cannot be reached."""
    instance_revisions: bool = False
    """Show the revision and the lease epoch of each instance."""
    principal: Principal | None = None
    """None while access control is off."""

    def by(self, principal: Principal | None) -> ReadOptions:
        """A copy of these options with ``principal``.

        Avoids the slower ``_replace``, because every lookup calls this.
        """
        return ReadOptions(*self[:-1], principal)

    def accepts_any_age(self, level: Consistency) -> bool:
        """Whether a read that got ``level`` may be served from a result that was computed earlier."""
        return level == "stale" and self.max_stale_ms is None and not self.min_revision


class ReadResult(Struct, frozen=True, gc=False):
    """Describes the state that a read sees."""

    status: ServingStatus
    level: Consistency
    """The level that the read got, which is lower than the requested one after a fallback."""
    revision: int
    imports: ImportStatuses = ()
    """The imported regions that the result depends on."""

    def with_imports(self, imports: ImportStatuses) -> ReadResult:
        return ReadResult(self.status, self.level, self.revision, imports) if imports else self


def is_current(status: ServingStatus) -> bool:
    """Whether clients should use this node. A node that has lost its quorum stays current for a few seconds."""
    return status.ready and status.apply_lag_ms <= LAG_MS_MAX


def require_ready(status: ServingStatus) -> None:
    """Raise ``Unavailable`` while the node is not ready."""
    if not status.ready:
        raise Unavailable("this node is not ready", definite=True)


class ReadConsistency:
    """Holds each read back until the applied state satisfies its options."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    @property
    def is_ready(self) -> bool:
        """Whether the node serves stale reads."""
        return self._node.serving_status().ready

    async def wait(self, options: ReadOptions) -> ReadResult:
        """Wait until the read may be served. Raises ``Unavailable``.

        The result describes the registry until the caller's next await.
        """
        if options.may_fall_back:
            return await self._wait_or_fall_back(options)
        node = self._node
        if options.consistency == "linearizable":
            deadline = options.deadline
            if waited_ms := take_waited_ms():
                deadline = Deadline(max(1, deadline.timeout_ms - waited_ms), None, deadline.extension_ms_max)
            await read_barrier(node, deadline)
            if options.min_revision:
                # After a barrier, a missing revision was never acknowledged by this cluster.
                self.require_revision(options.min_revision)
            return ReadResult(node.serving_status(), "linearizable", node.registry.revision)
        if options.min_revision or options.consistency == "session":
            require_ready(node.serving_status())
            left = options.deadline.remaining(node)
            await node.applied(options.min_revision, timeout_ms=left.timeout_ms, extension_ms_max=left.extension_ms_max)
        return self._read_now(options, options.consistency)

    async def _wait_or_fall_back(self, options: ReadOptions) -> ReadResult:
        # Wait for half of the timeout, which outlasts an election and leaves time to send a stale response. The wait is
        # not extended on a slow cluster, because this caller prefers a stale result to a late one.
        barrier_timeout_ms = options.deadline.timeout_ms // 2 if self._node.serving_status().known_leader else 0
        if barrier_timeout_ms:
            try:
                return await self.wait(
                    ReadOptions("linearizable", options.min_revision, None, Deadline(barrier_timeout_ms))
                )
            except Unavailable as exc:
                logger.debug("a read falls back to stale: %s", exc)
        self.require_revision(options.min_revision)
        return self._read_now(options, "stale")

    def require_revision(self, min_revision: int) -> None:
        """Raise ``Unavailable`` unless this node has applied ``min_revision``."""
        revision = self._node.registry.revision
        if revision < min_revision:
            raise Unavailable(f"this node has applied revision {revision}, not yet {min_revision}", definite=True)

    def _read_now(self, options: ReadOptions, level: Consistency) -> ReadResult:
        status = self._node.serving_status()
        require_ready(status)
        lag_ms, lag_ms_max = status.apply_lag_ms, options.max_stale_ms
        if lag_ms_max is not None and lag_ms > lag_ms_max:
            age = "has an unknown age" if lag_ms >= UNKNOWN_MS else f"may be {lag_ms} ms old"
            raise Unavailable(f"the state {age}; x-artemis-max-stale-ms is {lag_ms_max}", definite=True)
        return ReadResult(status, level, self._node.registry.revision)

"""Read consistency: when may this node answer?

``linearizable`` waits for a barrier. The state then holds every write acknowledged anywhere before the read began.
``session`` waits until a revision is applied. ``stale`` waits for nothing. The last two need a node that is ready.
"""

from __future__ import annotations

import logging

from artemis.api.config.settings import Consistency
from artemis.api.http.options import ReadOptions
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.consensus.status import UNKNOWN_MS, NodeStatus
from artemis.errors import Unavailable

logger = logging.getLogger(__name__)

LAG_MS_MAX = 5_000
"""Clients should leave a node whose state may be older. A change of leader takes less."""


def is_current(status: NodeStatus) -> bool:
    """True if clients should use this node. A node cut off from the majority is current for a few seconds only."""
    return status.ready and status.apply_lag_ms <= LAG_MS_MAX


def require_ready(status: NodeStatus) -> None:
    """Raise ``Unavailable`` while the node is not ready."""
    if not status.ready:
        raise Unavailable("this node is not ready", definite=True)


class ReadConsistency:
    """Decides for each read whether the applied state of one node is current enough, and waits until it is."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    async def reach(self, options: ReadOptions) -> tuple[NodeStatus, Consistency]:
        """Wait until the read may be answered. Returns the node's status and the level that the read gets.

        Raises ``Unavailable``. The status and the registry read next belong together: there is no await between them.
        """
        if not options.may_fall_back:
            return await self._asked_level(options), options.consistency
        # Half of the budget is longer than an election takes. The rest is for the answer.
        patience_ms = options.timeout_ms // 2 if self._node.status().known_leader else 0
        if patience_ms:
            try:
                return await self._asked_level(options._replace(timeout_ms=patience_ms)), options.consistency
            except Unavailable as exc:
                logger.debug("a read falls back to stale: %s", exc)
        self._require_revision(options.min_revision)
        return self._stale(options), "stale"

    async def _asked_level(self, options: ReadOptions) -> NodeStatus:
        if options.consistency == "linearizable":
            await self._node.barrier(timeout_ms=options.timeout_ms)
            if options.min_revision:
                # After a barrier, a missing revision was never acknowledged by this cluster.
                self._require_revision(options.min_revision)
            return self._node.status()
        if options.min_revision or options.consistency == "session":
            require_ready(self._node.status())
            await self._node.applied(options.min_revision, timeout_ms=options.timeout_ms)
        return self._stale(options)

    def _stale(self, options: ReadOptions) -> NodeStatus:
        """A read of the state as it is now. Its age may be bounded by ``options``."""
        status = self._node.status()
        require_ready(status)
        lag_ms, lag_ms_max = status.apply_lag_ms, options.max_stale_ms
        if lag_ms_max is not None and lag_ms > lag_ms_max:
            age = "has an unknown age" if lag_ms >= UNKNOWN_MS else f"may be {lag_ms} ms old"
            raise Unavailable(f"the state {age}; x-artemis-max-stale-ms is {lag_ms_max}", definite=True)
        return status

    def _require_revision(self, min_revision: int) -> None:
        revision = self._node.registry.revision
        if revision < min_revision:
            raise Unavailable(f"this node has applied revision {revision}, not yet {min_revision}", definite=True)

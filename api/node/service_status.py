"""The line that ``systemctl status`` shows for a node, from which ``artemis member install`` learns the outcome."""

from __future__ import annotations

import time
from collections.abc import Sequence

from artemis.api.jobs.supervisor import ChildState
from artemis.api.protocols.admin.probes import child_reasons, is_ready, summary
from artemis.api.server import systemd
from artemis.consensus.bootstrap import DISCOVERY_S
from artemis.consensus.node import ConsensusNode
from artemis.consensus.status import NodeStatus


class ServiceStatus:
    """Describes a node that has just begun to serve."""

    def __init__(self, node: ConsensusNode, children: Sequence[ChildState], request_timeout_ms: int) -> None:
        self._node = node
        self._children = children
        self._request_timeout_ms = request_timeout_ms
        self._discovered_at = time.monotonic() + DISCOVERY_S

    def text(self) -> str:
        status = self._node.status()
        if is_ready(status, self._request_timeout_ms, self._children):
            state = systemd.READY
        elif self._waits_only_for_members(status):
            state = systemd.WAITING
        else:
            state = systemd.NOT_READY
        return f"{state}: {summary(status, self._children)}"

    def _waits_only_for_members(self, status: NodeStatus) -> bool:
        # Until the running members have connected, one of them may still say that this node has lost its data.
        if time.monotonic() < self._discovered_at or self._node.is_about_to_stop():
            return False
        return not (status.quarantined or self._node.has_journal_failed() or child_reasons(self._children))

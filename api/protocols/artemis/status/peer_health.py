"""Health of the members, as one of them sees it (``java-http.md`` 8).

A node knows its own health. Of another member it knows whether the link is up, and what the member says on it of its
state (``consensus.digests``). The link alone is not enough: a member that lags, or whose state differs, has one too.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from artemis.api.service.consistency import LAG_MS_MAX, is_current
from artemis.consensus.status import NodeStatus


class Health(NamedTuple):
    """One member. A flag is None where it is not known."""

    status: Literal["up", "down", "unknown"]
    can_service_registry: bool | None
    can_service_discovery: bool | None


UNKNOWN = Health("unknown", None, None)


def health_of(status: NodeStatus) -> dict[str, Health]:
    """Every member by node id, this node first. ``status`` is this node's."""
    own = Health(
        # Java clients keep the list of nodes for minutes, even from a node that is cut off. They ignore an empty list.
        "up" if is_current(status) else "down",
        # Without a leader the node refuses writes but answers stale reads.
        status.ready and status.known_leader,
        status.ready,
    )
    told = {True: Health("up", True, True), False: Health("down", False, False), None: UNKNOWN}
    # The others are compared with this node. If it is cut off, those that are cut off with it would look current.
    can_tell = status.known_leader or status.apply_lag_ms <= LAG_MS_MAX
    others = {peer.node_id: told[peer.serves] if peer.connected and can_tell else UNKNOWN for peer in status.peers}
    return {status.node_id: own, **others}

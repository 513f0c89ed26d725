"""Members that join a real cluster and leave it again, while others are dead."""

from __future__ import annotations

from jepsen_lite.cluster import HOST, Cluster

CHANGE = "/api/members/change"
GROWN = 5
"""Members are added until the cluster has this size. Only then is a member removed."""


def come_or_go(cluster: Cluster) -> tuple[str, str]:
    """Add a member, or remove the oldest member that was added after bootstrap. Return ``join`` or ``leave``, and its
    id.

    Raises ``ClusterError`` if that takes too long.
    """
    guests = [node for node in cluster.running() if node not in cluster.founders]
    if not guests or len(cluster.ids) < GROWN:
        node = f"n{1 + len(list(cluster.directory.glob('n*.log')))}"  # each id has its own directory
        cluster.add(node)
        address = f"{HOST}:{cluster.raft_ports(cluster.founders[0])[node]}"
        cluster.manage(CHANGE, {"id": node, "change": "add", "address": address})
        cluster.restart(node)
        return "join", node
    cluster.manage(CHANGE, {"id": guests[0], "change": "remove"})
    cluster.forget(guests[0])
    return "leave", guests[0]


def promote(cluster: Cluster, node: str) -> None:
    """Wait until ``node`` has a vote. Raises ``ClusterError``."""
    cluster.manage(CHANGE, {"id": node, "change": "promote"})

"""Decides how many client connections a node moves to a member that has restarted.

Clients stay with a node while it works, so a restarted member would remain empty. Each node with more than its share of
the connections asks some clients to move (``server/mover.py``), until either the node or the restarted member is at the
mean.

Only connections that are older than the other member's uptime are asked, because newer connections could already have
chosen that member. So a client is asked at most once per restart, even if it comes straight back. That rules out
oscillation, and ends the process when clients cannot move or are spread unevenly on purpose.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from random import Random
from typing import NamedTuple

from artemis.api.load.limits import MoveRequest
from artemis.consensus.messages import MemberLoad

WARM_UP_S = 10
"""How long a member must have served before connections move to it.

Right after a restart it may crash again, and load balancers may not have noticed it yet.
"""
TOLERANCE = 0.05
"""A member whose connections are within this fraction of the mean has its share."""
TOLERANCE_MIN = 5
"""The lowest tolerance, in connections, so that a small fleet is not rebalanced."""
MOVED_FRACTION = 0.01
"""Fraction of a node's connections that is asked to move per second.

Clients take up to 10 s to move, so at this rate only a small part of the connections is in transit at any time.
"""
MOVED_MIN = 2
MOVED_MAX = 50
"""Maximum connections moved per second. Their TLS handshakes take up to a quarter of the receiving member's time."""
CONNECTIONS_PER_CLIENT = 2
"""A Python client that is asked to move its watch also moves its heartbeat connection, so one request may move two."""
RECEIVER_USAGE_MAX = 0.8
"""A member that uses this fraction of any limit gets no further connections."""


class Peer(NamedTuple):
    """Another member that serves clients."""

    url: str
    load: MemberLoad


def plan_move(connections: int, pending: int, peers: Sequence[Peer], rng: Random) -> MoveRequest | None:
    """Return this second's move request, or None if this node is not above the mean or no member can take more.

    ``pending`` of this node's ``connections`` have been asked and are still open.
    """
    mean = (connections + sum(map(_connections, peers))) / (1 + len(peers))
    tolerance = max(TOLERANCE_MIN, TOLERANCE * mean)
    receivers = [peer for peer in peers if _connections(peer) < mean - tolerance and _can_receive(peer.load)]
    if not receivers or connections <= mean:
        return None
    # The senders do not coordinate. If all chose the emptiest member, they would overfill it.
    (receiver,) = rng.choices(receivers, [mean - _connections(peer) for peer in receivers])
    rate = min(MOVED_MAX, max(MOVED_MIN, int(MOVED_FRACTION * connections)))
    count = max(0, min(rate, ceil((connections - mean) / CONNECTIONS_PER_CLIENT) - pending))
    return MoveRequest(receiver.url, count, older_than_s=receiver.load.serving_ms / 1000)


def _connections(peer: Peer) -> int:
    return peer.load.limits["connections_max"][0]


def _can_receive(load: MemberLoad) -> bool:
    has_room = all(used < RECEIVER_USAGE_MAX * capacity for used, capacity in load.limits.values())
    return has_room and load.serving_ms >= WARM_UP_S * 1000

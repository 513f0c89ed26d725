"""A populated registry, and checksums for edited snapshots."""

from __future__ import annotations

from hashlib import blake2b

from artemis.catalog.commands import Renew
from artemis.cluster.members import Announce
from artemis.commands import LOG_FORMAT
from artemis.deduplication import RequestId
from artemis.model import Member
from artemis.part import StateLimits
from tests.support.replica import Replica, instance, register, unregister

X = RequestId("x", b"12345678")


def busy(limits: StateLimits | None = None, log_format: int = LOG_FORMAT) -> Replica:
    """A replica with something in every part of its state."""
    replica = Replica(limits, log_format)
    replica.step(1_000)
    replica.propose(Announce(Member(node_id="n2", url="http://n2", region_id="lab", zone_id="z")), origin="n2", seq=4)
    replica.propose(Announce(Member(node_id="n1", url="http://n1", region_id="lab", zone_id="z")))
    replica.register(*(instance("Zeta", str(number)) for number in range(3)))
    replica.register(instance("alpha", metadata={"b": "ü", "a": None}), ttl_ms=90_000)
    replica.propose(register(instance("Zeta", "0", port=9)), request=X)
    replica.propose(unregister(instance("Zeta", "1")), request=RequestId("y", b""))
    replica.step(3_000)
    replica.propose(Renew(lease_ids=(3,)))
    return replica


def resealed(data: bytes) -> bytes:
    """Recompute the checksum of an edited snapshot, as if a buggy writer had produced it."""
    return data[:-16] + blake2b(data[:-16], digest_size=16).digest()

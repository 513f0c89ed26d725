"""A populated registry and its backup."""

from __future__ import annotations

from artemis.access.tokens import PutToken, Token
from artemis.cluster import backup
from artemis.cluster.backup import Label
from artemis.registry import Registry
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.support.http import NOW_MS
from tests.support.replica import Replica, instance

LABEL = Label("artemis", "n1", "0.2.0", NOW_MS)
ORDERS = Target("instance", "lab", "orders", name="i1")


def busy(instances: int = 2) -> Replica:
    """Return a replica with each kind of data that a restore must recover."""
    replica = Replica()
    replica.register(*(instance(instance_id=f"i{number}") for number in range(instances)))
    replica.propose(Manage((Begin(ORDERS, "pull-out"),), Author("ann")))
    replica.propose(PutToken(Token("ci", bytes(32), "register")))
    replica.step(15_000)
    return replica


def saved(registry: Registry, label: Label = LABEL) -> bytes:
    return b"".join(backup.encode(label, registry.freeze()))

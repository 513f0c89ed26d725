"""Memory corruption faults: modify a node's applied state directly, as a bit flip would."""

from __future__ import annotations

from collections.abc import Callable

from artemis.model import encode_instance
from artemis.registry import Registry
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.invariants import ObservedEngine

Damage = Callable[[Registry], None]


def flip_a_bit_of_a_record(registry: Registry) -> None:
    """Corrupt a record in place, without updating the digest that was computed when it was stored."""
    record = next(iter(registry.services())).records[0]
    instance = record.instance
    record.encoded = encode_instance(instance.replace(port=instance.port ^ 4))


def flip_a_bit_of_the_digest(registry: Registry) -> None:
    registry._index._digest ^= 1 << 17


def flip_a_bit_of_the_revision(registry: Registry) -> None:
    registry.revision ^= 1 << 6


def forget_a_session(registry: Registry) -> None:
    """Drop one origin's deduplication state, so that its proposals could be applied twice."""
    sessions = registry._deduplication.by_origin
    sessions.pop(next(iter(sessions)))


DAMAGES: dict[str, Damage] = {
    "record": flip_a_bit_of_a_record,
    "digest": flip_a_bit_of_the_digest,
    "revision": flip_a_bit_of_the_revision,
    "session": forget_a_session,
}


def do(cluster: Cluster, node: str, damage: Damage) -> ObservedEngine:
    """Corrupt the state of ``node``, and exempt it from the state invariants, which would fail immediately."""
    engine = cluster.engine(node)
    assert engine is not None
    cluster.watch.damaged.add(node)
    cluster.world.note(f"the state of {node} is damaged")
    damage(engine.state.registry)
    return engine

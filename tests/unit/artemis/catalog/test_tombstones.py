"""How instances ended that are not registered now."""

from __future__ import annotations

import pytest

from artemis.catalog import tombstones
from artemis.model import identity
from tests.support.replica import Replica, instance, unregister

EPOCH_MS = 1_700_000_000_000
A, B, C = (identity("lab", "orders", name) for name in "abc")


def test_the_oldest_ends_make_room_and_the_rest_says_from_when_it_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "ROWS_MAX", 2)
    replica = Replica(log_format=3)
    replica.epoch_ms = EPOCH_MS
    replica.register(instance())
    replica.propose(unregister(instance()))
    assert not replica.registry.tombstones.by_key
    replica.log_format = 4
    replica.step(5)
    assert replica.registry.tombstones.complete_since_ms == EPOCH_MS + 5, "earlier ends were not noted"
    for clock_ms, name in enumerate("abc", start=10):
        replica.step(clock_ms)
        replica.register(instance(instance_id=name))
        replica.propose(unregister(instance(instance_id=name)))
    assert list(replica.registry.tombstones.by_key) == [B, C]
    assert replica.registry.tombstones.complete_since_ms == EPOCH_MS + 10
    size = replica.registry.tombstones.size_bytes
    monkeypatch.setattr(tombstones, "BYTES_MAX", size)
    replica.register(instance(instance_id="longer-than-b"))
    replica.propose(unregister(instance(instance_id="longer-than-b")))
    assert [key.instance_id for key in replica.registry.tombstones.by_key] == ["longer-than-b"]
    assert replica.registry.tombstones.size_bytes <= size

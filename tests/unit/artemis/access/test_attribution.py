"""The state gives a change the actor of its own proposal, or none."""

from __future__ import annotations

from itertools import count

import pytest

from artemis import formats, snapshot
from artemis.access.actor import Actor
from artemis.cluster import backup
from artemis.commands import Entry, Proposal
from artemis.coordination.commands import Acquire, OpenSession, Release
from artemis.keys.model import PutKey, WriteKeys
from artemis.part import StateLimits
from artemis.registry import Registry
from artemis.traffic import sweep
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from artemis.transactions import Transaction
from tests.support.replica import NO_LIMIT_MS, frozen_bytes, instance, register, unregister

ANN, BOB = Actor("shop", "ä" * 255), Actor("bob")
_sequence = count(1)


def apply(registry, *writes, clock_ms=0, log_format=formats.ACTORS):
    """Apply one entry with these pairs of actor and command."""
    proposals = [Proposal("n1", 1, next(_sequence), None, NO_LIMIT_MS, each, None, actor) for actor, each in writes]
    registry.apply(registry.applied_index + 1, Entry(clock_ms, tuple(proposals), log_format, 1))


def session(name):
    return OpenSession(session_id=name, name=name, creator=None, ttl_ms=10_000)


def drain(service_id, for_ms=None):
    return Manage((Begin(Target("zone", "lab", service_id, "zone1"), "pull-out", for_ms),), Author("claimed"))


def filled(actor, log_format=formats.ACTORS):
    registry = Registry()
    put = Transaction((), (WriteKeys((PutKey("k", b""),)),))
    commands = register(instance()), drain("orders"), unregister(instance()), session("s"), put
    apply(registry, *((actor, each) for each in commands), log_format=log_format)
    return registry


def test_an_older_format_stores_no_actor():
    assert ANN.subject.encode() not in frozen_bytes(filled(ANN, formats.ACTORS - 1))


def test_actors_survive_snapshots_and_backups():
    registry = filled(ANN)
    assert snapshot.decode(frozen_bytes(registry)).history() == registry.history()
    restored = backup.decode(b"".join(backup.encode(backup.Label("lab", "n1", "0.6.0", 1), registry.freeze()))).registry
    restored.start_new_cluster(1)
    assert restored.tombstones.by_key[instance().key].actor == restored.traffic.log.rows()[0].by.actor == ANN


def test_actors_count_towards_the_bounds():
    def sizes(state):
        stores = state.tombstones, state.traffic, state.traffic.log, state.keys.changes, state.sessions.events
        return [each.size_bytes for each in stores]

    assert all(more > less + 510 for more, less in zip(sizes(filled(ANN)), sizes(filled(None)), strict=True))
    registry = Registry(StateLimits(change_bytes_max=1_000))
    apply(registry, (ANN, register(instance(), instance("other"))))
    assert len(registry.history()) == 1


def test_an_entry_keeps_its_writes_and_expiries_apart():
    registry = Registry()
    apply(registry, (ANN, register(instance("brief"), ttl_ms=1_000)), (ANN, drain("x", for_ms=1_000)))
    writes = [(actor, register(instance(name))) for actor, name in ((ANN, "a"), (None, "b"), (BOB, "c"))]
    apply(registry, *writes, clock_ms=5_000)
    changes = [(each.service_id, each.actor) for each in registry.history()[1:]]
    assert changes == [("a", ANN), ("b", None), ("c", BOB), ("brief", None)]
    assert [row.by.actor for row in registry.traffic.log.rows()] == [ANN, None]


def test_a_waiter_is_not_granted_in_the_name_of_a_later_one():
    registry = Registry()
    apply(registry, *((ANN, session(name)) for name in "abc"), *((ANN, Acquire("lock", name)) for name in "ab"))
    apply(registry, (ANN, Release("lock", "a")), (BOB, Acquire("lock", "c")))
    events = [(each.type, each.actor) for each in registry.sessions.events.copy()[-3:]]
    assert events == [("released", ANN), ("granted", None), ("queued", BOB)]


@pytest.mark.parametrize("overlap", [False, True])
def test_a_sweep_never_names_the_wrong_actor(overlap, monkeypatch):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 4)
    registry = Registry()
    apply(registry, (None, register(*(instance(name, f"i{number}") for name in "ab" for number in range(9)))))
    for actor, name in ((ANN, "a"), (BOB, "b")):
        apply(registry, (actor, drain(name)))
        while registry.sweep and not (overlap and actor == ANN):
            registry = snapshot.decode(frozen_bytes(registry))
            apply(registry)
    found = {(each.service_id, each.actor) for each in registry.history() if each.because == "pulled-out"}
    assert found == ({("a", ANN), ("a", None), ("b", None)} if overlap else {("a", ANN), ("b", BOB)})

"""Operations against a model of plain dictionaries: who is in traffic, after every command, move and end."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis import snapshot
from artemis.model import Instance, key_of
from artemis.part import Command
from artemis.traffic import sweep
from artemis.traffic.edits import Begin, DeleteGroup, End, Manage, PutGroup
from artemis.traffic.model import Author, GroupKey, Target
from tests.support.examples import examples
from tests.support.replica import Replica, frozen_bytes, instance, register, unregister
from tests.support.visibility import Mirror, covers, looked_up

FOREVER_MS = 10**9
BY = Author("ann", reason="why not")
BLUE = GroupKey("orders", "lab", "a", "blue")
TARGETS = (
    Target("instance", "lab", "orders", name="I1"),
    Target("server", "LAB", name="10.0.0.a"),
    Target("server", "lab", name="10.0.0.b"),
    Target("zone", "lab", "Orders", "a"),
    BLUE.target,
)
Step = Command | int
"""A command, or milliseconds that pass."""


def one(name: str, ip: str = "A", zone_id: str = "a", group_id: str | None = None, region_id: str = "lab") -> Instance:
    return instance("orders", name, ip=f"10.0.0.{ip}", zone_id=zone_id, group_id=group_id, region_id=region_id)


def enter(*instances: Instance) -> Command:
    return register(*instances, ttl_ms=FOREVER_MS)


def manage(*edits: Begin | End | PutGroup | DeleteGroup) -> Manage:
    return Manage(edits, BY)


def take(replica: Replica, step: Step) -> None:
    if isinstance(step, int):
        replica.step(replica.clock_ms + step)
    else:
        replica.propose(step)


def put(key: GroupKey) -> PutGroup:
    return PutGroup(key, "1", None, "active")


instances = st.builds(
    one,
    st.sampled_from(["i1", "i2", "i3"]),
    st.sampled_from("Ab"),
    st.sampled_from("ab"),
    st.sampled_from([None, "Blue"]),
    st.sampled_from(["lab", "lab", "lab", "other"]),
)
operations = st.sampled_from(["pull-out", "maintenance"])
edits = st.one_of(
    st.builds(Begin, st.sampled_from(TARGETS), operations, st.sampled_from([None, None, 1_000])),
    st.builds(End, st.sampled_from(TARGETS), st.one_of(st.none(), operations)),
    st.just(put(BLUE)),
    st.just(DeleteGroup(BLUE)),
)
steps = st.one_of(
    st.builds(enter, instances),
    st.builds(unregister, instances),
    st.lists(edits, min_size=1, max_size=3).map(lambda drawn: manage(*drawn)),
    st.sampled_from([400, 1_000]),
)

STORY: list[Step] = [
    enter(one("i1"), one("i2", "b"), one("i3", "b", "b"), one("i1", region_id="other")),
    manage(Begin(TARGETS[0], "pull-out"), Begin(TARGETS[0], "maintenance")),
    manage(End(TARGETS[0], "pull-out")),
    enter(one("i1", "b")),
    manage(Begin(TARGETS[1], "pull-out"), Begin(TARGETS[2], "pull-out", 1_000)),
    manage(End(TARGETS[0])),
    1_000,
    enter(one("i2", "A"), one("i3", "b", "b", "blue")),
    manage(End(TARGETS[1], "pull-out")),
    manage(put(BLUE), Begin(BLUE.target, "pull-out")),
    enter(one("i3", "b", "a", "BLUE")),
    manage(DeleteGroup(BLUE)),
    manage(put(BLUE)),
    unregister(one("i3")),
    manage(End(BLUE.target)),
    manage(Begin(TARGETS[3], "pull-out")),
    manage(End(TARGETS[3], "pull-out")),
]


class Model:
    """Instances by key, operations with their ends by target, and whether the group exists."""

    def __init__(self) -> None:
        self.clock_ms = 0
        self.instances: dict[object, Instance] = {}
        self.operations: dict[Target, dict[str, float]] = {}
        self.grouped = self.grouped_ever = False

    def manage(self, edit: object) -> None:
        match edit:
            case Begin(target=target) if target.kind != "group" or self.grouped_ever:
                ends_at = float("inf") if edit.for_ms is None else self.clock_ms + edit.for_ms
                self.operations.setdefault(target, {})[edit.operation] = ends_at
            case End(target=target) if target.kind != "group" or self.grouped_ever:
                names = self.operations.get(target, {})
                for name in [edit.operation] if edit.operation else list(names):
                    names.pop(name, None)
            case PutGroup():
                self.grouped = self.grouped_ever = True
            case DeleteGroup():
                self.grouped = False

    def in_traffic(self) -> dict[object, Instance]:
        for names in self.operations.values():
            for name in [name for name, ends_at in names.items() if ends_at <= self.clock_ms]:
                del names[name]
        out = [
            target for target, names in self.operations.items() if names and (target.kind != "group" or self.grouped)
        ]
        return {key: each for key, each in self.instances.items() if not any(covers(target, each) for target in out)}


@settings(max_examples=examples(60), deadline=None)
@given(st.lists(steps, max_size=25), st.integers(0, 20))
@example(STORY, 6)
def test_look_ups_and_changes_show_what_is_in_traffic(log: list[Step], restarts_at: int) -> None:
    replica, again, model, mirror = Replica(), Replica(), Model(), Mirror("orders")
    for number, step in enumerate(log):
        if number == restarts_at:
            again.registry = snapshot.decode(frozen_bytes(again.registry))
        for each in (replica, again):
            take(each, step)
        if isinstance(step, int):
            model.clock_ms += step
        elif isinstance(step, Manage):
            for edit in step.edits:
                model.manage(edit)
        else:
            for item in getattr(step, "items", ()):
                model.instances[key_of(item.instance)] = item.instance
            for key in getattr(step, "keys", ()):
                model.instances.pop(key, None)
        assert looked_up(replica.registry, "orders") == model.in_traffic()
        assert mirror.follow(replica.registry) is None
    assert frozen_bytes(again.registry) == frozen_bytes(replica.registry), "a restart changes nothing"


@pytest.mark.slow
@settings(max_examples=examples(60), deadline=None)
@given(st.lists(steps, max_size=25))
@example(STORY[:6])
@example(STORY[1:])
def test_a_sweep_ends_where_one_entry_would_whatever_happens_meanwhile(log: list[Step]) -> None:
    at_once, swept, restarted, mirror = Replica(log_format=4), Replica(), Replica(), Mirror("orders")
    with patch.object(sweep, "SEARCHED_MAX", 2):
        for step in [STORY[0], *log, *[0] * 20]:
            restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
            for each in (at_once, swept, restarted):
                take(each, step)
            assert mirror.follow(swept.registry) is None
            assert restarted.registry == swept.registry
            if not swept.registry.unfinished:
                assert looked_up(swept.registry, "orders") == looked_up(at_once.registry, "orders")
    assert not swept.registry.unfinished

"""The state in parts: what a new part needs, and what all parts must keep to."""

from __future__ import annotations

import gc
import subprocess
import sys
import weakref

import pytest

from artemis import snapshot
from artemis.changes import RoutesChange
from artemis.errors import DataDamaged
from artemis.parts import PARTS
from artemis.traffic.edits import Manage, PutLogical
from artemis.traffic.model import Author
from tests.support.paths import ROOT
from tests.support.replica import Replica, frozen_bytes, instance
from tests.support.snapshots import busy, resealed


@pytest.mark.slow
def test_a_new_part_needs_one_module_and_one_entry_in_the_list() -> None:
    command = [sys.executable, "-m", "tests.support.toy_part"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert result.stdout == "checked\n", result.stderr


def test_no_two_parts_use_one_name_for_a_section_or_a_value() -> None:
    registry = busy().registry
    parts = registry.active_parts()
    assert len({part.name for part in parts}) == len(PARTS)
    for names in (
        [name for part in parts for name in part.digest(registry)],
        [name for part in parts for name in part.freeze(registry).header],
    ):
        assert len(set(names)) == len(names)


def test_every_part_is_freed_without_the_garbage_collector() -> None:
    registry = snapshot.decode(frozen_bytes(busy().registry))
    parts = [weakref.ref(part) for part in registry.active_parts()]
    gc.disable()
    try:
        del registry
        assert [part() for part in parts] == [None] * len(PARTS)
    finally:
        gc.enable()


def test_a_snapshot_with_an_unknown_section_names_it() -> None:
    data = frozen_bytes(busy().registry).replace(b"\xa4auth", b"\xa4toys")
    with pytest.raises(DataDamaged, match="has the section 'toys' where this version expects 'auth'"):
        snapshot.decode(resealed(data))


@pytest.mark.parametrize("log_format", [5, 6])
def test_a_change_of_routes_is_an_event_of_its_own_also_after_a_snapshot(log_format: int) -> None:
    replica = Replica(log_format=log_format)
    replica.propose(Manage((PutLogical(instance("Orders"), None),), Author()))
    for registry in (replica.registry, snapshot.decode(frozen_bytes(replica.registry))):
        assert registry.history() == [RoutesChange(1, "orders", 0)]

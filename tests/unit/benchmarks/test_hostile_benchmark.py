"""The search for costly requests sends what fits into the node's limits. Honest clients outlive hostile ones."""

from __future__ import annotations

import gzip
import random
import sys
from pathlib import Path

import orjson
import pytest

from benchmarks import hostile_load
from benchmarks.hostile_grammar import (
    BYTES_MAX,
    HEAD_BYTES_MAX,
    Fields,
    Grammar,
    Hostile,
    Many,
    body_of,
    head_of,
    rendered,
    target_of,
)
from benchmarks.metered_node import VARIABLE, Meter
from jepsen_lite.cluster import Cluster

pytestmark = pytest.mark.repetition


def test_counts_are_those_asked_for() -> None:
    shape = Fields((("instances", Many("list", 6_000, '{"a":"i#"}')), ("metadata", Many("object", 70, "null"))))
    found = orjson.loads(rendered(shape, "u1"))
    assert [len(found["instances"]), len(found["metadata"])] == [6_000, 70]
    assert len({each["a"] for each in found["instances"]}) == 5_000, "a bounded number of instances"
    assert orjson.loads(rendered(Many("nested", 3, '"~"'), "u1")) == [[["u1"]]]


def test_what_it_draws_and_changes_is_json_of_a_bounded_size() -> None:
    grammar = Grammar(random.Random(1))
    request = grammar.request("/p", has_body=True)
    valid = 0
    for _ in range(150):
        request = grammar.changed(request) if valid % 3 else grammar.request("/p", has_body=True)
        body = body_of(request, "u1", 10_000)
        body = gzip.decompress(body) if request.packed else body
        assert len(body) < 8 * 10_000
        assert len(target_of(request, "u1")) <= HEAD_BYTES_MAX < BYTES_MAX
        assert sum(len(name) + len(value) for name, value in head_of(request, "u1")) < 2 * HEAD_BYTES_MAX
        try:
            orjson.loads(body)
            valid += 1
        except orjson.JSONDecodeError:
            assert isinstance(request, Hostile)
    assert valid > 25


def test_honest_clients_are_served_beside_hostile_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    """These bounds are looser than the benchmark's, so that a noisy machine cannot fail the test."""
    monkeypatch.setattr(hostile_load, "HONEST", 60)
    monkeypatch.setattr(hostile_load, "SETTLED_S", 1.0)
    figures = hostile_load.measure(5.0)
    assert (figures.lost, figures.missing) == (0, 0)
    assert figures.lookups.count > 60
    assert figures.lookups.p99 < 1_000 * hostile_load.TIMEOUT_S / 2
    assert figures.memory_mb[-1] < 600, "held_bytes_max is 256 MB"
    assert figures.hostile["silent connections"] > 0
    assert "leases lost 0" in hostile_load.shown(figures)


def test_the_metered_node_starts_and_names_what_it_serves(tmp_path: Path) -> None:
    meter, command = Meter(tmp_path / "meter"), [sys.executable, "-m", "benchmarks.metered_node"]
    with Cluster(tmp_path, size=1, command=command, environment={VARIABLE: str(tmp_path / "meter")}):
        assert {"/api/registry/register", "/eureka/apps", "/metrics"} <= {target.route for target in meter.targets()}

"""The fleet benchmark drives both systems, and its summary counts what the applications saw."""

from pathlib import Path

import pytest

from benchmarks.etcd import Etcd
from benchmarks.fleet import brownout, load, scenarios
from benchmarks.fleet.command import life_table
from jepsen_lite.cluster import Cluster

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.repetition,
    pytest.mark.needs("go", "etcd"),
]


def test_a_small_fleet_arrives_and_renews_on_both_systems(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(scenarios, "SETTLE_S", 1)
    program, lives = load.build(tmp_path), {}
    durations = scenarios.Durations(idle=1, arrival=1, steady=10, failover=0)
    for system, cluster in {"artemis": Cluster(tmp_path / "a", secure=True), "etcd": Etcd(tmp_path / "e", 0)}.items():
        with cluster:
            life = scenarios.life(program, system, cluster, 50, durations)
        lives[system] = [life]
        counts = life.arrival.counts + life.steady.counts + life.failover.counts
        assert (counts["arrived"], counts["lost"]) == (50, 0)
        assert counts["watching"] >= 50
        assert counts["watching"] - counts["unwatched"] >= 45, "only a few may be moving to another node at the end"
        assert life.steady.latencies["renew"].count > 0
        assert life.steady_cpu > 0
    assert "| leases lost | 0 | 0 |  |" in life_table(50, lives)


@pytest.mark.parametrize("client", ["python", "eureka", "consul"])
def test_a_small_fleet_keeps_renewing_under_a_cpu_limit(tmp_path, client):
    program = load.build(tmp_path)
    limit = brownout.Limit(amount=0.7, is_relative=True, seconds=9, kills_leader=False)
    with Cluster(tmp_path / "cluster", arguments=["--consul"]) as cluster:
        run = brownout.brownout(program, "artemis", cluster, 200, limit, ramp_s=2, ttl_s=6, client=client)
    assert run.goodput > 0  # its amount depends on the machine, so tests/simulation/test_overload.py checks that
    assert run.allowed_cpu < run.needed_cpu
    assert dict(zip(*brownout.rows(200, {"Artemis": [run]}), strict=True))["leases lost"] == "0"

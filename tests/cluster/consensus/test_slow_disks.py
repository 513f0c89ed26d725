"""Real nodes with default settings serve writes, heartbeats and linearizable lookups while fsync is slow."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from artemis.api.http.repeated_heartbeats import PACED_IDLE_S_MIN
from benchmarks.registry_load import Artemis
from benchmarks.slow_disk import INSTANCES, measure, slow_fsync
from jepsen_lite.cluster import READY_S, Cluster
from jepsen_lite.registry import REGISTER, evidence_of, instance, instances_body
from jepsen_lite.waiting import eventually_async, until
from tests.cluster.calls import calls_on, checked, in_parallel, succeeded

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.anyio,
    pytest.mark.needs("strace"),
]


@pytest.fixture
def system(tmp_path: Path) -> Iterator[Artemis]:
    with checked(Artemis(tmp_path, INSTANCES)) as system:
        system.grow(0, INSTANCES)
        yield system


async def await_service(system: Artemis, fsync_ms: int) -> None:
    async def serves() -> None:
        seconds = await measure(system, 6)
        assert [len(each) for each in seconds.values()] == [6, 6, 6]
        assert min(seconds["register"]) >= fsync_ms / 1000
        assert all(system.is_ready(node) for node in system.running())

    await eventually_async(serves, "every request succeeds")


async def test_slow_disks_serve_before_and_after_the_death_of_the_leader(system: Artemis) -> None:
    with slow_fsync(system, system.ids, 600):
        await await_service(system, 600)
        system.kill(system.leader())
        await await_service(system, 600)


async def test_a_slow_leader_serves_while_a_member_is_down(system: Artemis) -> None:
    system.kill(system.followers()[0])
    with slow_fsync(system, [system.leader()], 700):
        await await_service(system, 700)


@pytest.mark.repetition(of="cluster/consensus/test_slow_disks.py::test_a_slow_leader_serves_while_a_member_is_down")
async def test_every_request_succeeds_while_the_leader_is_the_slowest_of_slow_disks(system: Artemis) -> None:
    leader, followers = system.leader(), system.followers()
    with slow_fsync(system, followers, 350), slow_fsync(system, [leader], 1300):
        seconds = await measure(system, 18)  # from the onset on, without a retry
    assert [len(each) for each in seconds.values()] == [18, 18, 18]


@pytest.mark.parametrize("workers", [1, pytest.param(0, marks=pytest.mark.repetition)])
async def test_default_timeouts_follow_slow_disks_on_open_connections(tmp_path: Path, workers: int) -> None:
    with checked(Cluster(tmp_path, arguments=[f"--readers={workers}"])) as cluster:
        async with calls_on(cluster) as calls:
            calls.timeout_s = READY_S

            async def send_heartbeats(node: str) -> None:
                for _ in range(2):
                    await asyncio.sleep(2 * PACED_IDLE_S_MIN)  # so that it takes the shortcut on a busy node too
                    succeeded(await calls.heartbeat(node, "orders", ["a"]))

            succeeded(await calls.register("n1", "orders", ["a"]))
            await in_parallel(send_heartbeats, cluster.ids, 3)
            with slow_fsync(cluster, cluster.ids, 1900):
                await in_parallel(send_heartbeats, cluster.ids, 3)
                named = await calls.register("n1", "orders", ["b"], headers={"x-artemis-timeout-ms": "1800"})
    assert evidence_of(named).code == "service-unavailable"


@pytest.mark.repetition
async def test_a_stopping_leader_passes_over_a_follower_with_a_slow_disk(tmp_path: Path) -> None:
    with checked(Cluster(tmp_path)) as cluster:
        leader = cluster.leader()
        slow, fast = sorted(cluster.followers())  # among equals, the first would be chosen
        with slow_fsync(cluster, [slow], 700):
            async with calls_on(cluster) as calls:
                succeeded(await calls.register(leader, "orders", ["a"]))
                until(lambda: 'artemis_finding{code="disk-slow"' in cluster.text(leader, "/metrics", READY_S))
                # Without a lease the log stops growing, so that the slow follower can have all of it. Unregistering
                # would keep the clock running, until the service's age is forgotten.
                permanent = instances_body([{**instance("orders", "a"), "permanent": True}])
                succeeded(await calls.request(leader, "POST", REGISTER, permanent))
            token = (cluster.data_dir(leader) / "admin-token").read_text().strip()
            cluster.credentials["authorization"] = f"Bearer {token}"
            until(lambda: cluster.text(leader, "/api/status/report", READY_S).count('"behind":0') == 3)
            assert cluster.nodes[leader].terminate(READY_S) == 0
            assert cluster.leader() == fast

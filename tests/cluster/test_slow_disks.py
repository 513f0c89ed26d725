"""Real nodes with default settings serve writes, heartbeats and linearizable lookups while fsync is slow."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.registry_load import Artemis
from benchmarks.slow_disk import INSTANCES, measure, slow_fsync
from jepsen_lite.registry import evidence_of
from tests.cluster.calls import calls_on, checked, eventually

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.anyio,
    pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed"),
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

    await eventually(serves, "every request succeeds")


async def test_slow_disks_serve_before_and_after_the_death_of_the_leader(system: Artemis) -> None:
    with slow_fsync(system, system.ids, 600):
        await await_service(system, 600)
        system.kill(system.leader())
        await await_service(system, 600)


async def test_a_slow_leader_serves_while_a_member_is_down(system: Artemis) -> None:
    system.kill(system.followers()[0])
    with slow_fsync(system, [system.leader()], 700):
        await await_service(system, 700)


async def test_only_the_default_timeout_of_writes_follows_slow_disks(system: Artemis) -> None:
    with slow_fsync(system, system.ids, 2000):
        await await_service(system, 2000)
        async with calls_on(system) as calls:
            answer = await calls.register("n1", "orders", ["a"], headers={"x-artemis-timeout-ms": "1800"})
        assert evidence_of(answer).code == "service-unavailable"

"""The light WebSocket client of ``python -m benchmarks watchers``: it must see what a real one sees."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from artemis.part import StateLimits
from benchmarks.watch_sockets import Listener, Watcher, join, join_all
from benchmarks.wrk import BenchmarkError
from jepsen_lite.waiting import until_async
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance, register
from tests.support.sockets import played, serving

pytestmark = pytest.mark.repetition


@pytest.mark.parametrize("pad_bytes", [0, 100, 70_000], ids=["small", "16-bit length", "64-bit length"])
@played
async def test_it_counts_changes_in_frames_of_every_length(pad_bytes: int) -> None:
    node = LoopbackCluster(limits=StateLimits(changes_max=100))["n1"]
    heard: list[int] = []
    told: Callable[[Listener, int], None] = lambda _, changes: heard.append(changes)  # noqa: E731
    async with serving(node) as site:
        watcher = Watcher("a,b", told)
        await join(site.port, watcher)
        for service_id in ("a", "other", "b"):
            # In two halves, because one instance may not have 64 KiB.
            pads = [{"pad": "x" * (pad_bytes // 2)}] * 2
            both = [instance(service_id, str(number), metadata=pad) for number, pad in enumerate(pads)]
            await node.propose(register(*both), timeout_ms=1_000)
        await until_async(lambda: heard == [2, 4])
        assert (watcher.changes, watcher.closed) == (4, False)
        watcher.abort()
        await until_async(lambda: site.metric("artemis_sockets", kind="watch") == 0)


@played
async def test_a_stalled_one_hears_nothing_and_a_refused_one_says_why() -> None:
    node = LoopbackCluster()["n1"]
    heard: list[int] = []
    async with serving(node) as site:
        stalled = Watcher("a", lambda _, changes: heard.append(changes), stalled=True)
        quick = Watcher("a", lambda _, changes: heard.append(-changes))
        await join_all(site.port, [stalled, quick])
        await node.propose(register(instance("a")), timeout_ms=1_000)
        await until_async(lambda: quick.changes == 1)
        assert (heard, stalled.changes) == ([-1], 0)
        with pytest.raises(BenchmarkError, match="services: must be service ids"):
            await join(site.port, Watcher("a,,b", lambda _, changes: None))
        for watcher in (stalled, quick):
            watcher.abort()
        await asyncio.sleep(0)

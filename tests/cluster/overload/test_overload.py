"""More writes than a slow node can take (C30): its queue is bounded, what does not fit is refused and says so, and the
others go on."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from jepsen_lite.metrics import rss_bytes, value_of
from jepsen_lite.proxy import ProxiedCluster
from jepsen_lite.registry import evidence_of, outcome_of
from jepsen_lite.waiting import eventually_async
from tests.cluster.calls import Calls, calls_on, revision, succeeded
from tests.support.paths import ROOT
from tests.support.small_queue_node import PENDING_PROPOSALS

pytestmark = [pytest.mark.cluster, pytest.mark.anyio]

SMALL_QUEUE_NODE = [sys.executable, "-P", str(ROOT / "tests" / "support" / "small_queue_node.py")]
SLOW_S = 0.05
LOAD_S = 5.0
LOAD_S_MAX = 60.0
MEMORY_GROWTH_BYTES_MAX = 96 * 1024 * 1024


@dataclass
class Load:
    """Writers that send the next element as soon as one is answered, and what became of each."""

    service: str
    acknowledged: set[str] = field(default_factory=set)
    refused: set[str] = field(default_factory=set)
    answers: Counter[tuple[str, str | None, str | None]] = field(default_factory=Counter)
    """By (node, code, x-artemis-outcome)."""
    newest_overflow: Counter[str] = field(default_factory=Counter)
    """By node, the number of the latest write that found the queue full."""
    overtaken: Counter[str] = field(default_factory=Counter)
    """By node, the writes that were acknowledged after a later one had been refused for a full queue."""
    stopped: bool = False
    _count: int = 0

    async def write(self, calls: Calls, node: str) -> None:
        while not self.stopped:
            self._count += 1
            number = self._count
            element = f"i{number}"
            answer = await calls.register(node, f"{self.service}-{number % 50}", [element])
            evidence = evidence_of(answer)
            self.answers[node, evidence.code, evidence.outcome] += 1
            match outcome_of(evidence):
                case "ok":
                    self.acknowledged.add(element)
                    if number < self.newest_overflow[node]:
                        self.overtaken[node] += 1
                case "fail":
                    self.refused.add(element)
                    if b"too many writes" in answer.body:
                        self.newest_overflow[node] = max(number, self.newest_overflow[node])
                    await asyncio.sleep(0.02)

    def of(self, node: str, code: str) -> int:
        return sum(count for (at, found, _), count in self.answers.items() if (at, found) == (node, code))


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(("size", "secure"), [(5, True), (3, False)])
@pytest.mark.slow
async def test_c30_a_slow_node_refuses_what_does_not_fit_and_holds_up_nobody(
    tmp_path: Path, service: str, size: int, secure: bool
) -> None:
    with ProxiedCluster(tmp_path, size=size, secure=secure, command=SMALL_QUEUE_NODE) as cluster:
        leader, slow = cluster.leader(), cluster.followers()[0]
        async with calls_on(cluster) as calls:
            succeeded(await calls.register(slow, service, ["first"]))
            load = Load(service)
            targets = [leader] * (PENDING_PROPOSALS // 2) + [slow] * (3 * PENDING_PROPOSALS)
            calls.timeout_s = 60.0
            await calls.open_connections(targets)
            before = {node: rss_bytes(cluster.nodes[node].pid) for node in cluster.ids}
            cluster.proxies.slow(slow, SLOW_S)
            lags_s = [0.0]
            async with asyncio.TaskGroup() as tasks:
                for node in targets:
                    tasks.create_task(load.write(calls, node))
                began = time.monotonic()
                while (elapsed_s := time.monotonic() - began) < LOAD_S_MAX:
                    if elapsed_s > LOAD_S and load.overtaken[slow] and max(lags_s) > SLOW_S:
                        break
                    lags_s.append(await asyncio.to_thread(value_of, cluster, slow, "artemis_raft_apply_lag_seconds"))
                    await asyncio.sleep(0.1)
                # The worst case of slowness: the node gets no data, but its connections stay open beyond a write's
                # timeout.
                await asyncio.to_thread(cluster.proxies.isolate, slow)
                succeeded(await calls.register(leader, service, ["not held up"]))
                load.stopped = True

            assert load.of(slow, "service-unavailable") + load.of(slow, "rate-limited") > 0, load.answers
            assert {outcome for (_, code, outcome) in load.answers if code != "success"} <= {"not-applied", "unknown"}
            assert load.overtaken[slow], f"a refusal must not wait for the writes that fill the queue: {load.answers}"
            assert max(lags_s) > SLOW_S, "the slow node does not say that it is behind"
            for node, bytes_before in before.items():
                assert rss_bytes(cluster.nodes[node].pid) - bytes_before < MEMORY_GROWTH_BYTES_MAX, node

            await asyncio.to_thread(cluster.heal)

            async def write_last() -> int:
                return revision(succeeded(await calls.register(slow, service, ["last"])))

            assert await eventually_async(write_last, "the slow node accepts a write") > len(load.acknowledged)
            for node in cluster.ids:
                found: set[str] = set()
                for number in range(50):
                    found |= await calls.eventual_ids(node, f"{service}-{number}")
                assert load.acknowledged <= found, f"{node} lacks {len(load.acknowledged - found)}"
                assert not load.refused & found, f"{node} has {len(load.refused & found)} that were refused for certain"

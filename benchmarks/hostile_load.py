"""``python -m benchmarks hostile --load``: what honest clients notice of hostile ones at the same node.

Three hundred honest clients register an instance each, renew it every five seconds and look up a service every second,
all at one node of three. In a process of their own, hostile clients keep silent connections, send half a body, bombs
and floods of lookups, open watches that they do not read, and ask for amplified responses and costly filters. Every
honest client has its own address, and the hostile ones share one.

Then four clients register 5,000 instances with checks, again and again. Each such write pauses every node, so this part
does not count towards the latency, but it must cost neither a request, a lease nor the leader.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import random
from dataclasses import dataclass, field
from http import HTTPStatus
from itertools import takewhile
from pathlib import Path

import msgspec
import orjson
import uvloop

from benchmarks.hostile_amplifiers import amplifying_writes
from benchmarks.hostile_clients import LARGE_WRITES, attack, write_heavily
from benchmarks.report import Latency, latency, latency_table, machine
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.http1 import Answer, Connection, Lost, NotSent
from jepsen_lite.registry import (
    HEARTBEAT,
    LOOKUP,
    REGISTER,
    evidence_of,
    ids_looked_up,
    instance,
    instances_body,
    lookup_body,
)

HONEST = 300
SERVICES = 30
TTL_MS = 20_000
BEAT_S = 5.0
LOOKUP_S = 1.0
TIMEOUT_S = 5.0
SETTLED_S = 5.0
"""Duration of the warm-up, and of the baseline measurement without hostile clients that follows it."""
LARGE_WRITES_S_MIN = 6.0
P99_MS_MAX = 50.0
GROWTH_MAX = 1.1
"""Maximum ratio of the node's memory at the end of the attack to its memory halfway through."""


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    machine: str
    seconds: float
    alone: Latency
    """Look-ups of honest clients before the hostile ones came."""
    lookups: Latency
    heartbeats: Latency
    beside_large_writes: Latency
    """Heartbeats of honest clients in the second part."""
    elections: int
    lost: int
    """Honest leases that ended although their client renewed them."""
    missing: int
    """Honest instances that are not listed at the end."""
    failed: dict[str, int]
    """Honest requests without success, by reason."""
    memory_mb: list[float]
    """The node's memory when the hostile clients start, and after each tenth of the attack."""
    hostile: dict[str, int]
    """What the hostile clients did."""

    @property
    def kept(self) -> bool:
        """There was no election, no lease was lost, no request failed, lookups stayed fast, and memory flat."""
        if self.elections or self.lost or self.missing or self.failed:
            return False
        if not self.hostile.get(LARGE_WRITES):
            return False  # no large write succeeded, so that phase tested nothing
        return self.lookups.p99 < P99_MS_MAX and self.growth < GROWTH_MAX

    @property
    def growth(self) -> float:
        return self.memory_mb[-1] / self.memory_mb[len(self.memory_mb) // 2]


def measure(seconds: float) -> Figures:
    """Start everything, measure, end and remove everything again. Raises ``BenchmarkError``, ``ClusterError``."""
    with scratch("hostile-load") as directory:
        about = machine(directory, "clients in two other processes")
        with Cluster(directory, arguments=("--consul",)) as cluster:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                return runner.run(_run(cluster, about, seconds))


@dataclass
class _Honest:
    """What the honest clients saw. Times in seconds."""

    port: int
    lookups_s: list[float] = field(default_factory=list)
    heartbeats_s: list[float] = field(default_factory=list)
    failed: dict[str, int] = field(default_factory=dict)
    lost: int = 0

    async def client(self, number: int) -> None:
        """Live like one client, until cancelled."""
        connection = Connection(HOST, self.port, source=f"127.1.{number // 250}.{number % 250 + 1}")
        body = instances_body([instance(service_of(number), f"h{number}", ttl_ms=TTL_MS)])
        loop = asyncio.get_running_loop()
        due = loop.time() + random.random() * LOOKUP_S
        registered, beat_at = False, 0.0
        try:
            while True:
                await asyncio.sleep(due - loop.time())
                due += LOOKUP_S  # fixed schedule, or a single stall would synchronize all clients permanently
                began = loop.time()
                if not registered:
                    answer = await self._ask(connection, REGISTER, body)
                    registered = answer is not None and evidence_of(answer).code == "success"
                    beat_at = began + random.random() * BEAT_S  # as if the clients had not started together
                elif began >= beat_at:
                    answer = await self._ask(connection, HEARTBEAT, body)
                    if answer is not None:
                        self.heartbeats_s.append(loop.time() - began)
                        beat_at = began + BEAT_S
                        if "data-not-found" in evidence_of(answer).failed:
                            self.lost += 1
                            registered = False
                asked_at = loop.time()
                answer = await self._ask(connection, LOOKUP, lookup_body([service_of(random.randrange(HONEST))]))
                if answer is not None:
                    self.lookups_s.append(loop.time() - asked_at)
        finally:
            connection.close()

    async def _ask(self, connection: Connection, path: str, body: bytes) -> Answer | None:
        """Send a request and return the response. If it fails or is refused, count the reason and return None."""
        try:
            answer = await connection.request("POST", path, body, timeout_s=TIMEOUT_S)
        except (NotSent, Lost) as exc:
            self._count(f"{path.rpartition('/')[2]} {str(exc).partition(':')[0]}")
            return None
        evidence = evidence_of(answer)
        if evidence.code not in ("success", "partial_fail"):
            self._count(f"{path.rpartition('/')[2]} {answer.status} {evidence.code}")
            return None
        return answer

    def _count(self, reason: str) -> None:
        self.failed[reason] = self.failed.get(reason, 0) + 1


def service_of(number: int) -> str:
    return f"honest-{number % SERVICES}"


async def _run(cluster: Cluster, about: str, seconds: float) -> Figures:
    node = cluster.followers()[0]
    port, pid = cluster.addresses[node].http_port, cluster.nodes[node].pid
    await _amplify(cluster, node)
    term = _term(cluster)
    honest = _Honest(port)
    clients = [asyncio.create_task(honest.client(number)) for number in range(HONEST)]
    context = multiprocessing.get_context("spawn")
    told = context.SimpleQueue()
    hostile = context.Process(target=attack, args=(port, seconds, told), daemon=True)
    ports = [address.http_port for address in cluster.addresses.values()]
    writes_s = max(seconds / 3, LARGE_WRITES_S_MIN)
    writers = context.Process(target=write_heavily, args=(ports, writes_s, told), daemon=True)
    memory_mb: list[float] = []
    try:
        await asyncio.sleep(2 * SETTLED_S)
        alone, honest.lookups_s = honest.lookups_s[len(honest.lookups_s) // 2 :], []
        honest.heartbeats_s.clear()
        honest.failed.clear()  # a node may shed some of the 300 connections that open at once
        memory_mb.append(rss_mb(pid))
        hostile.start()
        for _ in range(10):
            await asyncio.sleep(seconds / 10)
            memory_mb.append(rss_mb(pid))
        lookups, heartbeats = list(honest.lookups_s), list(honest.heartbeats_s)
        await asyncio.to_thread(hostile.join, 2 * TIMEOUT_S)
        done = told.get() if hostile.exitcode == 0 else {"ended with": hostile.exitcode or 0}
        honest.heartbeats_s.clear()
        writers.start()
        await asyncio.to_thread(writers.join, writes_s + 2 * TIMEOUT_S)
        written = told.get() if writers.exitcode == 0 else {"writers ended with": writers.exitcode or 0}
        await asyncio.to_thread(cluster.wait_ready)
        listed = await _listed(cluster, next(each for each in cluster.ids if each != node))
        for client in clients:
            if client.done():
                client.result()  # raises what ended it
        return Figures(
            machine=about,
            seconds=seconds,
            alone=latency(alone),
            lookups=latency(lookups),
            heartbeats=latency(heartbeats),
            beside_large_writes=latency(honest.heartbeats_s),
            elections=_term(cluster) - term,
            lost=honest.lost,
            missing=HONEST - len(listed),
            failed=honest.failed,
            memory_mb=memory_mb,
            hostile=written | done,
        )
    finally:
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        for process in (hostile, writers):
            if process.is_alive():
                process.kill()


async def _amplify(cluster: Cluster, node: str) -> None:
    """Make the writes that amplify Consul's reads."""
    connection = Connection(HOST, cluster.addresses[node].http_port)
    try:
        for write in takewhile(lambda write: "/agent/" not in write.path, amplifying_writes(2_000)):
            answer = await connection.request(write.method, write.path, orjson.dumps(write.body), timeout_s=TIMEOUT_S)
            if answer.status != HTTPStatus.OK:
                raise BenchmarkError(f"{write.path}: {answer.status} {answer.body[:300]!r}")
    finally:
        connection.close()


def _term(cluster: Cluster) -> int:
    found = cluster.probe(cluster.leader(), "GET", "/api/status/report", timeout_s=TIMEOUT_S)
    if found is None:
        raise BenchmarkError("the leader does not respond")
    return int(found[1]["x-artemis-term"])


async def _listed(cluster: Cluster, node: str) -> set[str]:
    connection = Connection(HOST, cluster.addresses[node].http_port)
    try:
        body = lookup_body([service_of(number) for number in range(SERVICES)])
        answer = await connection.request("POST", LOOKUP, body, timeout_s=2 * TIMEOUT_S)
    finally:
        connection.close()
    found = ids_looked_up(answer)
    if found is None:
        raise BenchmarkError(f"the look-up at the end failed: {answer.status} {answer.body[:300]!r}")
    return set(found)


def rss_mb(pid: int) -> float:
    """Resident memory of a process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise BenchmarkError("no VmRSS")


def shown(figures: Figures) -> str:
    """The figures as text."""
    start, middle, end = (figures.memory_mb[at] for at in (0, len(figures.memory_mb) // 2, -1))
    return "\n".join(
        [
            figures.machine,
            "",
            f"{HONEST} honest clients beside hostile ones for {figures.seconds:g} s, all at one node of three",
            "",
            *latency_table(
                {
                    "look-up, alone": figures.alone,
                    "look-up": figures.lookups,
                    "heartbeat": figures.heartbeats,
                    "heartbeat, large writes": figures.beside_large_writes,
                }
            ),
            "",
            f"elections {figures.elections}, leases lost {figures.lost}, instances missing {figures.missing}",
            f"memory of the node in MB: {start:.0f} at the start, {middle:.0f} in the middle, {end:.0f} at the end",
            f"honest requests that failed: {figures.failed or 0}",
            f"hostile clients: {figures.hostile}",
            f"no election, no lease lost, no failure, lookup p99 below {P99_MS_MAX:g} ms, memory flat: "
            + ("yes" if figures.kept else "no"),
        ]
    )

"""``python -m benchmarks overload``: writes at a fixed rate through all members, while one follower is slow.

This is the slow-follower case (C30) of the Rust server's contract tests at full size, with TLS and tokens. Latency is
measured from when a write was scheduled, so it includes any backlog of the generator or a node.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter, defaultdict
from itertools import count

import click

from benchmarks.node_facts import memory_mb
from benchmarks.registry_load import ARGUMENTS, instance_of
from benchmarks.report import latency, latency_table, machine
from benchmarks.scratch import scratch
from jepsen_lite.http1 import Connection, Lost, NotSent
from jepsen_lite.metrics import value_of
from jepsen_lite.process import ClusterError
from jepsen_lite.proxy import ProxiedCluster
from jepsen_lite.registry import REGISTER, SERVICE, evidence_of, instances_body, number, outcome_of, service_body

CONNECTIONS = 200
"""Number of connections to each node."""
TIMEOUT_S = 30.0
PARTS = 6


@click.command()
@click.option("--nodes", type=click.IntRange(3), default=5, show_default=True)
@click.option("--rate", type=click.IntRange(1), default=2000, show_default=True, help="Writes a second.")
@click.option("--seconds", type=click.FloatRange(1), default=60.0, show_default=True)
@click.option("--slow-ms", type=click.IntRange(0), default=50, show_default=True, help="Delay in each direction.")
def main(nodes: int, rate: int, seconds: float, slow_ms: int) -> None:
    """Write while one follower is slow. Exit code 1 if the revision of a node does not fit the answers."""
    try:
        with scratch("overload") as directory:
            print(machine(directory, f"{CONNECTIONS} connections to each node"))
            with ProxiedCluster(directory, size=nodes, secure=True, arguments=ARGUMENTS) as cluster:
                sys.exit(asyncio.run(_Load(cluster, rate, seconds).measure(slow_ms / 1000)))
    except (ClusterError, NotSent, Lost) as exc:
        raise click.ClickException(str(exc)) from exc


class _Load:
    def __init__(self, cluster: ProxiedCluster, rate: int, seconds: float) -> None:
        self._cluster = cluster
        self._rate = rate
        self._seconds = seconds
        self._leader, self._slow = cluster.leader(), cluster.followers()[0]
        self._writers = [(node, cluster.connection(node)) for _ in range(CONNECTIONS) for node in cluster.ids]
        self._outcomes = Counter[str]()
        self._took_s = defaultdict[str, list[float]](list)

    async def measure(self, slow_s: float) -> int:
        """Print the figures. Returns the exit code."""
        # This also opens the connections, before the clock starts.
        (before,) = {await _revision(connection) for _, connection in self._writers}
        self._cluster.proxies.slow(self._slow, slow_s)
        began = time.monotonic()
        await asyncio.gather(self._report(began), *(self._write(writer, began) for writer in range(len(self._writers))))
        print("\n".join(latency_table({role: latency(took_s) for role, took_s in sorted(self._took_s.items())})))
        ok, refused, unknown = (self._outcomes[outcome] for outcome in ("ok", "fail", "info"))
        print(f"{ok} acknowledged, {refused} refused, {unknown} unknown")
        await asyncio.to_thread(self._cluster.heal)
        grown = {node: await _revision(one) - before for node, one in self._writers[: len(self._cluster.ids)]}
        print(f"revisions since the start: {grown}")
        await asyncio.gather(*(connection.aclose() for _, connection in self._writers))
        return int(not all(ok <= revisions <= ok + unknown for revisions in grown.values()))

    async def _write(self, writer: int, began: float) -> None:
        """Change one instance again and again: the registry keeps its size, and each write is one revision."""
        node, connection = self._writers[writer]
        role = {self._leader: "leader", self._slow: "slow follower"}.get(node, "other followers")
        due = began + writer / self._rate
        bodies = (instances_body([instance_of(writer, turn)]) for turn in count())
        while max(due, time.monotonic()) < began + self._seconds:
            await asyncio.sleep(due - time.monotonic())
            try:
                answer = await connection.request("POST", REGISTER, next(bodies), timeout_s=TIMEOUT_S)
                self._outcomes[outcome_of(evidence_of(answer))] += 1
            except Lost:
                self._outcomes["info"] += 1
            self._took_s[role].append(time.monotonic() - due)
            due += len(self._writers) / self._rate

    async def _report(self, began: float) -> None:
        print(f"{'acknowledged a second':>22}{'lag of the slow one, s':>24}  memory of each node, MB")
        for part in range(1, PARTS + 1):
            since, before = time.monotonic(), self._outcomes["ok"]
            await asyncio.sleep(began + self._seconds * part / PARTS - since)
            rate = (self._outcomes["ok"] - before) / (time.monotonic() - since)
            lag_s = await asyncio.to_thread(value_of, self._cluster, self._slow, "artemis_raft_apply_lag_seconds")
            memory = " ".join(f"{memory_mb(process.pid):.0f}" for process in self._cluster.nodes.values())
            print(f"{rate:>22.0f}{lag_s:>24.2f}  {memory}", flush=True)


async def _revision(connection: Connection) -> int:
    """Return the revision of a linearizable lookup. Raises ``ClusterError``."""
    answer = await connection.request("POST", SERVICE, service_body("none"), timeout_s=TIMEOUT_S)
    found = number(answer, "x-artemis-revision")
    if evidence_of(answer).code != "success" or found is None:
        raise ClusterError(f"a look-up failed: {answer.status} {answer.body[:300]!r}")
    return found

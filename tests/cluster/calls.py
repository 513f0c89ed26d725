"""Helpers for making registry calls to the nodes of a test cluster."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import orjson

from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Answer, Lost, NotSent
from jepsen_lite.pool import Pool
from jepsen_lite.registry import (
    HEARTBEAT,
    REGION,
    REGISTER,
    SERVICE,
    UNREGISTER,
    Consistency,
    Evidence,
    evidence_of,
    instance,
    instances_body,
    instances_in,
    number,
    outcome_of,
    service_body,
)
from jepsen_lite.waiting import eventually_async

TIMEOUT_S = 10.0
SETTLE_S = 20.0
"""How long a cluster that has a majority again may take to answer: an election and replay on a busy machine."""
SHED = b"this node is overloaded with new connections"
HOUR_MS = 3_600_000
NODES = ("n1", "n2", "n3")
DELTA = "/artemis/api/discovery/services-delta.json"
SERVICES = "/artemis/api/discovery/services.json"
UP_NODES = "/artemis/api/cluster/up-registry-nodes.json"
C = TypeVar("C", bound=Cluster)


@contextlib.contextmanager
def checked(cluster: C) -> Iterator[C]:
    """Start the cluster. On exit, assert that no node has logged a traceback."""
    with cluster:
        yield cluster
    for node, process in cluster.nodes.items():
        log = process.log_path.read_text(errors="replace")
        assert "Traceback" not in log, (
            f"{node} logged a traceback:\n{log[max(0, log.index('Traceback') - 500) :][:4000]}"
        )


@dataclass(frozen=True, slots=True)
class Change:
    """One line of a delta: ``new``, ``change`` or ``delete``, and the instance as the answer has it."""

    type: str
    instance: Mapping[str, object]


class Calls(Pool):
    """A connection pool with methods for registry calls. ``calls_on`` opens and closes it.

    On a busy machine, a node sheds a part of a burst of new connections before it reads their requests. Those are sent
    again, as a client would. No other request is repeated.
    """

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, TIMEOUT_S)

    async def request(
        self, node: str, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] | None = None
    ) -> Answer:
        deadline = time.monotonic() + SETTLE_S
        while True:
            answer = await super().request(node, method, path, body, headers)
            if not answer.body.startswith(SHED) or time.monotonic() > deadline:
                return answer

    async def open_connections(self, nodes: Iterable[str]) -> None:
        """Add an idle connection for each item, one at a time: a busy node would shed a part of a burst."""
        for node in nodes:
            connection = self.cluster.connection(node)
            await connection.request("GET", "/livez", timeout_s=self.timeout_s)
            self._idle.setdefault(node, []).append(connection)

    async def register(
        self,
        node: str,
        service: str,
        ids: Sequence[str],
        metadata: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        ttl_ms: int = HOUR_MS,
    ) -> Answer:
        """Register instances, with a lease that outlives the test unless ``ttl_ms`` is given."""
        items = [instance(service, one, metadata, ttl_ms=ttl_ms) for one in ids]
        return await self.request(node, "POST", REGISTER, instances_body(items), headers)

    async def heartbeat(self, node: str, service: str, ids: Sequence[str]) -> Answer:
        return await self.request(node, "POST", HEARTBEAT, instances_body([instance(service, one) for one in ids]))

    async def unregister(
        self, node: str, service: str, ids: Sequence[str], headers: Mapping[str, str] | None = None
    ) -> Answer:
        items = [instance(service, one) for one in ids]
        return await self.request(node, "POST", UNREGISTER, instances_body(items), headers)

    async def manage(self, node: str, path: str, **fields: object) -> None:
        """A change by an operator. ``path``: below the management plane. Raises ``AssertionError`` if it is refused."""
        body = {"operatorId": "u1", "token": "t1", "operation": "pull-out", **fields}
        succeeded(await self.request(node, "POST", f"/api/management/{path}.json", orjson.dumps(body)))

    async def pull_out(self, node: str, service: str, one: str, *, over: bool = False) -> None:
        """Take an instance out of traffic. ``over``: bring it back."""
        key = {"regionId": REGION, "serviceId": service, "instanceId": one}
        await self.manage(node, "operate-instance", instanceKey=key, operationComplete=over)

    async def lookup(
        self, node: str, service: str, level: Consistency = "linearizable", *, min_revision: int | None = None
    ) -> Answer:
        headers: dict[str, str] = {"x-artemis-consistency": level}
        if min_revision is not None:
            headers["x-artemis-min-revision"] = str(min_revision)
        return await self.request(node, "POST", SERVICE, service_body(service), headers)

    async def ids(self, node: str, service: str, level: Consistency = "linearizable") -> set[str]:
        """The instance ids of a service. Raises ``AssertionError`` when the node does not answer it or repeats one."""
        answer = await self.lookup(node, service, level)
        found = instances_in(answer)
        assert found is not None, f"{node} answered {answer.status} {answer.body[:300]!r}"
        ids = [str(item["instanceId"]) for item in found]
        assert len(set(ids)) == len(ids), f"{node} repeats instances of {service}"
        return set(ids)

    async def delta(self, node: str, version: int) -> tuple[int, dict[str, list[Change]]]:
        """What changed after ``version``, per service and in order, and the version to go on from.

        Raises ``AssertionError`` when the node does not answer it.
        """
        answer = await self.request(node, "POST", DELTA, orjson.dumps({"version": version}))
        assert evidence_of(answer).code == "success", f"{node} answered {answer.status} {answer.body[:300]!r}"
        body = orjson.loads(answer.body)
        assert body["version"] == revision(answer)
        return body["version"], {
            service: [Change(item["changeType"], item["instance"]) for item in changes]
            for service, changes in body["delta"].items()
        }

    async def eventual_ids(self, node: str, service: str) -> set[str]:
        """The first successful linearizable read after a fault, within ``SETTLE_S``."""
        return await eventually_async(lambda: self.ids(node, service), f"{node} answers a linearizable read", SETTLE_S)


@contextlib.asynccontextmanager
async def calls_on(cluster: Cluster) -> AsyncIterator[Calls]:
    calls = Calls(cluster)
    try:
        yield calls
    finally:
        await calls.aclose()


async def everybody_lists_everybody(calls: Calls) -> None:
    """Wait until clients are sent to all nodes: Java clients keep the list they get for five minutes."""

    async def attempt() -> None:
        for node in calls.cluster.ids:
            answer = await calls.request(node, "POST", UP_NODES, b"{}")
            assert len(orjson.loads(answer.body)["nodes"] or ()) == len(calls.cluster.ids), answer.body[:300]

    await eventually_async(attempt, "every node lists every node")


def succeeded(answer: Answer) -> Answer:
    """Return ``answer``. Raises ``AssertionError`` unless the request succeeded for every instance."""
    assert outcome_of(evidence_of(answer)) == "ok", f"{answer.status} {answer.body[:300]!r}"
    return answer


def revision(answer: Answer) -> int:
    found = number(answer, "x-artemis-revision")
    assert found is not None, f"no x-artemis-revision in {dict(answer.headers)}"
    return found


async def attempt(call: Awaitable[Answer]) -> Evidence:
    """Await a write, and return what is known of its outcome, even if its connection fails."""
    try:
        return evidence_of(await call)
    except NotSent:
        return Evidence(sent=False)
    except Lost:
        return Evidence(sent=True)


async def in_parallel(work: Callable[[str], Awaitable[None]], items: Iterable[str], workers: int) -> None:
    """``work`` on every item, ``workers`` at a time. The first failure ends all."""
    queue = iter(items)

    async def drain() -> None:
        for item in queue:
            await work(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(workers):
            tasks.create_task(drain())

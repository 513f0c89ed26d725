"""Two regions that import each other, under faults: is every change copied once and in order?

Each node has its own network namespace. The members of the other region appear on its loopback, at the ports that they
advertise, and behind a ``Wan`` with 80 ms of round trip. Everything uses TLS and tokens, with one CA per region.

Writers register and unregister instances in both regions. For each direction, one watcher follows the originals and one
the copy, both from node to node. ``region_checker`` compares what they saw.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import orjson

from jepsen_lite import registry
from jepsen_lite.checker import Result
from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Answer, Lost, NotSent
from jepsen_lite.namespaces import NamespaceCluster
from jepsen_lite.process import ClusterError
from jepsen_lite.region_checker import Acknowledged, Claim, Event, Observations, violations
from jepsen_lite.wan import Route, Wan

REGIONS = ("eu", "us")
ROUND_TRIP_S = 0.08
SERVICES = ("orders", "stock", "users")
"""Each has one writer in each region."""
INSTANCES = 8
WRITE_PAUSE_S = 0.05
"""Slow enough that the change history outlasts the longest cut. Otherwise a full resync would merge changes."""
TTL_MS = 3_600_000
REQUEST_S = 5.0
RETRY_S = 0.1
SETTLE_S = 90.0
CHANGES_MIN = 50
FAULTS = {
    "cut the WAN": 4.0,
    "kill both leaders": 2.0,
    "kill both pollers": 9.0,
    "cut off both pollers": 9.0,
    "isolate both leaders": 3.0,
    "cut the WAN until stale, and kill both leaders": 17.0,
}
"""The duration of each fault in seconds. Even the shortest run injects the first two."""
CALM_S = 3.0


def link(exporter: Cluster, importer: Cluster, name: str, **overrides: object) -> None:
    """Let ``importer``, whose region is ``name``, import all services of ``exporter``."""
    made = orjson.loads(exporter.manage("/api/regions/export", {"name": name, "all": True}))
    invitation = {"version": 1, "region": made["region"], "urls": made["urls"], "token": made["token"]}
    ca = {} if exporter.ca_pem is None else {"ca": exporter.ca_pem}
    importer.manage("/api/regions/import", invitation | ca | overrides)


def import_of(cluster: Cluster, node: str) -> dict[str, Any]:
    """What a node reports about the cluster's only import. Empty if it does not respond."""
    imports = orjson.loads(cluster.text(node, "/api/regions?consistency=stale") or "{}").get("imports")
    return dict(imports[0]) if imports else {}


class _Client:
    """Sends each request to one member, and moves to the next after a failure."""

    def __init__(self, cluster: Cluster, first: int = 0) -> None:
        self._connections = [cluster.connection(node) for node in cluster.ids]
        self._position = first

    async def attempt(self, path: str, body: bytes = b"", *, rotate: bool = False) -> Answer | None:
        """The response, or None if the request has failed or its outcome is unknown."""
        connection = self._connections[self._position % len(self._connections)]
        try:
            answer = await connection.request("POST" if body else "GET", path, body, timeout_s=REQUEST_S)
        except (NotSent, Lost):
            answer = None
        if answer is not None and b'"compacted":true' in answer.body:
            raise ClusterError("a watcher of the harness fell behind")
        succeeded = answer is not None and answer.status == 200 and b'"success"' in answer.body
        self._position += rotate or not succeeded
        if not succeeded:
            await asyncio.sleep(RETRY_S)
        return answer if succeeded else None

    def close(self) -> None:
        for connection in self._connections:
            connection.close()


class _Direction:
    """The clients of one link."""

    def __init__(self, name: str, exporter: Cluster, importer: Cluster) -> None:
        self.name = name
        self.seen = Observations()
        self._exporter = exporter
        self._importer = importer
        self._suffix = f"@{name}"
        self._watched: dict[str, int] = {}
        """The revision that each of the two watchers has reached, by the suffix of its services."""

    async def write(self, service_id: str, rng: random.Random) -> None:
        with contextlib.closing(_Client(self._exporter, SERVICES.index(service_id))) as client:
            for number in itertools.count():
                event = Event(service_id, f"i{rng.randrange(INSTANCES)}", None if rng.random() < 0.3 else str(number))
                instance = registry.instance(*event[:2], {"write": event.write or ""}, ttl_ms=TTL_MS)
                path = registry.UNREGISTER if event.write is None else registry.REGISTER
                if answer := await client.attempt(path, registry.instances_body([instance])):
                    revision = int(answer.headers["x-artemis-revision"])
                    self.seen.acknowledged.append(Acknowledged(time.monotonic(), revision, event))
                await asyncio.sleep(WRITE_PAUSE_S)

    def observers(self) -> Iterator[Coroutine[None, None, None]]:
        yield self._watch(self._exporter, "", self.seen.exported)
        yield self._watch(self._importer, self._suffix, self.seen.imported)
        yield self._collect_claims()

    async def _watch(self, cluster: Cluster, suffix: str, events: list[Event]) -> None:
        services = ",".join(service_id + suffix for service_id in SERVICES)
        with contextlib.closing(_Client(cluster)) as client:
            while True:
                since = self._watched.get(suffix, 0)
                if answer := await client.attempt(f"/api/watch?services={services}&since={since}&wait=500"):
                    found = orjson.loads(answer.body)
                    events += [_event(each["instance"], suffix, each["change_type"]) for each in found["changes"]]
                    self._watched[suffix] = found["revision"]

    async def _collect_claims(self) -> None:
        with contextlib.closing(_Client(self._importer)) as client:
            while True:
                sent = time.monotonic()
                if answer := await client.attempt("/api/regions?consistency=stale", rotate=True):
                    copy = orjson.loads(answer.body)["imports"][0]
                    if "age_ms" in copy:
                        self.seen.claims.append(Claim(sent - copy["age_ms"] / 1000, copy["revision"]))
                await asyncio.sleep(RETRY_S)

    async def settle(self) -> None:
        """After the last write: wait until the copy and both watchers have caught up, and record the final state."""
        deadline = time.monotonic() + SETTLE_S
        while time.monotonic() < deadline:
            revision, self.seen.originals = await _listed(self._exporter, 0, "")
            if self.seen.claims and self.seen.claims[-1].revision >= revision and self._watched[""] >= revision:
                for position, node in enumerate(self._importer.ids):
                    local, self.seen.copies[node] = await _listed(self._importer, position, self._suffix)
                if self._watched[self._suffix] >= local and (await _listed(self._exporter, 0, ""))[0] == revision:
                    return
            await asyncio.sleep(RETRY_S)
        self.seen.copies = {"every member (it has not caught up)": set()}


def _event(instance: dict[str, Any], suffix: str, change_type: str = "new") -> Event:
    ids = instance["service_id"].removesuffix(suffix), instance["instance_id"].removesuffix(suffix)
    return Event(*ids, None if change_type == "delete" else instance["metadata"]["write"])


async def _listed(cluster: Cluster, position: int, suffix: str) -> tuple[int, set[Event]]:
    """The revision and the instances of a linearizable lookup."""
    body = orjson.dumps({"discovery_configs": [{"service_id": service_id + suffix} for service_id in SERVICES]})
    with contextlib.closing(_Client(cluster, position)) as client:
        for _ in range(100):
            if answer := await client.attempt("/api/discovery/lookup", body):
                instances = [each for service in orjson.loads(answer.body)["services"] for each in service["instances"]]
                return int(answer.headers["x-artemis-revision"]), {_event(each, suffix) for each in instances}
    raise ClusterError("no member serves a lookup")


def _routes(clusters: dict[str, NamespaceCluster]) -> Iterator[Route]:
    """A route from each node to each member of the other region. Those of one node are cut together."""
    for (name, near), (_, far) in itertools.permutations(clusters.items()):
        for node, address in itertools.product(near.ids, far.addresses.values()):
            yield Route(f"{name}/{node}", near.listen_inside(node, address.http_port), address.http_port)


def _inject(fault: str, clusters: dict[str, NamespaceCluster], wan: Wan) -> None:
    if "cut the WAN" in fault:
        wan.cut()
    for name, cluster in clusters.items():
        leader = cluster.leader()
        poller = import_of(cluster, leader).get("polled_by", leader)
        if "kill both leaders" in fault:
            cluster.kill(leader)
        elif fault == "kill both pollers":
            cluster.kill(poller)
        elif fault == "cut off both pollers":
            wan.cut(f"{name}/{poller}")
        elif fault == "isolate both leaders":
            cluster.links.isolate(leader)


def _torment(clusters: dict[str, NamespaceCluster], wan: Wan, seconds: float, rng: random.Random) -> Counter[str]:
    done, names, end = Counter[str](), list(FAULTS), time.monotonic() + seconds
    while done.total() < 2 or time.monotonic() < end:
        if done.total() and not done.total() % len(names):
            rng.shuffle(names)
        fault = names[done.total() % len(names)]
        time.sleep(CALM_S * rng.uniform(0.5, 1.5))
        _inject(fault, clusters, wan)
        time.sleep(FAULTS[fault])
        wan.heal()
        for cluster in clusters.values():
            cluster.heal()
        done[fault] += 1
    return done


async def _observe(directions: list[_Direction], torment: Callable[[], Counter[str]], seed: int) -> Counter[str]:
    observers = [asyncio.create_task(each) for direction in directions for each in direction.observers()]
    writers = [
        asyncio.create_task(direction.write(service_id, random.Random(f"{seed}/{direction.name}/{service_id}")))
        for direction in directions
        for service_id in SERVICES
    ]
    try:
        faults = await asyncio.to_thread(torment)
        for writer in writers:
            writer.cancel()
        for direction in directions:
            await direction.settle()
    finally:
        for task in (*observers, *writers):
            task.cancel()
        ended = await asyncio.gather(*observers, *writers, return_exceptions=True)
        if failure := next((each for each in ended if isinstance(each, Exception)), None):
            raise failure
    return faults


def regions(clusters: dict[str, NamespaceCluster], seconds: float, seed: int) -> tuple[Result, str]:
    """Link two running clusters, by the names of their regions, and run the workload under faults."""
    pairs = list(itertools.permutations(clusters))
    with Wan(_routes(clusters), ROUND_TRIP_S) as wan:
        for source, target in pairs:
            link(clusters[source], clusters[target], target)
        deadline = time.monotonic() + SETTLE_S
        while any(import_of(each, node).get("state") != "current" for each in clusters.values() for node in each.ids):
            if time.monotonic() > deadline:
                return "invalid", "the links do not become current"
            time.sleep(RETRY_S)
        directions = [_Direction(source, clusters[source], clusters[target]) for source, target in pairs]
        faults = asyncio.run(_observe(directions, lambda: _torment(clusters, wan, seconds, random.Random(seed)), seed))
    lines = [f"{count} x {fault}" for fault, count in faults.items()]
    found = [f"from {each.name}: {text}" for each in directions for text in violations(each.seen)]
    for each in directions:
        counts = f"{len(each.seen.exported)} changes exported, {len(each.seen.imported)} imported"
        lines.append(f"from {each.name}: {counts}, {len(each.seen.claims)} ages checked")
    if found:
        return "invalid", "\n".join([*lines, *found])
    is_enough = all(len(each.seen.exported) >= CHANGES_MIN for each in directions)
    return ("valid" if is_enough else "inconclusive"), "\n".join(lines)

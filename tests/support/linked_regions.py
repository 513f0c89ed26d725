"""Linked regions in one process: the real applications and import jobs on loopback clusters, in virtual time.

::

    with World() as world:
        eu, us = world.region("eu"), world.region("us")
        world.link(eu, us)
        eu.register(snake_instance("orders", "db-1"))
        world.run(1)                                   # seconds; takes a few milliseconds
        assert us.ids("orders@eu") == ["db-1@eu"]
        eu.reachable = False                           # cuts every link that imports eu

The event loop runs only within these calls. For real processes, see ``jepsen_lite.regions.link``.
"""

from __future__ import annotations

import asyncio
import selectors
from random import Random

import httpx

from artemis.access.tokens import Token
from artemis.api.config.settings import HttpSettings
from artemis.api.jobs.imports.job import ImportJob
from artemis.api.node.app import create_app
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.authenticator import digest_of
from tests.support.http import ADMIN, NOW_MS
from tests.support.loopback import LoopbackCluster

LEASE_STEP_S = 0.25
HOUR_MS = 3_600_000


class _WarpingSelector(selectors.DefaultSelector):
    now = 0.0

    def select(self, timeout=None):
        events = super().select(0)
        if not events:
            assert timeout is not None, "nothing will ever happen"
            self.now += timeout
        return events


class WarpingLoop(asyncio.SelectorEventLoop):
    """Jumps to the next timer instead of waiting for it."""

    def __init__(self):
        self._warp = _WarpingSelector()
        super().__init__(self._warp)

    def time(self):
        return self._warp.now


class Region:
    """One cluster. ``apps`` and ``jobs`` are by node id; ``node`` and ``app`` are those of the first node."""

    def __init__(self, world, name, node_ids, *, limits=None, skew_ms=0, **settings):
        self.world, self.name = world, name
        self.reachable = True
        self.cluster = LoopbackCluster(*node_ids, limits=limits, region_id=name, url=f"https://{{}}.{name}.test:8080")
        self.cluster.cluster_id = f"{name}-1".encode().hex()
        self.apps, self.jobs, self.tasks = {}, {}, {}
        self.cut_off_nodes = set()
        """Nodes that have no route to other regions."""
        http, own = HttpSettings(region_id=name, **settings), Token("tests", digest_of(b"of the tests"), "admin")

        def now_ms():
            return world.now_ms() + skew_ms

        for node_id, node in self.cluster.nodes.items():
            deployment = of_http_settings(node_id, http)
            deployment.links = self.jobs[node_id] = ImportJob(node, self._connector(node_id), now_ms, Random(1))
            authorizer = Authorizer(node, http.access, now_ms, own=own)
            self.apps[node_id] = create_app(node, http, now_ms=now_ms, deployment=deployment, authorizer=authorizer)
            self.start_job(node_id)
        self.node, self.app = self.cluster[node_ids[0]], self.apps[node_ids[0]]
        self._clock = world.loop.create_task(self._run_lease_clock())

    def start_job(self, node_id):
        self.tasks[node_id] = self.world.loop.create_task(self.jobs[node_id].run())

    async def _run_lease_clock(self):
        while True:
            await asyncio.sleep(LEASE_STEP_S)
            if self.cluster.leader_id is not None:
                self.cluster.advance(int(LEASE_STEP_S * 1000))

    def _connector(self, node_id):
        async def handle(request):
            if node_id in self.cut_off_nodes:
                await asyncio.sleep(HOUR_MS)
            return await self.world.carry(request)

        async def connect(_ca):
            return httpx.MockTransport(handle)

        return connect

    async def sending(self, method, path, body=None, *, headers=ADMIN, node_id=None):
        transport = httpx.ASGITransport(app=self.apps[node_id] if node_id else self.app)
        request = httpx.Request(method, f"http://node.test{path}", json=body, headers=headers)
        response = await transport.handle_async_request(request)
        await response.aread()
        return response

    def send(self, method, path, body=None, **options):
        """A request with an admin token, unless ``headers`` are given."""
        return self.world.loop.run_until_complete(self.sending(method, path, body, **options))

    def get(self, path, **options):
        return self.send("GET", path, **options)

    def post(self, path, body):
        """A request that must succeed. Returns its JSON."""
        response = self.send("POST", path, body)
        assert response.status_code == 200, response.text
        assert response.json()["response_status"]["error_code"] == "success", response.text
        return response.json()

    def register(self, *instances):
        """Register snake_case instances, by default for an hour."""
        self.post("/api/registry/register", {"instances": [{"lease_ttl_ms": HOUR_MS, **each} for each in instances]})

    def unregister(self, *instances):
        keys = [{name: each[name] for name in ("region_id", "service_id", "instance_id")} for each in instances]
        self.post("/api/registry/unregister", {"instance_keys": keys})

    def failover(self, service_id, *regions, **fields):
        """Set the failover policy of a service, or delete it if no regions are given."""
        return self.post("/api/failover", {"service_id": service_id, "regions": regions, **fields})

    def ids(self, service_id):
        """The sorted ids of the instances that a service lists."""
        service = self.node.registry.service(service_id)
        return sorted(record.instance_id for record in service.records) if service else []

    def link(self, name, node_id=None):
        """The entry of an import in ``GET /api/regions``."""
        imports = self.get("/api/regions?consistency=stale", node_id=node_id).json()["imports"]
        return next((each for each in imports if each["name"] == name), None)


class World:
    def __init__(self, round_trip_s=0.0):
        self.round_trip_s = round_trip_s
        self.regions = {}
        self.requests = []
        """Every request between regions."""
        self.intercept = None
        """An async hook that may respond to a request between regions. If it returns None, the request is delivered."""
        self._runner = asyncio.Runner(loop_factory=WarpingLoop)
        self.loop = self._runner.get_loop()

    def __enter__(self):
        return self

    def __exit__(self, *_exc):
        self._runner.close()

    def now_ms(self):
        return NOW_MS + int(self.loop.time() * 1000)

    def region(self, name, *node_ids, **options):
        """Add a cluster. ``options``: ``limits``, ``skew_ms`` of its wall clock, and fields of ``HttpSettings``."""
        self.regions[name] = Region(self, name, node_ids or ("n1",), **options)
        return self.regions[name]

    def invitation(self, exporter, importer, *prefixes):
        made = exporter.post(
            "/api/regions/export", {"name": importer.name, "services": prefixes, "all": not prefixes, "force": True}
        )
        return {name: made[name] for name in ("region", "urls", "token")}

    def link(self, exporter, importer, *prefixes, **fields):
        """Import the services with these prefixes, or all, and wait for the first copy. Returns the secret."""
        invitation = self.invitation(exporter, importer, *prefixes)
        importer.post("/api/regions/import", invitation | fields)
        self.until(lambda: importer.link(exporter.name)["state"] == "current")
        return invitation["token"]

    def run(self, seconds):
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def until(self, condition, seconds=20.0, step_s=0.1):
        """Run until ``condition()`` holds. Returns the virtual seconds that it took."""
        started = self.loop.time()
        while not condition():
            assert self.loop.time() - started < seconds, f"not within {seconds} s"
            self.run(step_s)
        return self.loop.time() - started

    async def carry(self, request):
        self.requests.append(request)
        if self.intercept is not None and (response := await self.intercept(request)) is not None:
            return response
        return await self.deliver(request)

    async def deliver(self, request):
        node_id, name, _ = request.url.host.split(".")
        region = self.regions[name]
        await self._one_way(region)
        response = await httpx.ASGITransport(app=region.apps[node_id]).handle_async_request(request)
        await self._one_way(region)
        return response

    async def _one_way(self, region):
        await asyncio.sleep(self.round_trip_s / 2 if region.reachable else HOUR_MS)

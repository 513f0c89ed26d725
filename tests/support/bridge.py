"""Helpers for async tests of an in-memory registry, and of ``artemis bridge``, which syncs it with a mock registry."""

import asyncio
import functools
import inspect
import os
import time

import httpx
import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.programs.bridge.bridge import Bridge
from artemis.api.programs.bridge.connections import adapter_for
from artemis.api.programs.bridge.consul.keys import KeyCopier
from artemis.api.programs.bridge.http import Http
from artemis.api.programs.bridge.settings import Settings, Status
from artemis.api.programs.mirror import leadership, wakeup
from artemis.api.programs.mirror.registry import Registry, Write
from artemis.client import Instance, testing
from artemis.client.coordination import contender
from artemis.client.testing import registry
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from jepsen_lite.waiting import until_async

TIMEOUT_S = 60


def in_memory(test):
    """Decorate an async test so that it receives an in-memory registry and its client, followed by its fixtures."""

    @functools.wraps(test)
    def run(**fixtures):
        async def main():
            async with memory.async_client() as client:
                await test(memory, client, **fixtures)

        with registry() as memory, pytest.MonkeyPatch.context() as patch:
            # The clock of this registry stands still, so a lock that is not released in time would never expire.
            patch.setattr(leadership, "RELEASE_S", TIMEOUT_S)
            patch.setattr(contender, "CANCEL_S", TIMEOUT_S)
            asyncio.run(main())

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[2:])
    return run


def set_session_quota(memory, count):
    propose(memory, SetCoordinationQuota(CoordinationQuota(sessions=count)))


def propose(memory, command):
    asyncio.run_coroutine_threadsafe(memory._node.propose(command, timeout_ms=60_000), memory._loop).result()


class World:
    """Artemis in memory, a mock of an old registry, and the bridges between them."""

    def __init__(self, memory, client, old):
        self.memory, self.client, self.old = memory, client, old
        self.registry = Registry(client)
        self.running = []

    def bridge(self, transport=None, urls=("http://old",), client=None, has_real_cache=False, **settings):
        settings = Settings(**{"name": "test", "interval_s": 0.01, "settle_s": 0, **settings})
        http = Http([url + self.old.path for url in urls], transport=transport or self.old, verify=False)
        status = Status(settings)
        bridge = Bridge(settings, client or self.client, adapter_for(self.old.kind, http, settings), status)
        bridge.status = status
        if prefixes := settings.key_prefixes:
            bridge.jobs.append(KeyCopier(http, bridge.registry, status, settings.name, prefixes, settings.interval_s))
        if self.old.kind == "eureka" and not has_real_cache:  # the mock's cache has no refresh timer
            bridge._adapter.refresh_s = 0.001
            bridge.on_wait = lambda _: self.old.refresh()
        return bridge

    def run(self, renew_s=None, **options):
        bridge = self.bridge(**options)
        bridge._adapter.renew_s = renew_s or bridge._adapter.renew_s
        bridge.task = asyncio.create_task(bridge.run())
        self.running.append(bridge)
        return bridge

    async def stop(self, *bridges):
        for bridge in bridges or list(self.running):
            self.running.remove(bridge)
            bridge.task.cancel()
            await asyncio.wait([bridge.task])
            assert bridge.task.cancelled(), bridge.task.exception()

    async def start(self, service, name, port=80, *, up=True, **fields):
        """Register an instance with Artemis, as a starting application would."""
        place = {"ip": "127.0.0.1", "port": port, "url": f"http://127.0.0.1:{port}/", "region_id": self.region}
        instance = Instance(service_id=service, instance_id=name, status="up" if up else "down", **place | fields)
        await self.registry.register([Write(instance, None)], 3_600_000)

    async def leave(self, service, name):
        await self.registry.unregister(
            [Write(Instance(service_id=service, instance_id=name, region_id=self.region), None)]
        )

    @property
    def region(self):
        return "" if self.old.kind == "eureka" else "lab"

    async def rows(self):
        found = [
            (f"{row['service_id']}/{row['instance_id']}", row) async for row in self.registry.rows("mirror/instances")
        ]
        assert len(dict(found)) == len(found), "an instance is listed twice"
        return dict(found)

    async def listed(self):
        """The port of each instance that gets traffic from the callers of Artemis."""
        return {name: row["port"] for name, row in (await self.rows()).items() if row["gets_traffic"]}

    async def keys(self):
        return {each.key: each.value for each in await self.client.keys.list("config/")}

    async def key_passes(self):
        """Wait until a bridge has completed a pass over the keys below ``config/``."""
        marker = "config/~marker"

        async def has_marker(value):
            return (await self.keys()).get(marker) == value

        for _ in range(2):
            value = os.urandom(8).hex().encode()
            self.old.put_key(marker, value)
            await until_async(lambda: has_marker(value))  # noqa: B023
        self.old.delete_key(marker)
        self.old.put_key("other/marker", value)  # otherwise deleting the last key could look like a snapshot restore
        await until_async(lambda: has_marker(None))

    def consul_api(self):
        """A transport to the Consul API of Artemis."""
        app = create_app(self.memory._node, HttpSettings(consul=True), now_ms=lambda: int(time.time() * 1000))
        self.memory._app = httpx.ASGITransport(app)
        return testing._Transport(self.memory)

    async def revision(self):
        """Return each instance's lease epoch. Unlike the cluster's revision, these are unaffected by locks."""
        return {name: row["lease_epoch"] for name, row in (await self.rows()).items()}

    async def agree(self, expected, meanwhile=None):
        """Wait until the callers of both sides find exactly these instances."""
        deadline = time.monotonic() + TIMEOUT_S
        while (found := (await self.listed(), self.old.listed())) != (expected, expected):
            assert not [each.task.result() for each in self.running if each.task.done()]
            assert time.monotonic() < deadline, (found, expected, [each.status.describe() for each in self.running])
            await asyncio.sleep(0.01)
            if meanwhile is not None:
                await meanwhile()

    async def polls(self, count=6):
        """Wait until a bridge has had several chances to do something wrong."""

        def listings():
            return sum(
                path.endswith(("/apps", "services.json", "node.json", "catalog/services"))
                for _, path in self.old.requests
            )

        for _ in range(count):
            await until_async(lambda before=listings(): listings() > before)  # noqa: B008
            await self.rows()


def bridged(*kinds):
    """Run a coroutine with a ``World`` for each of these mock registries. Its other arguments are fixtures."""

    def decorate(test):
        @in_memory
        async def run(memory, client, kind, monkeypatch, **fixtures):
            monkeypatch.setattr(wakeup, "DEBOUNCE_S", 0.002)
            world = World(memory, client, kind())
            try:
                await test(world, **fixtures)
            finally:
                try:
                    await world.stop()
                finally:
                    await world.old.aclose()

        own = [inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY) for name in ("kind", "monkeypatch")]
        run.__signature__ = inspect.Signature([*list(inspect.signature(test).parameters.values())[1:], *own])
        run.__name__ = test.__name__
        return pytest.mark.parametrize("kind", kinds)(run)

    return decorate

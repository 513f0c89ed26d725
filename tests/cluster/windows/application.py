"""Uses both clients with the registry of ``ARTEMIS_SERVERS``, and then a registry for tests."""

import asyncio
import importlib
import pkgutil

import artemis.client
from artemis.client import ArtemisClient, AsyncArtemisClient
from artemis.client.testing import MemoryRegistry

for module in pkgutil.walk_packages(artemis.client.__path__, "artemis.client."):
    importlib.import_module(module.name)

with ArtemisClient.from_env(cache_dir="cache") as client:
    instance = client.local_instance("blocking", 9000)
    events = client.watch("blocking")
    next(events)
    client.register(instance)
    assert len(next(events).changes) == 1
    assert client.follow("blocking").pick().port == 9000
    with client.lock("blocking") as lock:
        client.keys.put("blocking", "1", lock=lock)
    assert client.keys.get("blocking").value == b"1"


async def main():
    async with AsyncArtemisClient.from_env(cache_dir="cache") as client:
        await client.register(client.local_instance("asyncio", 9001))
        assert (await client.follow("asyncio")).pick().port == 9001
        async with client.lock("asyncio") as lock:
            assert lock.held


asyncio.run(main())

with MemoryRegistry() as registry, registry.client() as client:
    client.register(instance, ttl_ms=600_000)
    assert len(client.lookup("blocking").instances) == 1
    registry.advance(700)
    assert not client.lookup("blocking").instances

"""``artemis bridge eureka`` with two real servers that cannot reach each other, and Eureka's default response cache."""

import asyncio
import contextlib

import httpx
import pytest

from jepsen_lite.waiting import until_async
from tests.support import old_servers
from tests.support.bridge import World, in_memory
from tests.support.old_registries import MockEureka

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

DEFAULT_CACHE = {
    "eureka.server.use-read-only-response-cache": "true",
    "eureka.server.response-cache-auto-expiration-in-seconds": "180",
}
JSON = {"accept": "application/json"}


@pytest.fixture(scope="module")
def peers(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        servers = [old_servers.eureka(tmp_path_factory.mktemp("eureka"), DEFAULT_CACHE) for _ in range(2)]
        yield [stack.enter_context(server.running()) for server in servers]


def stored(server, path):
    """An instance, which Eureka does not cache, or None."""
    response = server.http.get(f"/apps/{path}", headers=JSON)
    return None if response.status_code == 404 else response.raise_for_status().json()["instance"]


@contextlib.asynccontextmanager
async def world_of(memory, client, peers):
    world = World(memory, client, MockEureka())  # only for its kind and path
    async with httpx.AsyncHTTPTransport(verify=False) as transport:
        try:
            yield world, {"transport": transport, "urls": [each.url.removesuffix("/eureka") for each in peers]}
        finally:
            await world.stop()


@pytest.mark.repetition(
    of="unit/api/programs/bridge/test_bridge_eureka.py::test_a_drain_and_a_removal_reach_peers_that_are_cut_apart"
)
@in_memory
async def test_a_drain_reaches_both_peers_and_replication_does_not_undo_it(memory, client, peers):
    def statuses():
        return [(stored(each, "WEB/new") or {}).get("status") for each in peers]

    async with world_of(memory, client, peers) as (world, options):
        world.run(interval_s=0.2, **options)
        await world.start("web", "new", 2)
        await until_async(lambda: statuses()[0] == "UP")
        former = stored(peers[0], "WEB/new")

        def replicate_former(server):
            headers = {"x-netflix-discovery-replication": "true"}
            server.http.post("/apps/WEB", json={"instance": former}, headers=headers).raise_for_status()

        replicate_former(peers[1])
        await world.start("web", "new", 2, up=False)
        await until_async(lambda: statuses() == ["DOWN", "DOWN"])
        replicate_former(peers[0])
        assert statuses() == ["DOWN", "DOWN"]
        await world.start("web", "new", 2)
        await until_async(lambda: statuses() == ["UP", "UP"])
        await world.leave("web", "new")
        await until_async(lambda: statuses() == [None, None])


@pytest.mark.repetition(
    of="unit/api/programs/bridge/test_bridge_eureka.py::test_clean_removes_the_copies_that_the_cache_does_not_list_yet"
)
@in_memory
async def test_check_and_clean_see_what_the_cache_does_not_list_yet(memory, client, peers):
    async with world_of(memory, client, peers) as (world, options):
        world.run(interval_s=0.2, directions=("out",), **options)
        await world.start("moved", "a")
        await until_async(lambda: stored(peers[0], "MOVED/a"))
        await world.stop()
        peers[1].http.post("/apps/LATE", json={"instance": MockEureka.info("late", "a")}).raise_for_status()
        checking, cleaning = (world.bridge(has_real_cache=True, **options) for _ in range(2))
        report, removed = await asyncio.gather(checking.check(), cleaning.clean())
        assert (list(report.originals), removed) == ([("late", "a")], (0, 1))
        assert [stored(each, "MOVED/a") for each in peers] == [None, None]

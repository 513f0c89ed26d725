"""A watch whose URL is too long is split, and loses no service. ``test_url_limits.py`` has real proxies."""

import contextlib
import random
from functools import partial

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, InvalidInput
from artemis.client.discovery import service_cache, shards
from jepsen_lite.waiting import until
from tests.support.callers import CALLERS
from tests.support.fake_cluster import NODES, FakeCluster


class Site:
    """A client behind a proxy that responds with ``status`` to a watch whose URL is longer than ``limit``."""

    def __init__(self, stack, library="httpx", *, limit=100_000, status=414):
        self.cluster = FakeCluster()
        self.views = {}

        def handle(request):
            if "watch" in request.url.path and len(str(request.url)) > limit:
                return httpx.Response(status, text="refused")
            return self.cluster.handle(request)

        kind = CALLERS[library]
        client = AsyncArtemisClient if kind.is_async else ArtemisClient
        self.caller = kind(stack, partial(client, NODES, transport=httpx.MockTransport(handle)))

    def follow(self, *names):
        for name in names:
            self.views[name] = self.caller.run(self.caller.client.follow(name))

    def expect_updates(self, instance_id):
        """Register an instance of each service, and wait until all views have it."""
        with self.cluster._lock:
            for name in self.views:
                self.cluster._register({"serviceId": name, "instanceId": instance_id, "url": "http://a.test/"})
        for view in self.views.values():
            until(lambda view=view: instance_id in [each.instance_id for each in view.instances] and not view.stale)

    @property
    def sizes(self):
        return [len(shard.cursor) for shard in self.caller.client._parts.followed._shards._shards]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.mark.sample(2)
@pytest.mark.parametrize("library", ["httpx", "aiohttp"])
@pytest.mark.parametrize("status", [400, 403, 404, 413, 414, 431])
def test_a_watch_is_split_until_it_is_accepted(stack, caplog, library, status):
    rng = random.Random(f"{library}{status}")
    site = Site(stack, library, limit=rng.randrange(400, 800), status=status)
    for batch in range(2):
        site.follow(*(f"{batch}-{number}{rng.choice('xé') * rng.randrange(40)}" for number in range(20)))
        site.expect_updates(f"i{batch}")
    assert (sum(site.sizes), len(site.sizes) > 1, caplog.messages) == (40, True, [])


def test_a_watch_that_is_accepted_is_not_split(stack):
    site = Site(stack)
    site.follow(*(f"s{number}" for number in range(40)))
    site.expect_updates("a")
    assert site.sizes == [40]


@pytest.mark.parametrize(("limit", "shard_count"), [(0, 1), (150, 2)], ids=["all are refused", "too many watches"])
def test_services_whose_watch_stays_refused_are_read_instead(stack, monkeypatch, caplog, limit, shard_count):
    monkeypatch.setattr(service_cache, "WAIT_S", 0.05)
    monkeypatch.setattr(shards, "SHARDS_MAX", 2)
    site = Site(stack, limit=limit, status=400)
    site.follow(*(f"service-{number}" for number in range(40)))
    until(lambda: "because their watch is refused" in caplog.text)
    site.expect_updates("a")
    assert (sum(site.sizes), len(site.sizes)) == (40, shard_count)


def test_names_beyond_the_clients_own_limit_get_another_watch(stack, monkeypatch):
    monkeypatch.setattr(shards, "SHARDS_MAX", 2)
    site = Site(stack)
    with pytest.raises(InvalidInput, match="60000 characters"):
        site.follow("y" * 60_000)
    site.follow(*(f"{number:03}{'x' * 990}" for number in range(120)))
    with pytest.raises(InvalidInput, match="60000 characters"):
        site.follow("y" * 990)
    site.expect_updates("a")
    assert site.sizes == [60, 60]


def test_the_limit_on_services_counts_all_watches_and_an_eviction_leaves_none_empty(stack, monkeypatch):
    monkeypatch.setattr(shards, "FOLLOWED_SERVICES_MAX", 3)
    monkeypatch.setattr(shards, "WATCHED_CHARACTERS_MAX", 25)
    site = Site(stack)
    site.follow("service-a", "service-b", "service-c")
    with pytest.raises(InvalidInput, match="one too many"):
        site.follow("service-d")
    site.views.pop("service-b").release()
    site.follow("service-d")
    site.expect_updates("a")
    assert site.sizes == [1, 1, 1]


def test_a_service_is_followed_once_in_any_case(stack):
    site = Site(stack)
    site.follow("Orders", "orders")
    assert site.sizes == [1]


@pytest.mark.parametrize("service_id", ["", " ", "a,b", None, 5, ["a"]])
def test_what_is_no_service_is_refused(stack, service_id):
    with pytest.raises(InvalidInput, match="service_id: must be a service ID"):
        Site(stack).follow(service_id)

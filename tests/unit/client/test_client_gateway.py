"""A gateway calls ever new services. The least recently called one makes room for the next."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, InvalidInput, cache_files
from artemis.client.cache_files import CacheFile
from artemis.client.discovery import shards
from jepsen_lite.waiting import until
from tests.support.callers import CALLERS, Server
from tests.support.fake_cluster import NODES, FakeCluster

LIMIT = 4


class Gateway:
    """A session of one library."""

    def __init__(self, stack, library):
        self.cluster, self.stack = FakeCluster(), stack
        self.server = self.new_server("a")
        kind = CALLERS[library]
        handle = self.cluster.handle_async if kind.is_async else self.cluster.handle
        client = AsyncArtemisClient if kind.is_async else ArtemisClient
        self.caller = kind(stack, partial(client, NODES, transport=httpx.MockTransport(handle)))

    def new_server(self, name):
        server = Server(name)
        self.stack.callback(server.stop)
        return server

    def register(self, name, server=None):
        self.cluster._register({"serviceId": name, "instanceId": "i", "url": (server or self.server).url})

    def call(self, *names):
        """Call each service, and return what the last one has responded."""
        for name in names:
            if not any(key[0] == name for key in self.cluster.instances):
                self.register(name)
            response = self.caller.get(f"http://{name}/")
            assert response.status == 200
        return response

    def follow(self, name):
        return self.caller.run(self.caller.client.follow(name))

    def lookups(self, name):
        return sum(name in str(body) for body in self.cluster.bodies("lookup.json"))

    def watched(self):
        """The services of the last watch that a node has accepted."""
        urls = [each.url for each in self.cluster.requests if "watch" in each.url.path]
        return set(urls[-1].params["services"].split(",")) if urls else set()

    def until_watched(self, *names):
        until(self.watched, equals=set(names))


@pytest.fixture(params=list(CALLERS))
def gateway(request, monkeypatch):
    monkeypatch.setattr(shards, "FOLLOWED_SERVICES_MAX", LIMIT)
    for name in ("http_proxy", "all_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    with contextlib.ExitStack() as stack:
        yield Gateway(stack, request.param)


def test_every_call_counts_as_a_use(gateway):
    for number in range(3 * LIMIT):
        gateway.call("busy", f"s{number}")
    gateway.until_watched("busy", "s9", "s10", "s11")
    assert gateway.lookups("busy") == 1


def test_an_evicted_service_is_followed_again_at_its_next_call(gateway):
    gateway.call("first", *(f"s{number}" for number in range(LIMIT)))
    moved, again = gateway.new_server("b"), gateway.new_server("c")
    gateway.register("first", moved)
    assert gateway.call("first").text == "b"
    gateway.register("first", again)
    until(lambda: gateway.call("first").text, equals="c")


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_called_first", [True, False])
def test_a_service_that_the_application_follows_is_never_evicted(gateway, is_called_first):
    gateway.call("own") if is_called_first else gateway.register("own")
    view = gateway.follow("own")
    gateway.call("own", *(f"s{number}" for number in range(2 * LIMIT)))
    gateway.until_watched("own", "s5", "s6", "s7")
    assert not view.stale

    for number in range(LIMIT - 1):
        gateway.follow(f"own-{number}")
    with pytest.raises(InvalidInput, match="one too many"):
        gateway.follow("another")


def test_a_service_with_a_call_in_flight_is_not_evicted(gateway):
    slow, arrived, may_respond = gateway.new_server("slow"), threading.Event(), threading.Event()

    def respond(request):
        arrived.set()
        may_respond.wait(60)
        return 200, {}, b"late"

    slow.respond = respond
    gateway.register("slow", slow)
    with ThreadPoolExecutor(1) as pool:
        pending = pool.submit(gateway.call, "slow")
        try:
            assert arrived.wait(60)
            gateway.call(*(f"s{number}" for number in range(2 * LIMIT)))
            gateway.until_watched("slow", "s5", "s6", "s7")
        finally:
            may_respond.set()
        assert pending.result().text == "late"
    gateway.call("s8")
    gateway.until_watched("s5", "s6", "s7", "s8")


def test_a_large_cache_directory_is_listed_rarely_and_stays_near_its_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_files, "SERVICE_FILES_MAX", 50)
    monkeypatch.setattr(cache_files, "_FILES_PER_WRITE", 5)
    listings, remove_oldest = [], CacheFile._remove_oldest
    monkeypatch.setattr(CacheFile, "_remove_oldest", lambda file: listings.append(remove_oldest(file)))
    for number in range(300):
        CacheFile(tmp_path, f"s{number}").write(b"content")
        assert len(os.listdir(tmp_path)) <= 63
    assert len(listings) < 50


def test_the_cache_directory_keeps_a_bounded_number_of_services_and_all_keys(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_files, "SERVICE_FILES_MAX", 2)
    files = [CacheFile(tmp_path, f"s{number}", holds_keys=not number) for number in range(5)]
    for number, file in enumerate(files):
        file.write(b"content")
        os.utime(file.path, (number, number))
    assert [file.path.exists() for file in files] == [True, False, False, True, True]

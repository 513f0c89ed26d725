"""A slow cluster extends default timeouts, in every protocol, and never a timeout that the request names."""

import asyncio
from functools import cache

import pytest

from artemis.api.service.context import Deadline
from artemis.errors import Unavailable
from tests.support import sample_site
from tests.support.loopback import LoopbackCluster
from tests.support.open_connections import IDLE_S, Server, heartbeat
from tests.support.sample_writes import WRITES
from tests.support.virtual_time import run

site_of = cache(sample_site.Site)


def record_extensions(monkeypatch, node):
    """Return a list that gets the ``extension_ms_max`` of each proposal and barrier."""
    extensions = []

    async def record(_timeout_ms, extension_ms_max):
        extensions.append(extension_ms_max)

    monkeypatch.setattr(node, "_delay", record)
    return extensions


def test_the_allowance_is_read_at_each_check_and_is_limited():
    node = LoopbackCluster()["n1"]
    deadline = Deadline.default(1_800, 30_000, lambda: 2.0)
    for node.allowance_ms, remaining_ms in ((1_000, 800), (60_000, 28_000)):
        assert deadline.remaining_ms(node) == remaining_ms
    node.allowance_ms = 0
    with pytest.raises(Unavailable, match="its timeout is 1800 ms"):
        deadline.remaining(node)


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES, ids=str)
def test_only_a_write_that_names_no_timeout_may_be_extended(write, monkeypatch):
    site = site_of()
    extensions = record_extensions(monkeypatch, site.node)
    site.reset().send(write)
    assert min(extensions) > 0
    extensions.clear()
    monkeypatch.setitem(sample_site.HEADERS, "x-artemis-timeout-ms", "1800")
    site.reset().send(write)
    assert max(extensions) == 0


@pytest.mark.parametrize(
    "path",
    [
        "/api/discovery/service?serviceId=orders&consistency=linearizable",
        "/api/services?consistency=linearizable",
        "/eureka/apps?consistency=linearizable",
        "/v1/catalog/services?consistent",
        "/v1/kv/a?consistent",
    ],
)
def test_a_linearizable_read_may_be_extended(path, monkeypatch):
    site = site_of().reset()
    extensions = record_extensions(monkeypatch, site.node)
    site.api.send("GET", path, headers=sample_site.HEADERS)
    assert min(extensions) > 0


@pytest.mark.parametrize("fast_path", [True, False])
def test_a_heartbeat_survives_the_onset_of_slowness_beside_one_that_names_the_same_timeout(fast_path):
    async def scenario():
        server = Server(fast_path=fast_path)
        requests = {"a": heartbeat("a"), "b": heartbeat("b", headers=b"x-artemis-timeout-ms: 1800\r\n")}
        connections = {name: await server.connect(request, name) for name, request in requests.items()}
        await asyncio.sleep(IDLE_S)
        server.node.delay_ms = 3_000
        for name, request in requests.items():
            connections[name].data_received(request)
        await asyncio.sleep(1)
        server.node.allowance_ms = 6_000
        await asyncio.sleep(3)
        assert b'"errorCode":"success"' in connections["a"].transport.written
        assert b'"errorCode":"service-unavailable"' in connections["b"].transport.written
        await server.close()

    run(scenario())

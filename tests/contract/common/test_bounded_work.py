"""A read ends at its deadline or when its client leaves, and a response of any size takes bounded memory."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import gzip
import random
import sys
import tracemalloc
from urllib.parse import quote

import httpx
import orjson
import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.http import response_cache, streaming
from artemis.api.protocols.consul import evaluation, filtering
from artemis.api.service import work
from jepsen_lite.waiting import until_async
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import played, serving

CONSUL = HttpSettings(consul=True, rate_limiting=False)
MB = 1024 * 1024
COSTLY = "/v1/health/service/web?filter=" + quote(" or ".join(['Service.Meta.pad matches "a[ab]{50}c"'] * 64))
"""Each match takes about 30 ms over ``padded_node``, and there are 1,280 of them."""


def padded_node():
    node, text = LoopbackCluster("n1")["n1"], "".join(random.Random(1).choices("ab", k=60_000))
    for number in range(20):
        instance = snake_instance("web", f"i{number}", metadata={"pad": text})
        Api(node).post("/api/registry/register", {"instances": [instance]})
    return node


def catalog_register(api, **body):
    response = api.send("PUT", "/v1/catalog/register", body={"Node": "big", "Address": "10.0.0.1", **body})
    assert response.status_code == 200, response.text


def node_with_metadata(instances):
    """60 kB of metadata on a node, which Consul's lists repeat for each instance."""
    api = Api(node := LoopbackCluster("n1")["n1"], CONSUL)
    catalog_register(api, NodeMeta={f"k{number}": "v" * 500 for number in range(60)} | {"pad": "v" * 30_000})
    found = [snake_instance("web", f"i{number}", machine_name="big") for number in range(instances)]
    api.post("/api/registry/register", {"instances": found})
    return node


def node_with_checks():
    """One instance whose 170 checks each repeat its 55 kB of tags."""
    api = Api(node := LoopbackCluster("n1")["n1"], CONSUL)
    checks = [{"CheckID": f"c{number}", "Name": "c", "ServiceID": "w", "Status": "passing"} for number in range(170)]
    tags = [f"{number}," + "t" * 1_000 for number in range(55)]
    catalog_register(api, Service={"ID": "w", "Service": "web", "Tags": tags}, Checks=checks)
    return node


@contextlib.asynccontextmanager
async def requesting(port, path, version="1.1", headers=""):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/{version}\r\nhost: 127.0.0.1\r\nconnection: close\r\n{headers}\r\n".encode())
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


async def get(port, path, **headers):
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", verify=False) as client:
        return await client.get(path, headers=headers, timeout=60)


@pytest.fixture
def searches(monkeypatch):
    """The lengths of the texts that regular expressions have searched."""
    lengths, search = [], evaluation._timed_search

    def counted(pattern, data):
        lengths.append(len(data))
        return search(pattern, data)

    monkeypatch.setattr(evaluation, "_timed_search", counted)
    return lengths


@pytest.mark.slow
def test_a_costly_filter_stops_at_the_request_timeout(searches):
    response = Api(padded_node(), CONSUL).get(COSTLY, x_artemis_timeout_ms="50")
    assert response.status_code == 503
    assert "request timeout of 50 ms" in response.text
    assert len(searches) < 64


@pytest.mark.slow
def test_a_match_that_could_take_seconds_is_refused(searches):
    expression = quote('Service.Meta.pad matches "(a?){1000}(b?){900}c"')
    response = Api(padded_node(), CONSUL).get(f"/v1/health/service/web?filter={expression}")
    assert (response.status_code, searches) == (400, [])
    assert "too complex for a value of 60000 bytes" in response.text


@pytest.mark.slow
def test_a_costly_filter_delays_no_other_and_ends_when_its_client_leaves(searches, monkeypatch):
    monkeypatch.setattr(work, "HALF_CLOSED_S", 0.05)
    node = padded_node()

    @played
    async def story():
        async with serving(node, CONSUL) as site:
            async with requesting(site.port, COSTLY, headers="x-artemis-timeout-ms: 30000\r\n"):
                await until_async(lambda: searches)
                for selector in ('Service.ID matches "^i1$"', 'Service.ID == i1 and Service.Meta.pad matches "a.{9}"'):
                    found = await get(site.port, "/v1/health/service/web?filter=" + quote(selector))
                    assert [row["Service"]["ID"] for row in found.json()] == ["i1"]
            await until_async(
                lambda: site.metric("artemis_http_requests_total", operation="consul", outcome="http-503")
            )
            assert searches.count(60_000) < 200

    story()


def test_any_long_read_stops_at_its_deadline():
    api = Api(node_with_metadata(2_000), HttpSettings(consul=True, request_timeout_ms=1, request_timeout_ms_max=1))
    response = api.get("/v1/health/service/web?stale&tag=none")
    assert response.status_code == 503
    assert "request_timeout_ms_max" in response.text


@pytest.mark.parametrize(
    ("make_node", "path", "size"),
    [
        (lambda: node_with_metadata(500), "health/service/web", 30 * 10**6),
        (lambda: node_with_metadata(250), "catalog/service/web?filter=ServiceName==web", 30 * 10**6),
        (node_with_checks, "health/service/web", 9 * 10**6),
        (node_with_checks, "health/checks/web", 9 * 10**6),
        (node_with_checks, "health/node/big", 9 * 10**6),
        (node_with_checks, "health/state/any", 9 * 10**6),
    ],
)
def test_an_amplified_response_is_streamed_in_little_memory(make_node, path, size, monkeypatch):
    monkeypatch.setattr("artemis.api.protocols.consul.rows.LINES_BYTES_MAX", MB)
    node = make_node()
    filtering._compile("Node==a", {"Node": str})  # builds the parser

    @played
    async def story():
        async with serving(node, CONSUL) as site, requesting(site.port, f"/v1/{path}") as (reader, _):
            tracemalloc.start()
            try:
                received, last = 0, b""
                while data := await reader.read(MB):
                    received, last = received + len(data), (last + data)[-8:]
                peak = tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()
        assert received > size
        assert last == b"]\r\n0\r\n\r\n"
        assert peak < 6 * MB

    story()


@pytest.mark.parametrize(
    "path",
    [
        "/v1/health/service/web",
        "/v1/health/state/any",
        "/v1/catalog/node/big",
        "/eureka/apps",
        "/eureka/apps/web",
        "/api/discovery/services.json",
    ],
)
def test_a_streamed_response_equals_a_collected_one(path, monkeypatch):
    api = Api(node := node_with_metadata(3), CONSUL)
    checks = [{"CheckID": f"c{number}", "Name": "c", "ServiceID": "w"} for number in range(30)]
    catalog_register(api, Service={"ID": "w", "Service": "web", "Port": 1, "Tags": ["t" * 10_000]}, Checks=checks)
    monkeypatch.setattr(streaming, "COLLECTED_BYTES_MAX", 100 * MB)

    @played
    async def story():
        async with serving(node, CONSUL) as site:
            expected = await get(site.port, path, accept="application/json")
            assert "content-length" in expected.headers
        monkeypatch.setattr(streaming, "COLLECTED_BYTES_MAX", 1_100)
        monkeypatch.setattr(response_cache, "LIST_BYTES_MAX", -1)
        monkeypatch.setattr(response_cache, "BODY_BYTES_MAX", -1)
        async with serving(node, CONSUL) as site:
            for encoding in ("gzip", "identity"):
                found = await get(site.port, path, accept="application/json", **{"accept-encoding": encoding})
                assert found.headers["transfer-encoding"] == "chunked"
                assert found.headers.get("content-encoding", "identity") == encoding
                assert found.json() == expected.json()
            headers = "accept: application/json\r\naccept-encoding: gzip\r\n"
            async with requesting(site.port, path, "1.0", headers) as (reader, _):
                head, _, body = (await reader.read()).partition(b"\r\n\r\n")
            assert b"chunked" not in head
            assert orjson.loads(gzip.decompress(body)) == expected.json()

    story()


@pytest.mark.slow
def test_streams_count_towards_held_bytes_max_and_unread_ones_make_room():
    node, settings = node_with_metadata(500), HttpSettings(consul=True, held_bytes_max=8 * MB, rate_limiting=False)

    @played
    async def story():
        async with serving(node, settings) as site, contextlib.AsyncExitStack() as stack:

            def held():
                return site.metric("artemis_limit_used", setting="held_bytes_max")

            def ended(outcome):
                return site.metric("artemis_http_requests_total", operation="consul", outcome=outcome)

            for _ in range(8):
                reader, _ = await stack.enter_async_context(requesting(site.port, "/v1/health/service/web"))
                await reader.readline()
                assert MB <= held() <= 4 * MB
                await get(site.port, "/v1/health/service/none")
            assert len((await get(site.port, "/v1/health/service/web")).json()) == 500
            await stack.aclose()
            await until_async(lambda: held() == 0 and ended("aborted") + ended("http-503") == 8)

    story()


def test_a_stream_that_fails_midway_does_not_look_complete():
    node = node_with_metadata(100)
    Api(node).post(
        "/api/registry/register", {"instances": [snake_instance("web", "z", metadata={"pad": "a" * 60_000})]}
    )
    expression = quote('Service.ID != z or Service.Meta.pad matches "(a?){1000}(b?){900}c"')

    @played
    async def story():
        async with serving(node, CONSUL) as site:
            with pytest.raises(httpx.TransportError):
                await get(site.port, f"/v1/health/service/web?filter={expression}")

    story()


def test_cached_lines_do_not_keep_earlier_states_of_the_nodes():
    api = Api(node_with_metadata(1), CONSUL)
    first = api.app.state.deps.layer.consul.nodes.get("big")
    api.get("/v1/health/service/web")
    for number in range(20):
        catalog_register(api, Check={"CheckID": "c", "Name": "c", "Status": ("passing", "critical")[number % 2]})
        checks = api.get("/v1/health/service/web").json()[0]["Checks"]
        assert checks[-1]["Status"] == ("passing", "critical")[number % 2]
    gc.collect()
    unshared = object()  # whether the call's own argument counts depends on the version of Python
    assert sys.getrefcount(first) == sys.getrefcount(unshared), "only this test refers to it"

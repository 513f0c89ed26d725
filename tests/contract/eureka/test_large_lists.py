"""Eureka's full list at size: its cache of lines, its compression, and the memory of its slow readers."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import itertools
import random
import socket
import zlib

import orjson
import pytest
import uvloop

from artemis.api.config.settings import HttpSettings
from artemis.api.http import compression
from artemis.api.node.app import create_app
from artemis.api.protocols.eureka.applications import Applications
from jepsen_lite.waiting import until_async
from tests.support.http import NOW_MS, Api, snake_instance, snake_key
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import serving

MB = 1024 * 1024
JSON = {"accept": "application/json"}


def register(api, numbers, **fields):
    instances = [snake_instance(f"s{number // 10}", f"i{number}", **fields) for number in numbers]
    assert api.post("/api/registry/register", {"instances": instances}).is_success


@pytest.mark.slow
@pytest.mark.parametrize(("fitting_share", "encoded_max"), [(2.0, 0.02), (0.9, 0.3), (0.5, 0.7)])
def test_a_list_that_outgrows_the_cache_of_lines_gets_slower_gradually(fitting_share, encoded_max, monkeypatch):
    node, size = LoopbackCluster("n1")["n1"], 1_000
    api = Api(node)
    register(api, range(size))
    expected = api.get("/eureka/apps", **JSON).content
    needed = api.app.state.views.line_cache.size_bytes
    api.app = create_app(node, HttpSettings(), now_ms=lambda: NOW_MS, lines_bytes_max=int(fitting_share * needed))
    assert api.get("/eureka/apps", **JSON).content == expected

    encoded, line = [], Applications._line
    monkeypatch.setattr(Applications, "_line", lambda *given: encoded.append(given) or line(*given))
    for turn in range(10):
        register(api, [turn * 97], metadata={"turn": str(turn)})
        assert b'"turn":"%d"' % turn in api.get("/eureka/apps", **JSON).content
        assert api.app.state.views.line_cache.size_bytes <= fitting_share * needed
    assert len(encoded) / 10 <= encoded_max * size


@pytest.mark.slow
def test_the_cache_of_lines_frees_deleted_services():
    api, sizes = Api(LoopbackCluster("n1")["n1"]), []
    register(api, range(100))
    for turn in range(100):
        instance = snake_instance(f"preview-{turn}", metadata={"pad": "x" * 10_000})
        assert api.post("/api/registry/register", {"instances": [instance]}).is_success
        assert f"PREVIEW-{turn}" in api.get("/eureka/apps", **JSON).text
        assert api.post("/api/registry/unregister", {"instance_keys": [snake_key(instance)]}).is_success
        sizes.append(api.app.state.views.line_cache.size_bytes)
    assert max(sizes) < 3 * sizes[0]


@pytest.mark.slow
def test_the_largest_delta_is_encoded_once(monkeypatch):
    api, linearizable = Api(node := LoopbackCluster("n1")["n1"]), {"x_artemis_consistency": "linearizable"}
    api.app = create_app(node, HttpSettings(), now_ms=lambda: NOW_MS, lines_bytes_max=32 * MB)
    for first in range(0, 9_900, 100):
        register(api, range(first, first + 100))
    delta = api.get("/eureka/apps/delta", **JSON, **linearizable).content
    assert delta.count(b'"ADDED"') == 9_900
    monkeypatch.delattr(Applications, "_line")
    assert api.get("/eureka/apps/delta", **JSON, **linearizable).content == delta


@pytest.mark.parametrize("path", ["/eureka/apps", "/eureka/apps/s1", "/v1/health/service/s1", "/v1/health/state/any"])
@pytest.mark.parametrize("accept", ["application/json", "*/*"])
def test_a_compressed_body_is_under_a_fifth_larger_than_with_zlib(path, accept):
    api = Api(LoopbackCluster("n1")["n1"], HttpSettings(consul=True))
    register(api, range(600))
    body = api.get(path, accept=accept).content
    packed = asyncio.run(compression.compress([body]))
    assert gzip.decompress(packed) == body
    assert len(packed) < 1.2 * len(zlib.compress(body, 1))


def test_equal_bodies_are_compressed_equally_however_they_are_divided():
    rng = random.Random(1)
    body = b"".join(b'{"id":%d,"up":true},' % rng.randrange(10**6) for _ in range(50_000))

    def packed(count):
        cuts = sorted([0, len(body), *rng.sample(range(len(body)), count)])
        return asyncio.run(compression.compress([body[start:end] for start, end in itertools.pairwise(cuts)]))

    assert len({packed(count) for count in (0, 1, 10, 1_000)}) == 1


@contextlib.asynccontextmanager
async def slow_download(port, encoding):
    """A client that has read the head of the full list, and reads no more for now."""
    client = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.connect(("127.0.0.1", port))
    reader, writer = await asyncio.open_connection(sock=client)
    headers = f"host: 127.0.0.1\r\naccept: application/json\r\naccept-encoding: {encoding}\r\nconnection: close\r\n"
    writer.write(f"GET /eureka/apps HTTP/1.0\r\n{headers}\r\n".encode())
    try:
        assert b" 200 " in await reader.readuntil(b"\r\n\r\n")
        yield reader
    finally:
        writer.transport.abort()


@pytest.mark.slow
@pytest.mark.parametrize(("encoding", "each_max"), [("gzip", 0), ("identity", MB // 2)])
def test_each_version_of_the_list_counts_once_until_its_last_reader_ends(encoding, each_max):
    node, rng, readers = LoopbackCluster("n1")["n1"], random.Random(1), 4
    api = Api(node)
    for number in range(200):  # incompressible, and more than the kernel's buffers take
        register(api, [number], metadata={"pad": rng.randbytes(30_000).hex()})

    async def story():
        async with serving(node, HttpSettings(held_bytes_max=64 * MB)) as site:
            memory = site.app.state.deps.resources.memory

            async def holds(versions):
                least = versions * 6_000_000
                await until_async(lambda: least <= memory.used <= 1.3 * least + versions * readers * each_max)

            async with contextlib.AsyncExitStack() as stack:
                first = [await stack.enter_async_context(slow_download(site.port, encoding)) for _ in range(readers)]
                await holds(1)
                body = orjson.dumps({"instances": [snake_instance("new")]})
                headers = {"content-type": "application/json"}
                await api.sending("POST", "/api/registry/register", content=body, headers=headers)
                second = [await stack.enter_async_context(slow_download(site.port, encoding)) for _ in range(readers)]
                for versions, downloads, services in ((2, first, 20), (1, second, 21)):
                    for reader in downloads:
                        await holds(versions)
                        received = await reader.read()
                        content = gzip.decompress(received) if encoding == "gzip" else received
                        assert len(orjson.loads(content)["applications"]["application"]) == services
                await until_async(lambda: memory.used == 0)

    uvloop.run(story())

"""An exporter is another system: whatever it sends costs bounded time and memory, and changes nothing."""

from __future__ import annotations

import asyncio
import contextlib
import gzip
import itertools
import logging

import httpx
import orjson
import pytest

from artemis.api.config.settings import ImportSettings
from artemis.api.jobs.imports import client
from artemis.api.jobs.imports.client import ExporterClient, LinkError
from artemis.api.jobs.imports.transport import connector
from artemis.api.jobs.imports.wire import LINE_BYTES_MAX
from artemis.api.service.regions.links import Endpoint
from tests.support.http import snake_instance
from tests.support.linked_regions import World

MIB = 1 << 20
NEW = {"service_id": "orders", "instance_id": "new"}
PUT = {"type": "put", "instance": NEW}
HEAD = {"version": 1, "region": "eu", "cursor": "c", "revision": 9, "more": False, "current_ms": 0, "urls": []}


def line(**fields):
    return orjson.dumps(fields) + b"\n"


def page(*changes, **fields):
    """A valid change first, to show that nothing of a bad page is applied."""
    return line(**HEAD | {"changes": [PUT, *changes]} | fields)


def put(**fields):
    return {"type": "put", "instance": NEW | fields}


START = line(**HEAD, changes=[]) + line(instances=[NEW])


def numbered(**fields):
    yield START
    for number in itertools.count():
        yield line(instances=[NEW | {"instance_id": str(number)} | fields])


class Stream(httpx.AsyncByteStream):
    """Sends bytes, and waits for as many seconds as a number says."""

    def __init__(self, pieces):
        self._pieces, self.sent, self.closed = pieces, 0, False

    async def __aiter__(self):
        for piece in self._pieces:
            if isinstance(piece, bytes):
                self.sent += len(piece)
                yield piece
            else:
                await asyncio.sleep(piece)

    async def aclose(self):
        self.closed = True


GZIP = {"content-encoding": "gzip"}
PAGES = {
    "empty": ("malformed", list),
    "html": ("malformed", lambda: [b"<html>log in first</html>"]),
    "cut short": ("malformed", lambda: [page()[:-9]]),
    "trailing text": ("malformed", lambda: [page(), b"x"]),
    "not utf-8": ("malformed", lambda: [page(put(ip="?")).replace(b"?", b"\xff")]),
    "lone surrogate": ("malformed", lambda: [page(put(ip="?")).replace(b"?", b"\\ud800")]),
    "deeply nested": ("malformed", lambda: [b'{"later":' + b"[" * 100_000]),
    "unknown type": ("malformed", lambda: [page(PUT | {"type": "patch"})]),
    "empty id": ("malformed", lambda: [page(put(instance_id=""))]),
    "huge port": ("malformed", lambda: [page(put(port=7)).replace(b":7", b":" + b"9" * 30)]),
    "port that Java clients cannot decode": ("malformed", lambda: [page(put(port=2**31))]),
    "nested metadata": ("malformed", lambda: [page(put(metadata={"a": {}}))]),
    "bad eureka": ("malformed", lambda: [page(put(eureka={"port": "x"}))]),
    "too many changes": ("malformed", lambda: [page(*[PUT] * 1_000)]),
    "long cursor": ("malformed", lambda: [page(cursor="c" * 257)]),
    "falling revision": ("malformed", lambda: [page(revision=0)]),
    "other region": ("region", lambda: [page(region="ap\x1b[2J" + "x" * MIB)]),
    "later version": ("version", lambda: [line(version=2, changes="other")]),
    "endless": ("malformed", lambda: itertools.chain([page()], itertools.repeat(b" " * 65_536))),
    "compressed": ("malformed", lambda: itertools.repeat(gzip.compress(b" " * MIB)), 200, GZIP),
    "silent": ("timeout", lambda: [page()[:9], 3_600]),
    "slow": ("timeout", lambda: itertools.cycle([b" ", 1])),
    "redirect": ("http", list, 307, {"location": "https://n1.us.test/api/export"}),
    "endless error": ("http", lambda: itertools.repeat(b"x" * 1_000), 500),
    "conflict of a proxy": ("malformed", lambda: [b"{}"], 409),
    "overloaded": ("unavailable", list, 503),
}
WHOLE_EXPORTS = {
    "empty": ("malformed", list),
    "a page": ("malformed", lambda: [page(), line(end=True, instances=0)]),
    "no last line": ("malformed", lambda: [START]),
    "wrong count": ("malformed", lambda: [START, line(end=True, instances=2)]),
    "lines after the last": ("malformed", lambda: [START, line(end=True, instances=1), START]),
    "repeated instance": ("malformed", lambda: itertools.chain([START], itertools.repeat(line(instances=[NEW])))),
    "endless empty chunks": ("malformed", lambda: itertools.chain([START], itertools.repeat(line(instances=[])))),
    "endless blank lines": ("malformed", lambda: itertools.chain([START], itertools.repeat(b"\n" * 1_000))),
    "endless line": ("malformed", lambda: itertools.chain([START], itertools.repeat(b" " * 65_536))),
    "endless instances": ("quota", numbered),
    "endless large instances": ("quota", lambda: numbered(url="x" * 60_000)),
    "endless oversized instances": ("malformed", lambda: numbered(url="x" * 100_000)),
    "endless unknown fields": ("malformed", lambda: numbered(later="x" * 100_000)),
    "compressed": ("malformed", lambda: [gzip.compress(START + line(end=True, instances=1))], 200, GZIP),
    "silent": ("timeout", lambda: [START, 3_600]),
    "slow": ("timeout", lambda: itertools.chain([START], itertools.cycle([b" ", 9]))),
    "conflict": ("http", lambda: [line(resync="history")], 409),
}


@pytest.fixture(scope="module")
def linked():
    with World() as world:
        eu, us = world.region("eu"), world.region("us")
        eu.register(snake_instance("orders", "db-1"))
        yield world, eu, us


def first_failure(linked, respond, *, whole=False, seconds=20):
    """Let ``respond`` serve a link until it fails, check that nothing has changed, and return the failure."""
    world, eu, us = linked
    world.intercept = None
    world.link(eu, us, instances_max=200)
    before = []

    async def intercept(request):
        if whole and request.url.query:
            return httpx.Response(409, json={"resync": "compacted"})
        before.append((us.node.registry.revision, us.node.registry.imports.by_name["eu"]))
        return respond(request)

    world.intercept = intercept
    world.until(lambda: before and us.jobs["n1"].followers["eu"].failure, seconds=seconds, step_s=1)
    after, (revision, link) = us.node.registry.imports.by_name["eu"], before[0]
    assert (us.node.registry.revision, after.step, after.cursor) == (revision, link.step, link.cursor)
    assert us.ids("orders@eu") == ["db-1@eu"]
    (failure,) = us.link("eu")["errors"]
    assert failure["message"].isprintable()
    assert len(failure["message"]) <= 400
    world.intercept = None
    return failure


def check(linked, case, bytes_max, **options):
    reason, pieces, status, headers = (*case, *(200, {})[len(case) - 2 :])
    streams = []

    def respond(_request):
        streams.append(Stream(pieces()))
        return httpx.Response(status, headers=headers, stream=streams[-1])

    assert first_failure(linked, respond, **options)["reason"] == reason
    assert streams[0].closed
    assert streams[0].sent <= bytes_max + 200_000
    assert {request.url.host for request in linked[0].requests} == {"n1.eu.test"}


@pytest.mark.sample(7)
@pytest.mark.parametrize("name", PAGES)
def test_a_bad_page_changes_nothing(linked, name):
    check(linked, PAGES[name], LINE_BYTES_MAX)


@pytest.mark.sample(5)
@pytest.mark.parametrize("name", WHOLE_EXPORTS)
def test_a_bad_whole_export_changes_nothing(linked, name, monkeypatch):
    monkeypatch.setattr(client, "WHOLE_BYTES_MAX", 3 * MIB)
    monkeypatch.setattr(client, "WHOLE_S", 60)
    monkeypatch.setattr("artemis.api.jobs.imports.changes.IMPORT_BYTES_MAX", MIB)
    check(linked, WHOLE_EXPORTS[name], 3 * MIB, whole=True, seconds=65)


@pytest.mark.parametrize(
    "echo",
    [
        lambda secret: httpx.Response(401, json={"message": "x" * 290 + secret * 3}),
        lambda secret: httpx.Response(200, content=page(region=secret)),
        lambda secret: httpx.Response(200, content=page({"type": secret})),
        lambda secret: httpx.Response(200, content=page(urls=[f"https://n1.eu.test/{secret}"])),
    ],
    ids=["error", "region", "type", "url"],
)
def test_a_secret_that_the_exporter_repeats_is_not_shown(linked, echo, caplog):
    caplog.set_level(logging.DEBUG)
    failure = first_failure(linked, lambda request: echo(request.headers["authorization"].removeprefix("Bearer ")))
    assert "does not advance" in caplog.text
    assert "artemis_" not in failure["message"] + caplog.text


def test_unknown_fields_are_ignored_and_a_claim_is_bounded_by_the_time_that_the_request_took():
    with World() as world:
        eu, us = world.region("eu"), world.region("us")
        world.link(eu, us)
        unsafe = ["http://n2.eu.test", "https://127.0.0.1", "https://[::]", "file:///x", "https://a@b", "https://[x"]
        pages = iter(
            [page(put(later=1) | {"later": 1}, later=[], current_ms=10**12, urls=[*unsafe, "https://n2.eu.test"])]
        )

        async def intercept(_request):
            return httpx.Response(200, content=next(pages, b""))

        world.intercept = intercept
        world.run(12)
        link = us.link("eu")
        assert us.ids("orders@eu") == ["new@eu"]
        assert link["urls"] == ["https://n2.eu.test", "https://n1.eu.test:8080"]
        assert us.node.registry.imports.by_name["eu"].confirmed.at_ms < world.now_ms() - 9_000


@pytest.mark.slow
def test_an_exporter_that_always_has_more_gets_twenty_requests_a_second_and_is_not_current():
    with World() as world:
        eu, us = world.region("eu"), world.region("us")
        world.link(eu, us)

        async def intercept(_request):
            return httpx.Response(200, content=page(more=True))

        world.intercept = intercept
        seconds = world.until(lambda: us.link("eu")["state"] == "stale", step_s=1)
        assert 10 * seconds < len(world.requests) <= 20 * seconds + 5


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("start", "repeated", "reason"),
    [
        (b"", b"", "timeout"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", b"", "connect"),
        (b"HTTP/1.1 200 OK\r\n", b"x-header: " + b"x" * 10_000 + b"\r\n", "connect"),
        (b"", b"HTTP/1.1 102 Processing\r\n\r\n", "timeout"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 99999999999\r\n\r\n", b" " * 65_536, "malformed"),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n", b"f" * 65_536, "connect"),
    ],
    ids=["silent", "not http", "endless head", "endless interim responses", "huge body", "endless chunk size"],
)
def test_the_real_transport_bounds_what_a_socket_sends(start, repeated, reason, monkeypatch):
    if reason == "timeout":
        monkeypatch.setattr(client, "SILENCE_S", 0.2)
    else:
        monkeypatch.setattr(client, "SILENCE_S", 10)

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(start)
            for _ in range(100_000 if repeated else 0):
                writer.write(repeated)
                await writer.drain()
                await asyncio.sleep(0)
            await reader.read()

    async def story():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            link = ExporterClient(Endpoint("eu", (url,), None, "s" * 16), connector(ImportSettings()))
            with pytest.raises(LinkError) as raised:
                await link.changes(url, "c", 0)
            await link.close()
        assert raised.value.reason == reason

    asyncio.run(story())

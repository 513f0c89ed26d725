"""Several requests on one connection to a real server: ``java-client-and-push.md`` 2, ``java-http.md`` 1.3."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import orjson
import pytest

from artemis.api.config.settings import HttpSettings
from jepsen_lite.waiting import until_async
from tests.support.http import camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import play, serving

REGISTER = "/artemis/api/registry/register.json"
SERVICES = "/artemis/api/discovery/services.json"
BODY_BYTES_MAX = 64 * 1024
LAST = b"GET /health HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n"


def post(body: bytes, *headers: str, path: str = REGISTER) -> bytes:
    lines = [f"POST {path} HTTP/1.1", "host: x", "content-type: application/json", *headers]
    if not any(line.startswith("transfer-encoding") for line in headers):
        lines.append(f"content-length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode() + body


def chunked(body: bytes, size: int) -> bytes:
    parts = [body[start : start + size] for start in range(0, len(body), size)]
    return b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts) + b"0\r\n\r\n"


def heads_and_rest(sent: Sequence[bytes], *, half_close: bool = False) -> list[bytes]:
    """What the server says to ``sent``, which is written as a whole before anything is read, split before each
    status line. ``half_close``: the client then closes its sending side."""
    received = b""

    async def story() -> None:
        nonlocal received
        async with serving(LoopbackCluster()["n1"], HttpSettings(body_bytes_max=BODY_BYTES_MAX)) as site:
            reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
            for part in sent:
                writer.write(part)
                await writer.drain()
            if half_close:
                writer.write_eof()
            received = await reader.read()
            writer.close()

    play(story)
    return [b"HTTP/1.1 " + part for part in received.split(b"HTTP/1.1 ")[1:]]


@pytest.mark.sample(1)
@pytest.mark.parametrize("beyond", [1, 64 * BODY_BYTES_MAX])
@pytest.mark.parametrize("in_chunks", [False, True])
def test_a_client_that_sends_too_much_is_told_and_its_connection_goes_on(beyond: int, in_chunks: bool) -> None:
    body = b" " * (BODY_BYTES_MAX + beyond)
    big = post(chunked(body, 50_000), "transfer-encoding: chunked") if in_chunks else post(body)
    refused, last = heads_and_rest([big, LAST])
    assert refused.startswith(b"HTTP/1.1 413 ")
    assert b"body: must have at most 65536 bytes" in refused
    assert last.startswith(b"HTTP/1.1 200 ")


def test_requests_that_come_at_once_are_answered_in_order() -> None:
    body = orjson.dumps({"instances": [camel_instance()]})
    wrong_type = post(b"hello").replace(b"application/json", b"text/plain")
    sent = [post(body), post(chunked(b"{}", 1), "transfer-encoding: chunked"), wrong_type, post(b"{}", path=SERVICES)]
    registered, empty, refused, listed, last = heads_and_rest([b"".join([*sent, LAST])])
    assert registered.endswith(
        b'{"failedInstances":null,"responseStatus":{"errorCode":"success","message":"","status":"success"}}'
    )
    assert b'"errorCode":"bad-request"' in empty
    assert refused.startswith(b"HTTP/1.1 415 ")
    assert b'"serviceId":"svc1"' in listed
    assert last.endswith(b"\r\n\r\nOK")


def test_the_answer_to_head_has_no_body() -> None:
    head = f"HEAD {SERVICES} HTTP/1.1\r\nhost: x\r\n\r\n".encode()
    answer, fault, last = heads_and_rest([head, head.replace(b"services", b"service"), LAST])
    for one, status, length in ((answer, 200, 100), (fault, 400, 163)):
        assert one.startswith(b"HTTP/1.1 %d " % status)
        assert b"\r\ncontent-length: %d\r\n" % length in one
        assert one.endswith(b"\r\n\r\n")
    assert last.endswith(b"\r\n\r\nOK")


BODY = orjson.dumps({"instances": [camel_instance()]})
H2C = ("connection: Upgrade, HTTP2-Settings", "upgrade: h2c", "http2-settings: AAEAAEAAAAIAAAAB")
OFFERS = {
    "h2c": H2C,
    "foreign": ("Connection: upgrade", "Upgrade: TLS/1.0"),
    "several": ("Connection: keep-alive, Upgrade", "Upgrade: h2c, IRC/6.9"),
    "two-headers": ("Connection: Upgrade", "Upgrade: h2c", "Upgrade: websocket"),
    "websocket": ("Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("in_chunks", [False, True])
@pytest.mark.parametrize("piece", [1, 40, 100_000])
@pytest.mark.parametrize("offer", OFFERS.values(), ids=OFFERS)
def test_an_offer_of_another_protocol_is_ignored(offer: tuple[str, ...], piece: int, in_chunks: bool) -> None:
    request = post(chunked(BODY, 50), *offer, "transfer-encoding: chunked") if in_chunks else post(BODY, *offer)
    services = "\r\n".join([f"GET {SERVICES} HTTP/1.1", "host: x", *offer, "", ""]).encode()
    sent = request + request + services + LAST
    answers = heads_and_rest([sent[start : start + piece] for start in range(0, len(sent), piece)])
    assert [answer[:13] for answer in answers] == [b"HTTP/1.1 200 "] * 4
    assert all(b'"status":"success"' in answer for answer in answers[:3])
    assert b'"serviceId":"svc1"' in answers[2]


@pytest.mark.slow
def test_an_offer_is_ignored_also_in_http_1_0_and_with_expect() -> None:
    old = post(BODY, *H2C).replace(b"HTTP/1.1", b"HTTP/1.0")
    (answer,) = heads_and_rest([old])
    assert answer.startswith(b"HTTP/1.1 200 ")
    go_on, answer, _last = heads_and_rest([post(BODY, *H2C, "expect: 100-continue"), LAST])
    assert go_on == b"HTTP/1.1 100 Continue\r\n\r\n"
    assert answer.startswith(b"HTTP/1.1 200 ")


@pytest.mark.sample(1)
@pytest.mark.parametrize("request_line", [b"CONNECT a:1 HTTP/1.1", b"CONNECT /x HTTP/1.1", b"PRI * HTTP/2.0"])
def test_a_request_for_a_tunnel_or_for_http_2_alone_is_refused(request_line: bytes) -> None:
    (answer,) = heads_and_rest([request_line + b"\r\nhost: x\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\nrest"])
    assert answer.startswith(b"HTTP/1.1 400 ")


def test_a_websocket_is_opened_when_it_is_one_offer_of_several() -> None:
    head = b"GET /ws HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: h2c, WebSocket\r\n"
    key = b"sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"

    async def story() -> None:
        async with serving(LoopbackCluster()["n1"]) as site:
            reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
            writer.write(head + key)
            assert (await reader.readline()).startswith(b"HTTP/1.1 101 ")
            writer.close()

    play(story)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("sent", "statuses"),
    [
        pytest.param(post(BODY), [200], id="one"),
        pytest.param(post(BODY, *H2C), [200], id="with-an-offer"),
        pytest.param(post(BODY) * 3, [200] * 3, id="several"),
        pytest.param(post(BODY) + b"GET /x HT", [200], id="a-head-follows-in-part"),
        pytest.param(b"GET /api/watch?since=now&wait=300000 HTTP/1.1\r\nhost: x\r\n\r\n", [200], id="long-poll"),
        pytest.param(post(BODY)[:-1], [], id="a-part"),
        pytest.param(b"", [], id="nothing"),
    ],
)
def test_a_client_that_closes_its_sending_side_gets_its_answers(sent: bytes, statuses: list[int]) -> None:
    answers = heads_and_rest([sent], half_close=True)
    assert [int(answer.split(b" ")[1]) for answer in answers] == statuses
    assert all(b"connection: close" in answer for answer in answers[-1:])


def test_incomplete_bodies_take_a_bounded_part_of_memory() -> None:
    """The limit covers all connections together, and a closed connection releases its share."""
    incomplete = post(b" " * 40_000)[:-1]

    async def story() -> None:
        async with serving(
            LoopbackCluster()["n1"], HttpSettings(held_bytes_max=60_000, client_percent_max=100)
        ) as site:
            _, waiting = await asyncio.open_connection("127.0.0.1", site.port)
            reader, refused = await asyncio.open_connection("127.0.0.1", site.port)
            try:
                waiting.write(incomplete)
                await until_async(lambda: site.metric("artemis_http_held_bytes") == 39_999)
                refused.write(incomplete)
                assert b" 503 " in await reader.readline()
                assert b"retry-after: 1\r\n" in await reader.readuntil(b"\r\n\r\n")
            finally:
                waiting.close()
                refused.close()
            await until_async(lambda: site.metric("artemis_http_held_bytes") == 0)

    play(story)

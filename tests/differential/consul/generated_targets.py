"""Servers with generated behavior, for Artemis and Consul to probe. A case is a Consul check and what it leads to."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import threading
from base64 import b64encode
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from random import Random

import hpack
from hyperframe.frame import DataFrame, HeadersFrame, PingFrame, RstStreamFrame, SettingsFrame, WindowUpdateFrame

from jepsen_lite.cluster import HOST
from tests.support.check_servers import NOT_SERVING, SERVING, goaway
from tests.support.check_tls import authorities


@dataclass
class Case:
    description: str
    check: dict
    lenient_status: str | None = None
    """The response is malformed, so Consul may fail it. Artemis must have this status."""


STATUSES = [200] * 10 + [201, 204, 206, 299, 300, 304, 400, 401, 404, 429, 429, 500, 503, 599, 999]
HEADERS = [
    "Content-Type: application/json",
    "X-Folded: a\r\n b\r\n\tc",
    "X-Empty:",
    "x-tight:value",
    "X-Latin: Z\xfcrich",
    "Set-Cookie: a=1\r\nSet-Cookie: b=2",
    "Connection: keep-alive",
    "Connection: close",
    "Location: /elsewhere",
    "Content-Encoding: identity",
    "X-Large: " + "x" * 30_000,
]
MALFORMED_HEADERS = ["no colon", "X Space : a", "Content-Length: two", "Content-Length: 1\r\nContent-Length: 77"]
BODIES = {
    "sized": ("Content-Length: 2", b"ok"),
    "sized twice": ("Content-Length: 2\r\nContent-Length: 2", b"ok"),
    "large": ("Content-Length: 200000", b"x" * 200_000),
    "cut short": ("Content-Length: 50", b"ok"),
    "chunked": ("Transfer-Encoding: chunked", b"2\r\nok\r\n0\r\n\r\n"),
    "chunked with trailer": ("Transfer-Encoding: chunked", b"2;a=b\r\nok\r\n0\r\nX-End: 1\r\n\r\n"),
    "chunked and sized": ("Content-Length: 9\r\nTransfer-Encoding: chunked", b"0\r\n\r\n"),
    "broken chunks": ("Transfer-Encoding: chunked", b"zz\r\n"),
    "until close": ("Server: test", b"ok"),
}
INTERIM = [b""] * 4 + [b"HTTP/1.1 100 Continue\r\n\r\n", b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"]
NOT_HTTP = [b"", b"SSH-2.0-OpenSSH\r\n", b"ok\n", b"HTTP/1.1 2000 OK\r\n\r\n", b"HTTP/1.1 OK\r\n\r\n"]
PATHS = {"/health": "/health", "": "/", "?a=1": "/?a=1", "/a%2Fb/?x=%20#y": "/a%2Fb/?x=%20", "/a/../b": "/a/../b"}
"""How a URL ends, and what the server must then receive."""
CREDENTIALS = {"ann:pw": b"ann:pw", "ann": b"ann:", "a%40b:p%2F%3Aw": b"a@b:p/:w", "ann:p@w": b"ann:p@w"}
REQUEST_HEADERS = [("Connection", "keep-alive"), ("Connection", "close"), ("User-Agent", "mine"), ("X-Key", "a b")]
CERTIFICATES = ["good"] * 5 + ["name-only", "rsa", "below-issuing", "expired", "future", "wrong-name", "sibling-ca"]
_PREFACE_BYTES, _FRAME_HEADER_BYTES = 24, 9


@contextlib.contextmanager
def generated_cases(seed: int, count: int) -> Iterator[list[Case]]:
    """Run one server for each case. The same seed gives the same cases, apart from their ports."""
    rng, loop, stop = Random(seed), asyncio.new_event_loop(), asyncio.Event()
    cases = [loop.run_until_complete((_grpc_case if number % 3 == 0 else _http_case)(rng)) for number in range(count)]

    async def serve():
        await stop.wait()
        # asyncio leaks a connection that it has accepted if its server closes, or its task is cancelled, before the
        # transport exists. So stop accepting first, and let those tasks start.
        for _, server in cases:
            loop.remove_reader(server.sockets[0].fileno())
        await asyncio.sleep(0.01)
        for _, server in cases:
            server.close()
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        # A closing transport may wait for its peer, for example for the end of TLS.
        for transport in list(loop._transports.values()):
            transport.abort()
        await asyncio.sleep(0.01)

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    try:
        yield [case for case, _ in cases]
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()


async def _listen(rng: Random, respond, alpn: str):
    """Start a server, with TLS or without. Returns it, its address, whether it has TLS, and options for the check."""
    context, options, description = None, {}, "plain"
    if rng.random() < 0.35:
        name = rng.choice(CERTIFICATES)
        version = rng.choice([ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
        client = rng.choice([ssl.CERT_NONE] * 6 + [ssl.CERT_OPTIONAL, ssl.CERT_REQUIRED])
        context = authorities().server_context(name, version=version, client=client)
        context.set_alpn_protocols([alpn])
        options, description = {"TLSSkipVerify": rng.random() < 0.2}, f"{name} {version.name} {client.name}"

    async def handle(reader, writer):
        try:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                await respond(reader, writer)
        finally:
            writer.close()

    server = await asyncio.start_server(handle, HOST, 0, ssl=context)
    address = f"{rng.choice([HOST, 'localhost'])}:{server.sockets[0].getsockname()[1]}"
    return server, address, description, options


async def _write(writer, data: bytes, cuts: list[float]) -> None:
    """Write in several packets."""
    ends = [int(share * min(len(data), 120)) for share in cuts]
    for start, end in zip([0, *ends], [*ends, len(data)], strict=True):
        writer.write(data[start:end])
        await writer.drain()
        await asyncio.sleep(0.002)


def _cuts(rng: Random) -> list[float]:
    return sorted(rng.random() for _ in range(rng.choice([0, 0, 1, 3])))


def _http_response(rng: Random) -> tuple[bytes, str | None]:
    """A response and, if it is malformed, the status that its code stands for."""
    if rng.random() < 0.05:
        return rng.choice(NOT_HTTP), None
    code, (framing, body) = rng.choice(STATUSES), rng.choice(list(BODIES.values()))
    lines, lenient_status = [framing, *rng.sample(HEADERS, rng.randrange(4))], None
    if rng.random() < 0.1:
        lines.append(rng.choice(MALFORMED_HEADERS))
        lenient_status = "passing" if code < 300 else "warning" if code == 429 else "critical"
    rng.shuffle(lines)
    status_line = f"HTTP/{rng.choice(['1.1', '1.1', '1.0'])} {code}{rng.choice([' OK', ' Not so good', ' ', ''])}"
    head = "\r\n".join([status_line, *lines, "", ""]).replace("\r\n", rng.choice(["\r\n", "\r\n", "\n"]))
    return rng.choice(INTERIM) + head.encode("latin-1") + body, lenient_status


async def _http_case(rng: Random):
    (response, lenient_status), cuts = _http_response(rng), _cuts(rng)
    method, path = rng.choice(["GET", "GET", "GET", "HEAD"]), rng.choice(list(PATHS))
    headers = dict(rng.sample(REQUEST_HEADERS, rng.randrange(2)))
    credentials = rng.choice([None] * 8 + list(CREDENTIALS))
    redirects, code = rng.choice([0] * 10 + [1, 1, 4, 9, 10]), rng.choice([301, 302, 303, 307, 308])
    required = [f"{name}: {value}" for name, value in headers.items()]
    if credentials is not None:
        required.append(f"Authorization: Basic {b64encode(CREDENTIALS[credentials]).decode()}")

    async def respond(reader, writer):
        """A request that lacks what the check asks for gets 400, so the verdicts show differences of requests too."""
        request_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        received_method, target, _ = request_line.split(" ")
        hop = int(target.removeprefix("/hop/")) if target.startswith("/hop/") else 0
        is_complete = all(any(line.startswith(each) for line in lines) for each in [*required, f"Host: {address}"])
        if received_method != method or not is_complete or (hop == 0 and target != PATHS[path]):
            writer.write(b"HTTP/1.1 400 Unexpected\r\nContent-Length: 0\r\n\r\n")
        elif hop < redirects:
            writer.write(f"HTTP/1.1 {code} Moved\r\nLocation: /hop/{hop + 1}\r\nConnection: close\r\n\r\n".encode())
        else:
            await _write(writer, response, cuts)

    server, address, tls, options = await _listen(rng, respond, "http/1.1")
    url = f"{'https' if options else 'http'}://{f'{credentials}@' if credentials else ''}{address}{path}"
    check = {"HTTP": url, "Method": method, "Header": {name: [value] for name, value in headers.items()}, **options}
    # Whether the response is ever read depends on TLS and on the redirects.
    is_reached = redirects < 10 and not options
    case = Case(f"{tls}, {redirects} redirects, {response[:300]!r}", check, lenient_status if is_reached else None)
    if lenient_status is not None and not is_reached:
        response = b"HTTP/1.1 200 OK\r\n\r\n"
    return case, server


def _grpc_response(rng: Random) -> list[bytes]:
    encode = hpack.Encoder().encode
    head = [(":status", "200"), ("content-type", rng.choice(["application/grpc", "application/grpc+proto"]))]
    head += rng.sample([("server", "test"), ("grpc-encoding", "identity"), ("x-large", "x" * 5_000)], rng.randrange(3))
    ending = rng.choice(["trailers"] * 10 + ["only trailers", "error", "reset", "not gRPC"])
    final = partial(HeadersFrame, 1, flags=["END_HEADERS", "END_STREAM"])
    if ending == "only trailers":
        frames = [final(encode([*head, ("grpc-status", rng.choice(["5", "12", "14"]))]))]
    elif ending == "not gRPC":
        frames = [final(encode([(":status", rng.choice(["404", "503"])), ("content-type", "text/html")]))]
    else:
        with_unknown_field = b"\0\0\0\0\5\x08\x01\x12\x01a"
        message = rng.choice([SERVING] * 5 + [with_unknown_field, NOT_SERVING, b"\0\0\0\0\0"])
        cut = rng.randrange(len(message))
        frames = [HeadersFrame(1, encode(head), flags=["END_HEADERS"])]
        for piece in filter(None, (message[:cut], message[cut:])):
            frames.append(DataFrame(1, piece, **rng.choice([{}, {}, {"flags": ["PADDED"], "pad_length": 7}])))
        trailers = [("grpc-status", "13" if ending == "error" else "0"), ("grpc-message", "")]
        frames.append(RstStreamFrame(1, 2) if ending == "reset" else final(encode(trailers)))
    encoded = [frame.serialize() for frame in frames]
    harmless = [
        goaway(1),
        goaway(2**31 - 1),
        PingFrame(0, b"12345678").serialize(),
        WindowUpdateFrame(0, 1_000).serialize(),
        SettingsFrame(0, {SettingsFrame.MAX_CONCURRENT_STREAMS: 1}).serialize(),
        b"\0\0\1\xee\0\0\0\0\0x",  # a frame of an unknown type
    ]
    extra = rng.sample(harmless[rng.randrange(2) :: 2], rng.randrange(3))  # at most one GOAWAY
    for frame in extra:
        encoded.insert(rng.randrange(len(encoded)), frame)
    return encoded


async def _grpc_case(rng: Random):
    response, cuts = b"".join(_grpc_response(rng)), _cuts(rng)

    async def respond(reader, writer):
        writer.write(SettingsFrame(0).serialize())
        await reader.readexactly(_PREFACE_BYTES)
        while True:
            header = await reader.readexactly(_FRAME_HEADER_BYTES)
            await reader.readexactly(int.from_bytes(header[:3], "big"))
            kind, flags = header[3:5]
            if kind == SettingsFrame.type and not flags:
                writer.write(SettingsFrame(0, flags=["ACK"]).serialize())
            elif kind == DataFrame.type and flags & 1:  # the end of the request
                await _write(writer, response, cuts)

    server, address, tls, options = await _listen(rng, respond, "h2")
    check = {"GRPC": address + rng.choice(["", "/shop.Orders"]), "GRPCUseTLS": bool(options), **options}
    return Case(f"{tls}, {response[:150].hex()}", check), server

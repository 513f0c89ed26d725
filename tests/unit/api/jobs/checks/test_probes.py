"""HTTP, TCP and gRPC probes against servers on loopback. Other addresses only ever reach a fake ``connect``."""

import asyncio
import errno
import socket
import ssl
import threading
import time

import pytest
import trustme
from hyperframe.frame import RstStreamFrame
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.connections import Connector, connect_tcp
from artemis.api.jobs.checks.grpc import serving_status
from artemis.api.jobs.checks.lag import LagMonitor
from artemis.api.jobs.checks.prober import Prober
from artemis.api.jobs.checks.resolver import Resolver
from artemis.api.jobs.checks.stream import Stream
from artemis.api.service.checks.results import PASS, ProbeResult, TlsCause
from tests.support.check_servers import (
    NOT_SERVING,
    OK,
    SETTINGS,
    goaway,
    grpc_frames,
    grpc_health_server,
    scripted_server,
)
from tests.support.probes import NoLag, redirect

pytestmark = pytest.mark.anyio


async def probe(
    type, port, *, host="127.0.0.1", networks=("127.0.0.0/8",), ca=None, connect=connect_tcp, lag=None, **fields
):
    """``host`` may be a list: the addresses of the name ``db.test``."""
    is_name = isinstance(host, list)
    fields = {"timeout_ms": 20_000, **fields}
    target = CheckTarget(type=type, host="db.test" if is_name else host, is_name=is_name, port=port, **fields)
    connector = Connector(CheckNetworks(networks), ca and ca.cert_pem.bytes().decode(), connect)
    prober = Prober(connector, Resolver(lambda _: host), lag or NoLag())
    try:
        return await prober.probe(target)
    finally:
        for stream in list(prober.closer._timers):
            prober.closer._abort(stream)


def failed(reason, code=0):
    return ProbeResult("fail", reason, code)


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture(scope="module")
def ca():
    return trustme.CA()


@pytest.fixture(scope="module")
def server_tls(ca):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("db.test").configure_cert(context)
    return context


HTTP_RESPONSES = {
    "200": (OK, PASS),
    "204": (b"HTTP/1.1 204 No Content\r\n\r\n", PASS),
    "http-1.0": (b"HTTP/1.0 200 OK\r\n\r\nfine", PASS),
    "bare-lf": (b"HTTP/1.1 200 OK\nContent-Type: text/plain\n\nfine", PASS),
    "body-missing": (b"HTTP/1.1 200 OK\r\nContent-Length: 999999\r\n\r\n", PASS),
    "body-broken": (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", PASS),
    "body-large": (b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 1_000_000, PASS),
    "early-hints": (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK, PASS),
    "second-response": (b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n" + OK, failed("status", 503)),
    "429": (b"HTTP/1.1 429 Busy\r\n\r\n", ProbeResult("warn", "status", 429)),
    "404": (b"HTTP/1.1 404 Not Found\r\n\r\n", failed("status", 404)),
    "304": (b"HTTP/1.1 304 Not Modified\r\nLocation: /\r\n\r\n", failed("status", 304)),
    "302-nowhere": (b"HTTP/1.1 302 Found\r\n\r\n", failed("status", 302)),
    "101": (b"HTTP/1.1 101 Go\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n", failed("status", 101)),
    "closed": (b"", failed("reset")),
    "not-http": (b"SSH-2.0-OpenSSH\r\n", failed("protocol")),
    "head-cut": (b"HTTP/1.1 200 OK\r\nA: b", failed("protocol")),
    "head-long": (b"HTTP/1.1 200 OK\r\nA: " + b"b" * 65_536 + b"\r\n\r\n", failed("protocol")),
    "head-large": (b"HTTP/1.1 200 OK\r\nA: " + b"b" * 60_000 + b"\r\n\r\n", PASS),
    "folded": (b"HTTP/1.1 200 OK\r\nA: b\r\n c\r\n\r\n", PASS),
    "length-twice": (b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok", PASS),
    "length-invalid": (b"HTTP/1.1 200 OK\r\nContent-Length: two\r\n\r\nok", PASS),
    "length-and-chunks": (b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", PASS),
    "odd-headers": (b"HTTP/1.1 200 OK\r\nA b : \0\xff\r\nno colon\r\n\r\n", PASS),
    "no-phrase": (b"HTTP/1.1 200\r\n\r\n", PASS),
    "folded-503": (b"HTTP/1.1 503 No\r\nA: b\r\n c\r\n\r\n", failed("status", 503)),
    "four-digits": (b"HTTP/1.1 2000 OK\r\n\r\n", failed("protocol")),
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("case", HTTP_RESPONSES)
async def test_http_responses(case):
    response, expected = HTTP_RESPONSES[case]
    async with scripted_server(response) as server:
        assert await probe("http", server.port) == expected


async def test_http_request(monkeypatch, closed_port):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{closed_port}")
    async with scripted_server(OK) as server:
        await probe("http", server.port, host=["127.0.0.1"], path="/up?a=1")
        await probe("http", server.port, method="HEAD", headers=(("host", "web"), ("X-A", "1"), ("X-A", "ü")))
    rest = "User-Agent: artemis-check\r\nAccept: */*\r\nConnection: close\r\n"
    assert [request.decode() for request in server.requests] == [
        f"GET /up?a=1 HTTP/1.1\r\nHost: db.test:{server.port}\r\n{rest}\r\n",
        f"HEAD / HTTP/1.1\r\n{rest}host: web\r\nX-A: 1\r\nX-A: ü\r\n\r\n",
    ]


async def test_redirects_within_the_origin_are_followed():
    async with scripted_server(redirect("b?x=1", 301), redirect("/c d", 307), redirect("../é", 308), OK) as server:
        assert await probe("http", server.port, path="/a/") == PASS
    assert [request.split()[1] for request in server.requests] == [b"/a/", b"/a/b?x=1", b"/c%20d", b"/%C3%A9"]
    async with scripted_server(redirect("/again")) as server:
        assert await probe("http", server.port) == failed("redirect", 302)
    assert len(server.requests) == 10


async def test_a_redirect_fails_a_probe_that_follows_none():
    async with scripted_server(redirect("/b"), OK) as server:
        assert await probe("http", server.port, follow_redirects=False) == failed("redirect", 302)
    assert len(server.requests) == 1


@pytest.mark.parametrize(
    ("location", "is_followed"),
    [
        ("http://DB.test/b", True),
        ("//db.test:80/b", True),
        ("https://db.test:80/", False),
        ("http://db.test:81/", False),
        ("http://other.test/", False),
        ("//other.test/", False),
        ("http://db.test@other.test/", False),
        ("http://[broken/", False),
        ("file:///etc/hostname", False),
    ],
)
async def test_redirects_to_another_origin_fail(location, is_followed):
    asked = []
    async with scripted_server(redirect(location), OK) as server:

        def connect(address, port):
            asked.append((address, port))
            return connect_tcp("127.0.0.1", server.port)

        result = await probe("http", 80, host=["127.0.0.1"], connect=connect)
    assert result == (PASS if is_followed else failed("redirect", 302))
    assert asked == [("127.0.0.1", 80)] * (1 + is_followed)


@pytest.mark.parametrize("type", ["http", "tcp", "grpc"])
async def test_a_closed_port_is_refused(type, closed_port):
    assert await probe(type, closed_port) == failed("refused")


@pytest.mark.sample(1)
@pytest.mark.parametrize("fields", [{"type": "http"}, {"type": "grpc"}, {"type": "tcp", "tls": True}], ids=str)
async def test_a_silent_server_times_out_and_the_connection_is_closed(fields):
    async with scripted_server(None) as server:
        assert await probe(port=server.port, timeout_ms=100, **fields) == failed("timeout")
        async with asyncio.timeout(20):
            while server.open:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


async def test_a_socket_that_connects_to_itself_does_not_pass():
    with socket.socket() as own:
        own.bind(("127.0.0.1", 0))
        own.connect(own.getsockname())

        async def connect(address, port):
            return (await asyncio.get_running_loop().create_connection(Stream, sock=own.dup()))[1]

        assert await probe("tcp", own.getsockname()[1], connect=connect) == failed("refused")


async def test_tcp_passes_when_connected():
    async with scripted_server(None) as server:
        assert await probe("tcp", server.port) == PASS


@pytest.mark.parametrize("type", ["http", "tcp"])
async def test_certificates_are_verified(type, ca, server_tls):
    async with scripted_server(OK, tls=server_tls) as server:
        assert await probe(type, server.port, tls=True, ca=ca, host=["127.0.0.1"]) == PASS
        assert await probe(type, server.port, tls=True, ca=ca, tls_server_name="db.test.") == PASS
        assert await probe(type, server.port, tls=True, ca=ca) == failed("tls", TlsCause.WRONG_NAME)
        assert await probe(type, server.port, tls=True, tls_server_name="db.test") == failed("tls", TlsCause.UNKNOWN_CA)
        assert await probe(type, server.port, tls=True, tls_skip_verify=True) == PASS


@pytest.mark.sample(3)
@pytest.mark.parametrize("greeting", [b"", b"220 ready\r\n"])
@pytest.mark.parametrize("tls", [True, False])
@pytest.mark.parametrize("type", ["http", "grpc"])
async def test_a_server_that_closes_at_once_always_gives_a_result(type, tls, greeting):
    def greet(reader, writer):
        writer.write(greeting)
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        results = await asyncio.gather(*(probe(type, port, tls=tls, tls_skip_verify=True) for _ in range(20)))
    assert {result.reason for result in results} <= {"reset", "protocol", "tls"}


async def test_grpc_statuses():
    with grpc_health_server() as (port, set_status):
        assert await probe("grpc", port) == PASS
        assert await probe("grpc", port, service="absent") == failed("status", 5)
        for service in ("", "orders", "ü" * 200):
            for status in ("NOT_SERVING", "UNKNOWN", "SERVING"):
                set_status(service, status)
                expected = PASS if status == "SERVING" else failed("not-serving")
                assert await probe("grpc", port, service=service) == expected
    with grpc_health_server(with_health=False) as (port, _):
        assert await probe("grpc", port) == failed("status", 12)


async def test_grpc_with_tls(ca):
    with grpc_health_server(ca.issue_cert("db.test")) as (port, _):
        assert await probe("grpc", port, tls=True, ca=ca, tls_server_name="db.test") == PASS
        assert await probe("grpc", port, tls=True, ca=ca) == failed("tls", TlsCause.WRONG_NAME)
        assert (await probe("grpc", port)).reason in ("reset", "protocol")


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("last_stream_id", [1, 2**31 - 1])
async def test_a_call_goes_on_after_a_graceful_goaway(position, last_stream_id):
    for frames, expected in ((grpc_frames(), PASS), (grpc_frames(NOT_SERVING), failed("not-serving"))):
        frames.insert(position, goaway(last_stream_id))
        async with scripted_server(SETTINGS + b"".join(frames)) as server:
            assert await probe("grpc", server.port) == expected


@pytest.mark.parametrize("refusal", [goaway(0), RstStreamFrame(1, 7).serialize()], ids=["goaway", "refused-stream"])
async def test_a_call_that_was_not_processed_is_repeated_once(refusal):
    async with scripted_server(SETTINGS + refusal, SETTINGS + b"".join(grpc_frames())) as server:
        assert await probe("grpc", server.port) == PASS
    async with scripted_server(SETTINGS + refusal) as server:
        assert await probe("grpc", server.port) == failed("reset")
    assert len(server.requests) == 2


async def test_grpc_against_an_http_1_server():
    async with scripted_server(b"HTTP/1.1 400 Bad Request\r\n\r\n") as server:
        assert await probe("grpc", server.port) == failed("protocol")


def message(hexadecimal):
    content = bytes.fromhex(hexadecimal)
    return b"\0" + len(content).to_bytes(4, "big") + content


def test_unknown_protobuf_fields_are_skipped():
    assert serving_status(message("1002 1a020802 25 00000000 0801 29 0000000000000000")) == 1
    for body in (b"", b"\1" + message("0801")[1:], message("0801") * 2, message("08"), message("0801 1a05")):
        with pytest.raises(ValueError, match=r"message|truncated"):
            serving_status(body)


@given(st.binary(max_size=20))
def test_any_message_is_decoded_as_protobuf_does_or_rejected(content):
    from google.protobuf.message import DecodeError
    from grpc_health.v1.health_pb2 import HealthCheckResponse

    try:
        ours, theirs = serving_status(message(content.hex())), HealthCheckResponse.FromString(content).status
    except (ValueError, DecodeError):
        return
    assert ours % 2**32 == theirs % 2**32


def fake_connect(errors):
    """Never connects. Records the addresses, and raises the error of each."""

    async def connect(address, port):
        connect.asked.append(address)
        raise OSError(errors[address], "scripted")

    connect.asked = []
    return connect


@pytest.mark.parametrize("type", ["http", "tcp", "grpc"])
async def test_only_allowed_addresses_of_a_name_are_tried(type):
    forbidden = ["169.254.169.254", "127.0.0.1", "::ffff:169.254.169.254", "fd12::1"]
    connect = fake_connect({"10.0.0.1": errno.EHOSTUNREACH, "10.0.0.2": errno.ECONNREFUSED})
    options = {"networks": ["0.0.0.0/0"], "connect": connect}
    for host in (forbidden, *forbidden):
        assert await probe(type, 80, host=host, **options) == failed("not-allowed")
    assert connect.asked == []
    assert await probe(type, 80, host=[*forbidden, "10.0.0.1", "10.0.0.2"], **options) == failed("refused")
    assert connect.asked == ["10.0.0.1", "10.0.0.2"]


async def test_an_address_that_drops_packets_leaves_time_for_the_next():
    async with scripted_server(OK) as server:

        def connect(address, port):
            return asyncio.Event().wait() if address == "127.0.0.2" else connect_tcp(address, port)

        addresses = ["127.0.0.2", *["127.0.0.1"] * 99]
        assert await probe("http", server.port, host=addresses, connect=connect) == PASS


@pytest.mark.parametrize("name", ["EMFILE", "ENFILE", "ENOBUFS", "ENOMEM", "EADDRNOTAVAIL"])
async def test_exhausted_resources_give_no_result(name):
    connect = fake_connect({"127.0.0.1": getattr(errno, name), "127.0.0.2": errno.ECONNREFUSED})
    assert await probe("tcp", 80, connect=connect) is None
    assert await probe("tcp", 80, host=["127.0.0.2", "127.0.0.1"], connect=connect) is None


@pytest.mark.slow
async def test_the_timeout_does_not_run_while_the_process_is_stalled():
    def stall(address, port):
        time.sleep(0.7)
        return connect_tcp(address, port)

    lag = LagMonitor()
    async with scripted_server(OK, None, b"") as server:
        options = {"connect": stall, "lag": lag, "timeout_ms": 500}
        assert await probe("http", server.port, **options) == PASS
        assert await probe("http", server.port, **options) == failed("timeout")
        assert await probe("http", server.port, **options) is None  # the server may have given up on a slow client
    lag.close()


async def test_a_hung_server_is_noticed_by_a_process_that_is_always_late():
    async def hog():
        while True:
            time.sleep(0.15)  # noqa: ASYNC251
            await asyncio.sleep(0)

    lag = LagMonitor()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        busy = asyncio.create_task(hog())
        assert await probe("http", listener.getsockname()[1], lag=lag, timeout_ms=100) == failed("timeout")
        busy.cancel()
    lag.close()


async def test_lookups_are_shared_and_waiting_for_a_thread_is_not_part_of_the_timeout():
    released, names = threading.Event(), []

    def lookup(name):
        names.append(name)
        released.wait(60)
        raise socket.gaierror(socket.EAI_NONAME, "scripted")

    prober = Prober(Connector(CheckNetworks([])), Resolver(lookup, threads=1), NoLag())

    def start(name, timeout_ms):
        target = CheckTarget(type="tcp", host=name, is_name=True, port=80, timeout_ms=timeout_ms)
        return asyncio.create_task(prober.probe(target))

    slow, waiting = [start("slow.test", 200), start("slow.test", 200)], start("other.test", 100)
    assert await asyncio.gather(*slow) == [failed("timeout")] * 2
    assert not waiting.done()
    patient = start("slow.test", 20_000)
    await asyncio.sleep(0)
    released.set()
    assert await patient == failed("no-such-host")
    await waiting
    assert names.count("slow.test") == 1

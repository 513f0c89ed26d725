"""Probes against TLS servers, and what a probe leaves behind at the server."""

import asyncio
import logging
import socket
import ssl

import pytest
import uvicorn
from OpenSSL import SSL
from OpenSSL._util import lib

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.common.checks.targets import resolve_target
from artemis.api.jobs.checks.connections import Connector
from artemis.api.jobs.checks.tls import TlsConnection, TlsContext
from artemis.api.service.checks.results import PASS
from artemis.api.service.checks.text import reason_text
from artemis.checks.definitions import CheckDefinition
from artemis.model import Instance
from jepsen_lite.waiting import until_async
from tests.support.check_servers import OK, grpc_health_server, scripted_server
from tests.support.check_tls import authorities, python_server
from tests.support.probes import VERSIONS, redirect

pytestmark = pytest.mark.anyio

INSTANCE = Instance(service_id="s", instance_id="i", ip="127.0.0.1", port=1)


async def check(prober, type="http", **fields):
    """Probe a definition, and return ``pass`` or the text that operators see."""
    result = await prober.probe(resolve_target(CheckDefinition(type=type, timeout_ms=20_000, **fields), INSTANCE))
    return "pass" if result == PASS else reason_text(result.reason, result.code).removeprefix("TLS handshake failed: ")


@pytest.mark.sample(5)
@VERSIONS
@pytest.mark.parametrize(
    ("certificate", "expected"),
    [
        ("name-only", "pass"),
        ("rsa", "pass"),
        ("below-issuing", "pass"),
        ("common-name", "pass"),
        ("expired", "the certificate has expired"),
        ("future", "the certificate is not valid yet"),
        ("wrong-name", "the certificate is for another host name"),
        ("unknown-ca", "the certificate is from an unknown CA"),
        ("sibling-ca", "the certificate is from an unknown CA"),
        ("self-signed", "the certificate is self-signed and not trusted"),
    ],
)
async def test_the_issuing_ca_is_enough_and_a_bad_certificate_is_named(prober, certificate, expected, version):
    async with scripted_server(OK, tls=authorities().server_context(certificate, version=version)) as server:
        address = f"localhost:{server.port}"
        assert await check(prober, url=f"https://{address}/") == expected
        assert await check(prober, "tcp", address=address, tls=True) == expected
        assert await check(prober, url=f"https://{address}/", tls_skip_verify=True) == "pass"


async def test_the_cas_of_the_system_are_the_default(prober, monkeypatch, tmp_path):
    authorities().root.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    prober.connector = Connector(CheckNetworks(["127.0.0.0/8"]))
    async with scripted_server(OK, tls=authorities().server_context()) as server:
        assert await check(prober, url=f"https://127.0.0.1:{server.port}/") == "pass"


@VERSIONS
async def test_a_required_client_certificate_is_named(prober, version):
    required = authorities().server_context(version=version, client=ssl.CERT_REQUIRED)
    expected = "the server requires a client certificate"
    with python_server(required) as server:
        assert await check(prober, url=f"https://localhost:{server.server_port}/") == expected
    async with scripted_server(OK, tls=required) as server:  # asyncio sends no alert
        assert await check(prober, url=f"https://localhost:{server.port}/") == expected
    async with scripted_server(
        OK, tls=authorities().server_context(version=version, client=ssl.CERT_OPTIONAL)
    ) as server:
        assert await check(prober, url=f"https://localhost:{server.port}/") == "pass"


async def test_a_server_without_tls_is_named(prober):
    def respond(reader, writer):
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"https://localhost:{server.sockets[0].getsockname()[1]}/"
        assert await check(prober, url=url) == "the server does not use TLS"


@pytest.mark.parametrize("group", ["P-256", "P-384", "P-521", "X448", "ffdhe2048"])
async def test_a_server_may_insist_on_one_group(group):
    context = SSL.Context(SSL.TLS_SERVER_METHOD)  # the ssl module cannot choose all of these
    authorities().certificates["good"].configure_cert(context)
    assert lib.SSL_CTX_set1_curves_list(context._context, group.encode()) == 1
    server = SSL.Connection(context)
    server.set_accept_state()
    session = TlsConnection(TlsContext(verify=False, ca_pem=None, http2=False), "localhost")
    for _ in range(2):  # the server first asks for a share of its group
        server.bio_write(session.take_output())
        with pytest.raises(SSL.WantReadError):
            server.do_handshake()
        session.receive(server.bio_read(65_536))
    assert session.is_established


@VERSIONS
async def test_a_requested_probe_sees_a_replaced_certificate_and_a_closed_listener(prober, version):
    """The server would resume sessions across the change, and would keep serving an open connection."""
    context = authorities().server_context(version=version)
    with python_server(context) as server:
        url = f"https://localhost:{server.server_port}/"
        assert [await check(prober, url=url) for _ in range(3)] == ["pass"] * 3
        authorities().certificates["expired"].configure_cert(context)
        assert await check(prober, url=url) == "the certificate has expired"
        authorities().certificates["good"].configure_cert(context)
        assert await check(prober, url=url) == "pass"
        await until_async(lambda: len(server.finished) == 5)
    assert await check(prober, url=url) == "connection refused"


async def test_for_localhost_only_the_address_of_the_connection_changes(prober):
    context, names = authorities().server_context("name-only"), []
    context.sni_callback = lambda _, name, __: names.append(name)
    async with scripted_server(OK, tls=context) as server:
        assert await check(prober, url=f"https://localhost:{server.port}/") == "pass"
    assert names == ["localhost"]
    assert f"\r\nHost: localhost:{server.port}\r\n".encode() in server.requests[0]
    with grpc_health_server(authorities().certificates["name-only"]) as (port, _):
        assert await check(prober, "grpc", address=f"localhost:{port}", tls=True) == "pass"


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "shop.test"])
async def test_a_redirect_may_name_the_server_as_the_request_did(prober, host):
    async with scripted_server() as server:
        server.responses += [redirect(f"http://{host}:{server.port}/health/"), OK]
        url = f"http://localhost:{server.port}/health"
        assert await check(prober, url=url, headers=(("Host", "shop.test:80"),)) == "pass"


@pytest.mark.sample(1)
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_probes_leave_no_error_in_a_python_server(prober, scheme):
    with python_server(authorities().server_context() if scheme == "https" else None) as server:
        address, probes = f"localhost:{server.server_port}", 0
        for headers in ((), (("Connection", "keep-alive"),)):
            for path in ("sized", "chunked", "until-close", "503"):
                expected = "status 503" if path == "503" else "pass"
                assert await check(prober, url=f"{scheme}://{address}/{path}", headers=headers) == expected
                assert await check(prober, "tcp", address=address, tls=scheme == "https") == "pass"
                probes += 2
                await until_async(lambda: len(server.finished) == probes and not len(prober.closer))  # noqa: B023
    assert server.errors == []


async def test_probes_leave_no_error_in_uvicorn(prober, caplog):
    ends = []

    async def application(scope, receive, send):
        await receive()
        disconnect = asyncio.ensure_future(receive())
        await send({"type": "http.response.start", "status": 200})
        await asyncio.sleep(0.02)
        ends.append("disconnected" if disconnect.done() else "served")
        await send({"type": "http.response.body", "body": b"x" * 100_000})
        await disconnect

    config = uvicorn.Config(application, lifespan="off", log_config=None, ws="none", interface="asgi3")
    config.load()
    config.ssl = authorities().server_context()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    with socket.create_server(("127.0.0.1", 0)) as listener, caplog.at_level(logging.WARNING):
        address = f"localhost:{listener.getsockname()[1]}"
        await server.startup([listener])
        assert await check(prober, url=f"https://{address}/") == "pass"
        assert await check(prober, "tcp", address=address, tls=True) == "pass"
        await until_async(lambda: ends and not server.server_state.connections and not server.server_state.tasks)
        server.servers[0].close()
    assert (ends, caplog.records) == (["served"], [])


async def test_a_server_that_greets_is_not_reset(prober):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert await check(prober, "tcp", address=f"localhost:{listener.getsockname()[1]}") == "pass"
        with listener.accept()[0] as connection:
            for _ in range(3):
                connection.sendall(b"220 ready\r\n")
                await asyncio.sleep(0.01)
            assert connection.recv(1) == b""
    await until_async(lambda: not len(prober.closer))


async def test_connections_that_do_not_close_are_bounded(prober):
    with socket.create_server(("127.0.0.1", 0), backlog=16) as listener:
        definition = CheckDefinition(type="tcp", address=f"localhost:{listener.getsockname()[1]}", timeout_ms=500)
        for _ in range(10):
            await prober.probe(resolve_target(definition, INSTANCE))
        assert 0 < len(prober.closer) <= 4
        await until_async(lambda: not len(prober.closer))


async def test_an_endless_body_is_cut_off(prober):
    sent = []

    async def respond(reader, writer):
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        size = 0
        try:
            while size < 2**27:
                writer.write(b"x" * 2**16)
                await writer.drain()
                await asyncio.sleep(0)
                size += 2**16
        except (OSError, RuntimeError):
            pass
        sent.append(size)
        writer.transport.abort()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        assert await check(prober, url=f"http://localhost:{server.sockets[0].getsockname()[1]}/") == "pass"
        await until_async(lambda: sent)
    assert sent[0] < 2**25

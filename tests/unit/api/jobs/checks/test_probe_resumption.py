"""When probes resume TLS sessions, and that this hides no failure for longer than the manual says."""

import asyncio
import datetime
import ssl
import time
from types import SimpleNamespace

import pytest
import trustme
from msgspec.structs import replace

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks import resumption
from artemis.api.jobs.checks.closer import Closer
from artemis.api.jobs.checks.messages import Assign, Configure, ProbeOnce, Release
from artemis.api.jobs.checks.resolver import Resolver
from artemis.api.jobs.checks.resumption import FULL_HANDSHAKE_S, SessionCache
from artemis.api.jobs.checks.schedule import ProbeSchedule
from artemis.api.jobs.checks.worker import Worker
from artemis.api.service.checks.results import PASS, ProbeResult, TlsCause
from jepsen_lite.cluster import free_ports
from tests.support.check_servers import OK, grpc_health_server
from tests.support.check_tls import authorities
from tests.support.probes import VERSIONS

pytestmark = pytest.mark.anyio

EXPIRED = ProbeResult("fail", "tls", TlsCause.EXPIRED)


@pytest.fixture
def version():
    return ssl.TLSVersion.TLSv1_3


@pytest.fixture
async def server(version):
    """Listens on two addresses, and records for each request whether its session was ``resumed``."""
    seen = SimpleNamespace(context=authorities().server_context(version=version), resumed=[], response=OK)

    async def respond(reader, writer):
        if await reader.read(65_536):
            seen.resumed.append(writer.get_extra_info("ssl_object").session_reused)
            writer.write(seen.response)
        writer.close()

    (port,) = free_ports(1)  # an ephemeral port may be in use by an outgoing connection from the second address
    async with await asyncio.start_server(respond, "127.0.0.1", port, ssl=seen.context) as first:
        async with await asyncio.start_server(respond, "127.0.0.2", port, ssl=seen.context):
            seen.target = CheckTarget(
                type="http", host="127.0.0.1", is_name=False, port=port, tls=True, timeout_ms=20_000
            )
            seen.target = replace(seen.target, tls_server_name="localhost")
            seen.close = first.close
            yield seen


@pytest.fixture
def clock(prober):
    now = SimpleNamespace(monotonic=0.0, wall=time.time())
    prober.connector.sessions = SessionCache(8, lambda: now.monotonic, lambda: now.wall)
    return now


@pytest.fixture
def probe(prober, clock):
    return prober.probe


@VERSIONS
async def test_a_replaced_certificate_is_noticed_in_time_although_tickets_are_renewed(probe, clock, server):
    assert await probe(server.target, 0) == PASS
    authorities().certificates["expired"].configure_cert(server.context)
    for clock.monotonic in range(10, FULL_HANDSHAKE_S, 10):
        assert await probe(server.target, 0) == PASS
    assert server.resumed == [False] + [True] * 5
    clock.monotonic = FULL_HANDSHAKE_S
    assert [await probe(server.target, 0) for _ in range(2)] == [EXPIRED] * 2


@pytest.mark.slow
async def test_full_handshakes_are_spread_over_time(probe, clock, server):
    for clock.monotonic in (0, FULL_HANDSHAKE_S / 2):
        assert [await probe(server.target, check_id) for check_id in range(8)] == [PASS] * 8
    assert 3 <= sum(server.resumed[8:]) <= 5


@pytest.mark.parametrize("expiring", ["leaf", "intermediate"])
async def test_no_session_outlives_a_certificate_of_its_chain(probe, clock, server, monkeypatch, expiring):
    end = datetime.datetime.fromtimestamp(int(clock.wall) + 3_600, datetime.UTC)
    if expiring == "leaf":
        certificate = authorities().issuing.issue_cert("localhost", not_after=end)
    else:
        with monkeypatch.context() as patch:
            patch.setattr(trustme, "DEFAULT_EXPIRY", end)
            intermediate = authorities().issuing.create_child_ca()
        certificate = intermediate.issue_cert("localhost")
    certificate.configure_cert(server.context)
    for clock.wall in (end.timestamp() - 2, end.timestamp() - 1, end.timestamp()):
        await probe(server.target, 0)
    assert server.resumed == [False, True, False]


async def test_a_failure_ends_the_session_and_a_closed_listener_is_seen(probe, server):
    outcomes = []
    for server.response in (OK, b"HTTP/1.1 503 Down\r\n\r\n", OK, OK):
        outcomes.append((await probe(server.target, 0)).outcome)
    assert (outcomes, server.resumed) == (["pass", "fail", "pass", "pass"], [False, True, False, True])
    server.close()
    assert await probe(server.target, 0) == ProbeResult("fail", "refused")


async def test_a_session_is_not_offered_to_another_address(prober, probe, server):
    addresses = iter(["127.0.0.1", "127.0.0.1", "127.0.0.2"])
    prober._resolver = Resolver(lambda _: [next(addresses)])
    target = replace(server.target, host="localhost", is_name=True)
    assert [await probe(target, 0) for _ in range(3)] == [PASS] * 3
    assert server.resumed == [False, True, False]


async def test_a_tcp_check_always_verifies_the_certificate(probe, server):
    target = replace(server.target, type="tcp")
    assert await probe(target, 0) == PASS
    authorities().certificates["expired"].configure_cert(server.context)
    assert await probe(target, 0) == EXPIRED


async def test_grpc_resumes(prober, probe):
    with grpc_health_server(authorities().certificates["good"]) as (port, _):
        target = CheckTarget(type="grpc", host="127.0.0.1", is_name=False, port=port, tls=True, timeout_ms=20_000)
        assert await probe(target, 0) == PASS
        taken = prober.connector.sessions.take(0)
        assert await prober._exchange(target, [target.host], 0, taken) == PASS
    assert taken.connection.is_resumed


async def test_a_server_that_aborts_resumed_handshakes_passes_and_is_not_asked_again(probe, server):
    offers = []

    async def forward(reader, writer):
        while data := await reader.read(65_536):
            writer.write(data)
        writer.close()

    async def proxy(reader, writer):
        hello = await reader.read(65_536)
        offers.append(len(hello))
        if len(hello) > offers[0]:  # it has a ticket
            writer.close()
            return
        back_reader, back_writer = await asyncio.open_connection("127.0.0.1", server.target.port)
        back_writer.write(hello)
        await asyncio.gather(forward(reader, back_writer), forward(back_reader, writer), return_exceptions=True)

    async with await asyncio.start_server(proxy, "127.0.0.1", 0) as front:
        target = replace(server.target, port=front.sockets[0].getsockname()[1])
        assert [await probe(target, 0) for _ in range(4)] == [PASS] * 4
    assert [size > offers[0] for size in offers] == [False, True, False, False, False]


@pytest.mark.slow
async def test_the_cache_is_bounded(prober, probe, server, monkeypatch):
    for check_id in (*range(10), *range(10)):
        await probe(server.target, check_id)
    assert server.resumed[10:] == [True] * 8 + [False] * 2
    monkeypatch.setattr(resumption, "HANDSHAKE_BYTES_MAX", 100)
    await probe(server.target, 0)
    assert len(prober.connector.sessions) == 7


@pytest.mark.parametrize(
    "change", ["nothing", "settings", "reassigned", "released", "unhealthy", "confirming", "slow", "requested"]
)
async def test_only_routine_probes_of_an_unchanged_check_resume(server, change):
    settings = Configure(("127.0.0.0/8",), authorities().issuing.cert_pem.bytes().decode())
    worker, assignment = Worker(ProbeSchedule(), Closer()), Assign(0, 0, server.target, 10_000, True, False)
    worker._on_probed = lambda *_: None
    worker._execute(settings)
    worker._prober.connector.sessions = SessionCache(monotonic=lambda: 0.0)
    worker._start(assignment)
    await worker._probes[0]
    instructions = {"settings": settings, "reassigned": assignment, "released": Release(0)}
    fields = {"unhealthy": {"is_healthy": False}, "confirming": {"immediately": True}, "slow": {"interval_ms": 60_000}}
    if change in instructions:
        worker._execute(instructions[change])
    if change == "requested":
        worker._execute(ProbeOnce(0, server.target))
    else:
        worker._start(replace(assignment, **fields.get(change, {})))
    assert set(await asyncio.gather(worker._probes[0], *worker._requested)) == {PASS}
    assert server.resumed == [False, change == "nothing"]
    for stream in list(worker._prober.closer._timers):
        worker._prober.closer._abort(stream)

"""Admission of new connections, on real sockets with a clock that the test moves."""

import asyncio
import os
import socket
import sys
from contextlib import ExitStack

import pytest
import uvloop

from artemis.api.config.settings import HttpSettings
from artemis.api.load.queue import ITERATION_S, LATE_S, OVERDUE_S
from artemis.api.node.app import create_app
from artemis.api.server import acceptor
from artemis.api.server.acceptor import WAITING_MIN, Acceptor
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.request_age import RequestAgeTracker
from jepsen_lite.waiting import until_async
from tests.support.loopback import LoopbackCluster

REGISTER = "POST /api/registry/register"
HEARTBEATS = (
    "POST /api/registry/heartbeat",
    "POST /artemis/api/registry/heartbeat.json",
    "GET /artemis/websocket/registry/heartbeat",
    "PUT /eureka/apps/ORDERS/o-1?status=UP",
    "PUT /v1/agent/check/pass/service:o-1",
    "POST /api/checks/report",
)


class Server:
    """Responds to each admitted connection with ``admitted``. Each admission takes ``step_s``."""

    def __init__(self, step_s, connections_max=1_000, tls=False):
        self.now, self.step_s, self.admitted = 0.0, step_s, []
        app = create_app(LoopbackCluster()["n1"], HttpSettings(), now_ms=lambda: 0)
        self.tracker = RequestAgeTracker(lambda: self.now)
        self.config = uvicorn_config(
            app,
            clock=lambda: self.now,
            worked=lambda: self.now,
            connections_max=connections_max,
            keep_alive_s=1,
            shutdown_timeout_s=1,
            age_tracker=self.tracker,
        )
        self.tls = tls
        self.backlogged = False

    def connect(self, _made_after):
        server = self

        class Protocol(asyncio.Protocol):
            def connection_made(self, transport):
                self.transport = transport
                server.now += server.step_s
                server.backlogged |= bool(server.tracker.backlogged)

            def data_received(self, data):
                server.admitted.append(int(data.split()[-1]))
                self.transport.write(b"admitted")
                self.transport.close()

        return Protocol()

    def responses(self, requests, hosts=None, listeners=1, afterwards=None):
        """Send all requests before the first one is accepted. By default each comes from a host of its own."""
        hosts = hosts or range(1, len(requests) + 1)

        async def read(client):
            client.setblocking(False)
            try:
                return await asyncio.get_running_loop().sock_recv(client, 1_000)
            except ConnectionResetError:
                return b""

        async def story():
            with ExitStack() as stack:
                servers = [socket.create_server(("127.0.0.1", 0), backlog=1_000) for _ in range(listeners)]
                clients = []
                for number, (host, request) in enumerate(zip(hosts, requests, strict=True)):
                    address, source = servers[number % listeners].getsockname(), (f"127.0.1.{host}", 0)
                    clients.append(stack.enter_context(socket.create_connection(address, source_address=source)))
                    clients[-1].sendall(f"{request} HTTP/1.1\r\nnumber: {number}\r\n\r\n".encode())
                files = len(os.listdir("/dev/fd"))
                self.config.resources.queue.spend(ITERATION_S)  # the node is busy
                for listener in servers:
                    stack.callback(Acceptor(listener, self.config, self.connect, tls=self.tls).close)
                self.accepted_at_once = len(os.listdir("/dev/fd")) - files
                responses = await asyncio.wait_for(asyncio.gather(*map(read, clients)), 30)
                if afterwards is not None:
                    await afterwards()
                return responses

        return uvloop.run(story())


def test_a_burst_that_the_node_can_take_is_served_whole():
    server = Server(OVERDUE_S / 200)
    assert server.responses([REGISTER] * 100) == [b"admitted"] * 100
    assert not server.backlogged, "one iteration has accepted them all, so none counts as old"


@pytest.mark.skipif(sys.platform != "linux", reason="other systems report silent connections at once")
def test_a_connection_is_admitted_with_its_request_and_not_before(monkeypatch):
    monkeypatch.setattr(acceptor, "SILENT_S", 600)
    server = Server(1.0)

    async def story():
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            listener = socket.create_server(("127.0.0.1", 0))
            stack.callback(Acceptor(listener, server.config, server.connect, tls=False).close)
            clients = [stack.enter_context(socket.create_connection(listener.getsockname())) for _ in range(3)]
            for number, client in enumerate(clients):
                client.sendall(b"%d" % number)
                client.setblocking(False)
                assert await asyncio.wait_for(loop.sock_recv(client, 100), 30) == b"admitted"
                assert server.now == number + 1

    uvloop.run(story())


def test_under_overload_mostly_the_newest_are_served_and_the_rest_are_told_to_retry():
    server = Server(OVERDUE_S / 20)
    responses = server.responses([REGISTER] * 100)
    served = len(server.admitted)
    assert 20 <= served <= 20 + 8
    assert sum(number >= 50 for number in server.admitted[-12:]) >= 8
    for response in set(responses) - {b"admitted"}:
        assert response.startswith(b"HTTP/1.1 503 ")
        assert b"\r\nretry-after: 1\r\n" in response
        assert b"\r\nx-artemis-outcome: not-applied\r\n" in response
    assert server.config.resources.shed == 100 - served
    assert len(server.config.resources.pressure.turned_away) >= 2


def test_the_holder_of_a_consul_lock_is_shed_with_a_status_that_it_retries():
    responses = Server(OVERDUE_S / 20).responses([b"GET /v1/kv/lock?consistent HTTP/1.1\r\n\r\n"] * 50)
    assert responses[25].startswith(b"HTTP/1.1 500 Internal Server Error\r\ncontent-type: text/plain")


def test_probes_and_heartbeats_of_every_protocol_are_served_under_overload():
    urgent = [*HEARTBEATS, "GET /livez", "GET /readyz?verbose"]
    ordinary = ["GET /eureka/apps/ORDERS/o-1", "GET /api/watch?since=now"]
    responses = Server(OVERDUE_S / 14).responses([*[REGISTER] * 50, *urgent, *ordinary, *[REGISTER] * 50])
    admitted = [response == b"admitted" for response in responses[50:-50]]
    assert admitted == [True] * len(urgent) + [False] * len(ordinary)


def test_a_shed_tls_connection_gets_no_plaintext():
    assert set(Server(OVERDUE_S / 20, tls=True).responses([REGISTER] * 100)) == {b"admitted", b""}


@pytest.mark.parametrize("connections_max", [1, 30])
def test_waiting_connections_stay_in_the_kernel_when_file_descriptors_are_short(connections_max):
    server = Server(0.0, connections_max)
    assert server.responses([REGISTER] * 100) == [b"admitted"] * 100
    assert server.backlogged
    assert not server.tracker.backlogged


def test_listeners_share_the_file_descriptors():
    server = Server(0.0, connections_max=60)
    assert server.responses([REGISTER] * 180, listeners=3) == [b"admitted"] * 180
    assert server.accepted_at_once <= 60 + 3 * WAITING_MIN
    assert server.config.limiter.free_connections == 60


@pytest.mark.parametrize("flood", [REGISTER, "GET /livez"])
def test_an_address_that_floods_does_not_get_others_shed(flood):
    hosts = [*[1] * 100, *range(2, 12), *[1] * 100]
    requests = [flood if host == 1 else REGISTER for host in hosts]
    server = Server(OVERDUE_S / 80)
    responses = server.responses(requests, hosts)
    assert len(server.config.resources.pressure.turned_away) < 2, "it must not count as an overload"
    assert responses[100:110] == [b"admitted"] * 10
    assert responses.count(b"admitted") < 100


def test_a_busy_address_is_served_while_others_overload_the_node():
    hosts = [*[1] * 60, *range(2, 102)]
    assert b"admitted" in Server(OVERDUE_S / 40).responses([REGISTER] * 160, hosts)[:60]


def test_an_address_that_floods_does_not_keep_others_in_the_kernel(monkeypatch):
    monkeypatch.setattr(acceptor, "WAITING_MAX", 250)
    server = Server(0.0)
    assert server.responses([REGISTER] * 301, [*[1] * 300, 2])[-1] == b"admitted"
    assert server.admitted.index(300) < 16
    assert server.config.resources.shed > 0


@pytest.mark.parametrize("is_flood", [False, True])
def test_the_kernel_turns_connections_away_while_shedding_would_take_most_of_the_time(monkeypatch, is_flood):
    monkeypatch.setattr(acceptor, "BATCH_SIZE", 16)
    server, backlogs = Server(1.0), []
    server.config.resources.queue.cpu_share.value = 0.02
    monkeypatch.setattr(socket.socket, "listen", recording(socket.socket.listen, backlogs))
    hosts = [1] * 200 if is_flood else None
    server.responses(["GET /"] * 200, hosts)
    assert (WAITING_MIN in backlogs) != is_flood
    assert (None in server.config.resources.pressure.turned_away) != is_flood


@pytest.mark.sample(2)
@pytest.mark.parametrize("share", [0.1, 0.25, 0.5, 1.0])
def test_the_less_cpu_a_process_gets_the_fewer_clients_may_wait_for_it(monkeypatch, share):
    server, backlogs = Server(OVERDUE_S / 10), []
    server.config.resources.queue.cpu_share.value = share
    monkeypatch.setattr(socket.socket, "listen", recording(socket.socket.listen, backlogs))
    server.responses(["GET /"] * 250)
    assert (WAITING_MIN in backlogs) == (share < 0.5)


def test_backpressure_outlasts_a_brief_lull_and_ends_without_another_connection(monkeypatch):
    monkeypatch.setattr(acceptor, "BATCH_SIZE", 16)
    server, backlogs = Server(0.0), []
    server.config.resources.queue.cpu_share.value = 0.02
    monkeypatch.setattr(socket.socket, "listen", recording(socket.socket.listen, backlogs))

    async def afterwards():
        assert backlogs[-1] == WAITING_MIN
        server.now += LATE_S
        await until_async(lambda: backlogs[-1] > WAITING_MIN)

    assert server.responses(["GET /"] * 40, afterwards=afterwards) == [b"admitted"] * 40


def recording(listen, backlogs):
    def record(listener, backlog):
        backlogs.append(backlog)
        listen(listener, backlog)

    return record


def test_a_single_probe_is_admitted_however_busy_the_node_is():
    server = Server(0.0)
    assert server.responses(["GET /livez"]) == [b"admitted"]


@pytest.mark.parametrize("request_line", [HEARTBEATS[0], REGISTER, "POST /api/discovery/lookup", "GET /api/watch"])
def test_only_a_shed_connection_that_may_renew_counts_as_turned_away(request_line):
    server = Server(OVERDUE_S / 5)
    server.responses([request_line] * 50)
    assert server.config.resources.shed
    assert bool(server.config.resources.pressure.turned_away) == ("registry" in request_line)

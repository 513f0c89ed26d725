"""The life of a node process, with a node that does as told: signals, drain, fatal faults, failed starts."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field

import httpx
import pytest
import uvloop
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from artemis.api.server.lifecycle import EXIT_CLEAN, EXIT_FATAL, ListeningSocket, Parts, StartError, serve
from artemis.errors import DataDamaged

DEADLINE_S = 20.0


@dataclass
class Node:
    closed: int = 0

    async def close(self) -> None:
        self.closed += 1


@dataclass
class Scene:
    """A node process in this process: its parts, and what the test may do with them."""

    node: Node = field(default_factory=Node)
    start: Callable[[Callable[[str], None]], Awaitable[None]] | None = None
    shutdown_timeout_s: int = 5
    in_terminal: bool = False
    on_fatal: Callable[[str], None] | None = None
    in_request: asyncio.Event = field(default_factory=asyncio.Event)
    release: asyncio.Event = field(default_factory=asyncio.Event)
    up: asyncio.Event = field(default_factory=asyncio.Event)
    reloaded: asyncio.Event = field(default_factory=asyncio.Event)
    url: str = ""

    async def _start_node(self, on_fatal: Callable[[str], None]) -> Node:
        self.on_fatal = on_fatal
        if self.start is not None:
            await self.start(on_fatal)
        return self.node

    def _make_app(self, node: Node) -> Starlette:
        async def quick(request: Request) -> PlainTextResponse:
            return PlainTextResponse("quick")

        async def slow(request: Request) -> PlainTextResponse:
            self.in_request.set()
            await self.release.wait()
            return PlainTextResponse(f"closed {node.closed} times")

        self.up.set()
        return Starlette(routes=[Route("/quick", quick), Route("/slow", slow)])

    async def _report(self, node: Node) -> None:
        """Do nothing: these tests need no reports."""

    def serve(self) -> asyncio.Task[int]:
        http_socket = socket.socket()
        http_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        http_socket.bind(("127.0.0.1", 0))
        http_socket.setblocking(False)
        self.url = f"http://127.0.0.1:{http_socket.getsockname()[1]}"
        parts = Parts(
            listeners=[ListeningSocket(http_socket)],
            start_node=self._start_node,
            make_app=self._make_app,
            on_stall=lambda seconds: None,
            on_lag=lambda late_s, worked_s: None,
            connections_max=100,
            keep_alive_s=90,
            shutdown_timeout_s=self.shutdown_timeout_s,
            in_terminal=self.in_terminal,
            reload=self.reloaded.set,
            report=self._report,
        )
        return asyncio.ensure_future(serve(parts))


def play(story: Callable[[Scene], Awaitable[None]]) -> None:
    async def within() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await story(Scene())

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(within())


def send(number: signal.Signals) -> None:
    os.kill(os.getpid(), number)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_closes_the_node_and_ends_with_code_0(number: signal.Signals) -> None:
    async def story(scene: Scene) -> None:
        scene.in_terminal = number == signal.SIGHUP
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            answer = await _get(client, scene.url + "/quick")
            assert answer.text == "quick"
            assert "server" not in answer.headers
            send(number)
            # The client's idle connection stays open: it must not hold up the end.
            assert await serving == EXIT_CLEAN
        assert scene.node.closed == 1

    play(story)


def test_a_hangup_reloads_and_the_node_goes_on() -> None:
    """What ``systemctl reload`` and log rotation send; by default it would end the process at once."""

    async def story(scene: Scene) -> None:
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            send(signal.SIGHUP)
            await scene.reloaded.wait()
            assert (await _get(client, scene.url + "/quick")).text == "quick"
        send(signal.SIGTERM)
        assert await serving == EXIT_CLEAN

    play(story)


def test_an_open_request_is_finished_before_the_node_is_closed() -> None:
    async def story(scene: Scene) -> None:
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            request = asyncio.ensure_future(_get(client, scene.url + "/slow"))
            await scene.in_request.wait()
            send(signal.SIGTERM)
            await _until_refused(scene.url)
            scene.release.set()
            assert (await request).text == "closed 0 times"
            assert await serving == EXIT_CLEAN
        assert scene.node.closed == 1

    play(story)


def test_a_request_that_does_not_end_is_given_up_after_the_time_allowed() -> None:
    async def story(scene: Scene) -> None:
        scene.shutdown_timeout_s = 0
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            request = asyncio.ensure_future(_get(client, scene.url + "/slow"))
            await scene.in_request.wait()
            send(signal.SIGTERM)
            assert await serving == EXIT_CLEAN
            request.cancel()
            await asyncio.wait({request})
        assert scene.node.closed == 1

    play(story)


def test_a_fatal_fault_stops_without_waiting_for_requests_or_closing_the_node() -> None:
    async def story(scene: Scene) -> None:
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            request = asyncio.ensure_future(_get(client, scene.url + "/slow"))
            await scene.in_request.wait()
            assert scene.on_fatal is not None
            scene.on_fatal("the disk failed")
            assert await serving == EXIT_FATAL
            request.cancel()
            await asyncio.wait({request})
        assert scene.node.closed == 0

    play(story)


def test_a_fatal_fault_while_starting_ends_with_code_70() -> None:
    async def story(scene: Scene) -> None:
        async def start(on_fatal: Callable[[str], None]) -> None:
            on_fatal("the state differs")
            await asyncio.Event().wait()

        scene.start = start
        assert await scene.serve() == EXIT_FATAL

    play(story)


def test_a_signal_while_starting_ends_with_code_0() -> None:
    async def story(scene: Scene) -> None:
        starting = asyncio.Event()

        async def start(on_fatal: Callable[[str], None]) -> None:
            starting.set()
            await asyncio.Event().wait()

        scene.start = start
        serving = scene.serve()
        await starting.wait()
        send(signal.SIGTERM)
        assert await serving == EXIT_CLEAN

    play(story)


@pytest.mark.parametrize("error", [DataDamaged("record 7 is damaged"), OSError("directory in use")])
def test_a_node_that_cannot_start_is_an_error_for_the_operator(error: Exception) -> None:
    async def story(scene: Scene) -> None:
        async def start(on_fatal: Callable[[str], None]) -> None:
            raise error

        scene.start = start
        with pytest.raises(StartError, match=str(error)):
            await scene.serve()

    play(story)


def test_an_address_taken_between_bind_and_listen_is_an_error_for_the_operator() -> None:
    async def story(scene: Scene) -> None:
        other = socket.socket()
        with other:

            async def start(on_fatal: Callable[[str], None]) -> None:
                other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                other.bind(("127.0.0.1", int(scene.url.rpartition(":")[2])))
                other.listen()

            scene.start = start
            with pytest.raises(StartError, match=r"cannot listen for clients: .*in use"):
                await scene.serve()
        assert scene.node.closed == 1

    play(story)


async def _get(client: httpx.AsyncClient, url: str) -> httpx.Response:
    """The application exists shortly before the server listens."""
    while True:
        try:
            return await client.get(url, timeout=DEADLINE_S)
        except httpx.ConnectError:
            await asyncio.sleep(0)


async def _until_refused(url: str) -> None:
    port = int(url.rpartition(":")[2])
    while True:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except ConnectionRefusedError:
            return
        except ConnectionResetError:  # it was in the queue of the listener that closed
            continue
        writer.close()


def test_connections_that_arrive_with_the_signal_do_not_hold_up_the_end() -> None:
    async def story(scene: Scene) -> None:
        scene.shutdown_timeout_s = 2 * int(DEADLINE_S)
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            await _get(client, scene.url + "/quick")
        with ExitStack() as clients:
            for _ in range(90):
                connection = socket.create_connection(("127.0.0.1", httpx.URL(scene.url).port))
                clients.enter_context(connection).sendall(b"G")  # the kernel holds a silent connection back
            send(signal.SIGTERM)
            assert await serving == EXIT_CLEAN

    play(story)


def test_a_request_is_not_served_if_its_connection_was_reset_while_it_waited() -> None:
    """Its address is unknown by then, so no limit or rule for that address would apply."""

    async def story(scene: Scene) -> None:
        scene.release.set()
        serving = scene.serve()
        async with httpx.AsyncClient() as client:
            await scene.up.wait()
            await _get(client, scene.url + "/quick")
            with socket.create_connection(("127.0.0.1", httpx.URL(scene.url).port)) as gone:
                gone.sendall(b"GET /slow HTTP/1.1\r\n\r\n")
                gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            for _ in range(3):
                await _get(client, scene.url + "/quick")
        send(signal.SIGTERM)
        assert await serving == EXIT_CLEAN
        assert not scene.in_request.is_set()

    play(story)

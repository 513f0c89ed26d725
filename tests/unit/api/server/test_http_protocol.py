"""One connection of the server, on a transport that does as told: what a client may send before it is a request."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from unittest.mock import Mock

import pytest
import trustme
from starlette.types import Receive, Scope, Send
from uvicorn.server import ServerState

from artemis.api.load.queue import ITERATION_S, OVERDUE_S, Account
from artemis.api.server import slow_clients
from artemis.api.server.connection_limiter import ALWAYS_SERVED
from artemis.api.server.extensions import WHOLE_RESPONSE
from artemis.api.server.http_cycle import COPIED_BYTES_MAX, RequestCycle
from artemis.api.server.http_protocol import (
    CHUNKS_PER_ITERATION,
    HEAD_BYTES_MAX,
    PART_BYTES_MIN,
    SMALL_BYTES,
    HttpProtocol,
)
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.request_age import ELAPSED
from artemis.api.server.slow_clients import SlowClientMonitor
from artemis.consensus.tls.connection import CHUNK_BYTES, TlsConnection
from jepsen_lite.waiting import until_async
from tests.support import sockets
from tests.support.client_tls import server_side
from tests.support.cycles import freed_at_once
from tests.support.transports import ToldTransport, WorkClock

PIECE = 1_000
END = b"\r\n\r\n"
LONG = b"a" * (COPIED_BYTES_MAX + 1)


class Scene:
    """A connection to an application that reads its request to the end and says how many bytes it had."""

    def __init__(self) -> None:
        self.requests: list[str] = []
        self.ages_s: list[float] = []
        """The age of each request when the application received it."""
        self.answered = 0
        self.answer = asyncio.Event()
        self.answer.set()
        self.clock = WorkClock()
        config = uvicorn_config(
            self._app, connections_max=10, keep_alive_s=5, shutdown_timeout_s=1, clock=self.clock, worked=self.clock
        )
        config.load()
        self._config = config
        self.queue = config.resources.queue
        self.resources = config.resources
        self.limiter = config.limiter
        self.connect()

    def connect(self) -> None:
        self.transport = ToldTransport()
        self.protocol = HttpProtocol(config=self._config, server_state=ServerState(), app_state={})
        self.protocol.connection_made(self.transport)

    @property
    def cycle(self) -> RequestCycle:
        """The last request."""
        assert self.protocol.cycle is not None
        return self.protocol.cycle

    async def _app(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.requests.append(scope["path"])
        size, more = 0, True
        while more:
            message = await receive()
            if message["type"] == "http.disconnect":
                return
            size += len(message.get("body", b""))
            more = message.get("more_body", False)
        self.ages_s.append(scope[ELAPSED]())
        await self.answer.wait()
        body, rest = (LONG[:9], (LONG[9:20], LONG[20:])) if scope["path"] == "/long" else (b"%d" % size, ())
        assert WHOLE_RESPONSE in scope["extensions"]
        if scope["path"] == "/plain":
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body", "body": body})
        else:
            head = b"content-length: %d\r\n" % len(body + b"".join(rest))
            await send({"type": WHOLE_RESPONSE, "status": 200, "head": head, "body": body, "rest": rest})
        self.answered += 1

    def sent(self, data: bytes, piece: int) -> int:
        """Deliver ``data`` in pieces until the server closes the connection. Return the number of bytes delivered."""
        for start in range(0, len(data), piece):
            if self.transport.closing:
                return start
            self.protocol.data_received(data[start : start + piece])
        return len(data)


def play(story: Callable[[Scene], Awaitable[None]]) -> None:
    async def within() -> None:
        scene = Scene()
        await story(scene)
        scene.protocol.connection_lost(None)

    sockets.play(within)


def test_the_address_of_a_client_is_parsed_once_for_each_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache of addresses is smaller than a large fleet."""

    async def story(scene: Scene) -> None:
        for answered in (1, 2):  # the second request has a cached head
            scene.sent(b"GET / HTTP/1.1" + END, PIECE)
            await until_async(lambda answered=answered: scene.answered == answered)
            monkeypatch.setattr(scene.resources, "client_at", None)
            assert scene.resources.client_of(scene.cycle.scope) == bytes((127, 0, 0, 1))

    play(story)


@pytest.mark.parametrize("requests", [0, 1, 5])
def test_a_connection_that_ends_before_its_answers_is_freed_at_once(requests: int) -> None:
    alive = []

    async def story(scene: Scene) -> None:
        alive.append(scene)  # the scene itself is a reference cycle
        scene.sent((b"GET / HTTP/1.1" + END) * requests, PIECE)
        scene.transport.close()
        scene.protocol.connection_lost(None)
        await asyncio.gather(*scene.protocol.tasks)
        scene.connect()
        await asyncio.sleep(0)

    with freed_at_once(HttpProtocol):
        play(story)


@pytest.mark.parametrize("piece", [PIECE, 10 * HEAD_BYTES_MAX])
@pytest.mark.parametrize(
    "head",
    [
        pytest.param(b"GET /x HTTP/1.1\r\nx: " + b"a" * 9 * HEAD_BYTES_MAX, id="one-header"),
        pytest.param(b"GET /x HTTP/1.1\r\n" + b"x: a\r\n" * HEAD_BYTES_MAX, id="many-headers"),
        pytest.param(b"GET /" + b"a" * 9 * HEAD_BYTES_MAX, id="address"),
        pytest.param(b"\r\n" * 5 * HEAD_BYTES_MAX, id="empty-lines"),
    ],
)
def test_a_head_without_end_is_refused_and_read_no_further(head: bytes, piece: int) -> None:
    async def story(scene: Scene) -> None:
        assert scene.sent(head, piece) <= max(HEAD_BYTES_MAX + 2 * PIECE, piece)
        await until_async(lambda: scene.transport.closing)
        assert scene.transport.written.startswith(b"HTTP/1.1 431 Request Header Fields Too Large\r\n")
        assert b"x-artemis-outcome: not-applied\r\n" in scene.transport.written
        assert scene.requests == []
        assert len(scene.protocol.headers or ()) < HEAD_BYTES_MAX

    play(story)


@pytest.mark.parametrize("piece", [PIECE, 10 * HEAD_BYTES_MAX])
def test_a_head_just_within_the_bound_is_served(piece: int) -> None:
    async def story(scene: Scene) -> None:
        start = b"GET /x HTTP/1.1\r\nx: "
        scene.sent(start + b"a" * (HEAD_BYTES_MAX - len(start) - len(END)) + END, piece)
        await until_async(lambda: scene.transport.written.endswith(b"\r\n\r\n0"))
        assert not scene.transport.closing

    play(story)


@pytest.mark.slow
@pytest.mark.parametrize("piece", [PIECE, 10 * HEAD_BYTES_MAX])
def test_bodies_and_requests_one_after_another_are_not_taken_for_a_head(piece: int) -> None:
    async def story(scene: Scene) -> None:
        size = 5 * HEAD_BYTES_MAX
        scene.sent(b"POST /x HTTP/1.1\r\ncontent-length: %d\r\n\r\n" % size + b"a" * size, piece)
        await until_async(lambda: scene.transport.written.endswith(b"\r\n\r\n%d" % size))
        scene.sent(
            b"POST /x HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * size + b"0\r\n\r\n", piece
        )
        await until_async(lambda: scene.transport.written.count(b"\r\n\r\n%d" % size) == 2)
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n" * 4_000, piece)
        await until_async(lambda: scene.transport.written.count(b"\r\n\r\n0") == 4_000)
        assert not scene.transport.closing

    play(story)


def test_a_turn_takes_a_limited_number_of_chunks() -> None:
    async def story(scene: Scene) -> None:
        size = 10 * CHUNKS_PER_ITERATION
        head = b"POST /x HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n"
        scene.protocol.data_received(head + b"1\r\na\r\n" * size + b"0\r\n\r\n")
        assert 0 < len(scene.cycle.body) < 3 * CHUNKS_PER_ITERATION
        await until_async(lambda: scene.transport.written.endswith(b"\r\n\r\n%d" % size))

    play(story)


@pytest.mark.parametrize(
    "tail", [pytest.param(b"0\r\n" + b"x: a\r\n" * HEAD_BYTES_MAX, id="trailers"), pytest.param(b"1;" + b"a" * 99_999)]
)
def test_what_follows_a_body_and_is_none_of_it_is_bounded_too(tail: bytes) -> None:
    async def story(scene: Scene) -> None:
        scene.sent(b"POST /x HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n" + tail, PIECE)
        assert scene.transport.closing

    play(story)


@pytest.mark.parametrize(("path", "served"), [*((path, True) for path in sorted(ALWAYS_SERVED)), ("/x", False)])
def test_probes_are_answered_also_by_a_node_with_as_many_connections_as_it_may(path: str, served: bool) -> None:
    async def story(scene: Scene) -> None:
        for _ in range(10):
            transport = ToldTransport()
            scene.limiter.add(transport, None)
            scene.limiter.mark_active(transport)
        scene.connect()
        scene.sent(b"GET %b HTTP/1.1\r\n\r\n" % path.encode(), PIECE)
        await until_async(lambda: scene.cycle.response_complete)
        assert (scene.requests == [path]) == served
        assert scene.transport.written.startswith(b"HTTP/1.1 200" if served else b"HTTP/1.1 503")

    play(story)


def test_a_refusal_comes_after_the_answer_to_the_request_before() -> None:
    async def story(scene: Scene) -> None:
        scene.answer.clear()
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n" + b"GET /y HTTP/1.1\r\nx: " + b"a" * 2 * HEAD_BYTES_MAX, PIECE)
        assert scene.transport.written == b""
        scene.answer.set()
        await until_async(lambda: scene.transport.closing)
        answers = scene.transport.written.split(b"HTTP/1.1 ")[1:]
        assert [answer[:3] for answer in answers] == [b"200", b"431"]

    play(story)


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_text",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="get"),
        pytest.param(b"POST / HTTP/1.1\r\ncontent-length: 3\r\n\r\nabc", id="post"),
        pytest.param(b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n", id="chunked"),
    ],
)
def test_of_thousands_of_requests_in_one_packet_few_are_begun_at_a_time(request_text: bytes) -> None:
    async def story(scene: Scene) -> None:
        scene.answer.clear()
        number = 100_000 // len(request_text)
        scene.protocol.data_received(request_text * number)
        assert len(scene.protocol.pipeline) <= PART_BYTES_MIN // 18
        assert not scene.transport.reading, "more would need more memory"
        memory = scene.limiter.memory
        assert memory.used > 90_000
        scene.answer.set()
        await until_async(lambda: scene.transport.written.count(b"HTTP/1.1 200 ") == number)
        await until_async(lambda: scene.transport.reading)
        assert memory.used == 0

    play(story)


def test_a_request_that_waited_for_an_earlier_one_is_as_old_as_it_is() -> None:
    async def story(scene: Scene) -> None:
        scene.answer.clear()
        scene.protocol.data_received(b"GET /x HTTP/1.1\r\n\r\n")
        scene.protocol.data_received(b"GET /y HTTP/1.1\r\n\r\n")
        await asyncio.sleep(0.05)
        scene.answer.set()
        await until_async(lambda: len(scene.ages_s) == 2)
        assert scene.ages_s[1] >= 0.05

    play(story)


def test_a_long_answer_is_whole_and_that_to_head_has_no_body() -> None:
    async def story(scene: Scene) -> None:
        for method in (b"GET", b"HEAD", b"GET"):
            scene.sent(method + b" /long HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: scene.transport.written.count(LONG) == 2)
        bodies = [answer.partition(END)[2] for answer in scene.transport.written.split(b"HTTP/1.1 200 OK\r\n")[1:]]
        assert bodies == [LONG, b"", LONG]

    play(story)


def test_a_connection_without_another_request_is_closed() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.timeout_keep_alive = 0.02  # type: ignore[assignment]
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: scene.transport.closing)
        assert scene.transport.written.endswith(END + b"0")

    play(story)


def test_the_timer_of_an_earlier_answer_does_not_close_a_connection_that_is_in_use() -> None:
    async def story(scene: Scene) -> None:
        def timer_goes_off() -> None:
            timer = scene.protocol.timeout_keep_alive_task
            assert timer is not None
            timer.cancel()
            scene.protocol.timeout_keep_alive_handler()
            assert not scene.transport.closing

        scene.sent(b"GET /x HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: scene.protocol.idle)
        timer_goes_off()  # too early, as if the timer had been set for an earlier response
        scene.sent(b"GET /y HTTP/1.1\r\n", PIECE)
        assert not scene.protocol.idle
        timer_goes_off()  # in the middle of a head
        assert scene.protocol.timeout_keep_alive_task is None
        scene.sent(b"\r\n", PIECE)
        await until_async(lambda: scene.protocol.idle)
        timer_goes_off()
        assert scene.transport.written.count(END + b"0") == 2

    play(story)


@pytest.mark.parametrize("size", [0, 2 * SMALL_BYTES])
def test_requests_of_a_greedy_client_wait_for_its_turn(size: int) -> None:
    async def story(scene: Scene) -> None:
        scene.clock.exhaust(scene.queue)
        scene.sent(b"GET /x HTTP/1.1\r\nx: %b\r\n\r\n" % (b"a" * size), 3 * SMALL_BYTES)
        greedy = scene.protocol
        scene.connect()
        scene.sent(b"GET /livez HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: scene.answered == 1)
        assert scene.requests == ["/livez"]
        assert scene.queue.throttled_steps > 0
        scene.clock.work(1.0)
        await until_async(lambda: scene.answered == 2)
        greedy.connection_lost(None)

    play(story)


@pytest.mark.parametrize("path", ["/x", "/plain"])
def test_an_answer_to_a_connection_that_was_just_cut_is_dropped(caplog: pytest.LogCaptureFixture, path: str) -> None:
    async def story(scene: Scene) -> None:
        scene.answer.clear()
        scene.sent(b"GET %b HTTP/1.1\r\n\r\n" % path.encode(), PIECE)
        await until_async(lambda: len(scene.ages_s) == 1)
        scene.transport.abort()
        scene.answer.set()
        await until_async(lambda: scene.answered == 1)

    play(story)
    assert not caplog.records


def test_a_connection_that_is_lost_leaves_no_timer() -> None:
    async def story(scene: Scene) -> None:
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: scene.protocol.idle)
        timer = scene.protocol.timeout_keep_alive_task
        scene.protocol.connection_lost(ConnectionResetError())
        assert timer is not None
        assert timer.cancelled()

    play(story)


@pytest.mark.parametrize("closing", [False, True])
def test_an_answer_of_which_nothing_is_read_is_given_up(monkeypatch: pytest.MonkeyPatch, closing: bool) -> None:
    monkeypatch.setattr(slow_clients, "RECEIVE_S", 0.01)

    async def story(scene: Scene) -> None:
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: scene.cycle.response_complete)
        # As when keep-alive is over: the transport closes once everything is written, which is never.
        scene.transport.closing = closing
        scene.transport.unread = 3_000_000
        aborted: list[bool] = []

        def connections() -> list[object]:
            aborted.append(scene.transport.aborted)
            if len(aborted) < 5:  # a client that reads slowly must not count as stalled
                scene.transport.unread -= 1
            return [scene.protocol]

        slow = SlowClientMonitor(connections)
        slow.start(asyncio.get_running_loop())
        await until_async(lambda: scene.transport.aborted)
        slow.stop()
        assert aborted == [False] * 5

    play(story)


def test_an_answer_that_waits_behind_an_unread_one_takes_memory_too() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.data_received(b"GET /long HTTP/1.1" + END)
        await until_async(lambda: scene.answered == 1)
        scene.protocol.pause_writing()
        scene.protocol.data_received(b"GET /long HTTP/1.1" + END)
        await until_async(lambda: len(scene.requests) == 2)
        assert scene.transport.resumes_at == 0
        stalled = scene.limiter.memory.used
        scene.protocol.resume_writing()
        await until_async(lambda: scene.answered == 2)
        assert (stalled, scene.limiter.memory.used) == (2 * len(LONG), 0)

    play(story)


def test_the_requests_of_a_connection_share_one_task_that_ends_with_it() -> None:
    async def story(scene: Scene) -> None:
        tasks = set()
        for count in (1, 2, 3):
            scene.sent(b"GET /x HTTP/1.1\r\n\r\n", PIECE)
            await until_async(lambda count=count: scene.answered == count)
            tasks |= scene.protocol.tasks
        assert len(tasks) == 1
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n" * 5, PIECE)
        await until_async(lambda: scene.answered == 8 and len(scene.protocol.tasks) == 1)
        scene.protocol.connection_lost(None)
        await until_async(lambda: not scene.protocol.tasks)

    play(story)


@pytest.mark.parametrize("idle", [True, False])
def test_the_task_of_a_connection_ends_when_the_server_cancels_it(idle: bool) -> None:
    async def story(scene: Scene) -> None:
        if not idle:
            scene.answer.clear()
        scene.sent(b"GET /x HTTP/1.1\r\n\r\n", PIECE)
        await until_async(lambda: len(scene.ages_s) == 1)
        (task,) = scene.protocol.tasks
        task.cancel()
        await until_async(task.done)

    play(story)


@pytest.mark.parametrize("path", [b"/", b"/plain"])
def test_a_client_that_is_asked_to_move_gets_its_response_and_then_the_connection_closes(path: bytes) -> None:
    async def story(scene: Scene) -> None:
        scene.answer.clear()
        scene.protocol.data_received(b"GET %b HTTP/1.1\r\nhost: a" % path + END)
        await until_async(lambda: bool(scene.ages_s))
        assert scene.protocol.ask_to_move("http://n3:8080")
        assert not scene.transport.closing
        scene.answer.set()
        await until_async(lambda: scene.transport.closing)
        head = scene.transport.written.partition(END)[0].split(b"\r\n")
        assert head[0] == b"HTTP/1.1 200 OK"
        assert head.count(b"connection: close") == head.count(b"x-artemis-move-to: http://n3:8080") == 1

    play(story)


@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize("waited_s", [OVERDUE_S / 2, OVERDUE_S])
@pytest.mark.parametrize("kind", ["renewal", "request"])
def test_only_an_overdue_request_whose_client_has_left_is_refused_unread(kind, waited_s, has_left):
    async def story(scene):
        scene.protocol.config.kind_of = lambda *_: kind
        scene.sent(b"GET / HTTP/1.1" + END, PIECE)
        asyncio.get_running_loop().call_soon(scene.clock.work, waited_s)
        scene.queue.spend(ITERATION_S)
        Account(scene.queue, "renewal").start_later(lambda: None)  # otherwise a renewal would skip the queue
        if has_left:
            scene.protocol.eof_received()
        await until_async(lambda: scene.transport.written)
        is_refused = has_left and waited_s == OVERDUE_S
        assert (b"not-applied" in scene.transport.written) == is_refused == (not scene.requests)
        assert bool(scene.resources.pressure.turned_away) == (is_refused and kind == "renewal")

    play(story)


@pytest.mark.parametrize("client_leaves", [False, True])
def test_an_unfinished_stream_is_an_error_only_if_its_client_is_still_there(client_leaves, monkeypatch):
    async def stream(self, scope, receive, send):
        await send({"type": "http.response.start", "status": 200})
        while client_leaves and (await receive())["type"] != "http.disconnect":
            pass

    async def story(scene):
        scene.protocol.logger = logger = Mock(level=100)
        scene.sent(b"GET / HTTP/1.1" + END, PIECE)
        await until_async(lambda: scene.transport.written)
        if client_leaves:
            assert scene.protocol.eof_received()
        await until_async(lambda: scene.transport.closing)
        assert logger.error.called != client_leaves

    monkeypatch.setattr(Scene, "_app", stream)
    play(story)


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_busy_server_closes_an_abandoned_connection_later(is_busy):
    async def story(scene):
        scene.queue.spend(ITERATION_S if is_busy else 0)
        stays_open = scene.protocol.eof_received()
        assert stays_open == is_busy
        await until_async(lambda: scene.transport.closing == is_busy)

    play(story)


@pytest.mark.parametrize("is_scarce", [False, True])
@pytest.mark.parametrize("stage", ["silent", "queued", "begun"])
@pytest.mark.parametrize("waited_s", [0.02, 1.0])
def test_a_tls_client_that_leaves_counts_as_turned_away_only_if_the_server_delayed_it(stage, is_scarce, waited_s):
    async def story(scene):
        scene.queue.cpu_share.is_scarce = is_scarce
        begun = asyncio.Event()
        if stage != "silent":
            scene.protocol.queue_handshake(begun.set)
        if stage == "begun":
            await begun.wait()
        scene.protocol._opened_at = scene.protocol.config.age_tracker.now() - waited_s
        scene.protocol.connection_lost(None)
        is_delayed = stage == "queued" or (stage == "begun" and is_scarce)
        assert bool(scene.resources.pressure.turned_away) == (is_delayed and waited_s == 1.0)
        scene.connect()

    play(story)


def test_the_encryption_of_a_large_response_is_charged_to_its_client():
    authority = trustme.CA()
    context = ssl.create_default_context()
    authority.configure_trust(context)
    context.check_hostname = False

    async def story(scene):
        scene.protocol.connection_lost(None)
        scene.protocol = HttpProtocol(config=scene.protocol.config, server_state=ServerState(), app_state={})
        tcp = ToldTransport()
        tls = TlsConnection(server_side(authority), scene.protocol, print)
        tls.connection_made(tcp)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = context.wrap_bio(incoming, outgoing)
        for _ in range(2):
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
            tls.data_received(outgoing.read())
            incoming.write(tcp.written)

        tcp.write = lambda data: scene.clock.work(ITERATION_S)
        tls.writelines([b"a" * (CHUNK_BYTES + 1)])
        await until_async(lambda: scene.clock.now > 0)
        assert scene.protocol.accounts["request"].heavy_until > scene.clock.now
        tls.abort()

    play(story)


@pytest.mark.parametrize("size", [0, 2 * SMALL_BYTES], ids=["parsed", "unparsed"])
def test_a_lost_connection_leaves_nothing_in_the_work_queue(size):
    async def story(scene):
        scene.clock.exhaust(scene.queue)
        scene.sent(b"GET /x HTTP/1.1\r\nx: %b\r\n\r\n" % (b"a" * size), 3 * SMALL_BYTES)
        await until_async(lambda: scene.queue.throttled_steps)
        scene.protocol.connection_lost(None)
        assert not any(scene.queue._lanes.values())
        await until_async(lambda: not scene.protocol.tasks)
        assert scene.requests == []
        scene.connect()

    play(story)

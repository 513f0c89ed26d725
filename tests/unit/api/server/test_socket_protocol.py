"""One WebSocket of the server, on a transport that does as told: how it ends, whatever its client does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from starlette.types import Receive, Scope, Send
from starlette.websockets import WebSocketDisconnect
from uvicorn.server import ServerState
from websockets.server import ServerProtocol

from artemis.api.server import socket_protocol
from artemis.api.server.extensions import SOCKET
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.socket_protocol import SocketProtocol
from jepsen_lite.waiting import until_async
from tests.support import sockets
from tests.support.cycles import freed_at_once
from tests.support.transports import ToldTransport, WorkClock

HANDSHAKE = (
    b"GET /x HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\nconnection: upgrade\r\nsec-websocket-version: 13\r\n"
    b"sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
CLOSE = b"\x88\x82\0\0\0\0\x03\xe8"
PING = b"\x89\x80\0\0\0\0"
PONG = b"\x8a\x00"


def frame(first: int, text: bytes) -> bytes:
    """A short frame of a client, masked with zeros."""
    return bytes((first, 0x80 | len(text))) + b"\0\0\0\0" + text


class Transport(ToldTransport):
    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        assert high == socket_protocol.WRITE_BUFFER_BYTES


class Scene:
    """An accepted socket whose handler waits for messages until there are none."""

    def __init__(self, first: bytes = HANDSHAKE) -> None:
        self.offered: list[Any] = []
        self.heard: list[Any] = []
        self.ended = False
        self.transport = Transport()
        self.clock = WorkClock()
        config = uvicorn_config(
            self._app, connections_max=10, keep_alive_s=5, shutdown_timeout_s=1, clock=self.clock, worked=self.clock
        )
        config.load()
        self.queue = config.resources.queue
        self.memory = config.limiter.memory
        self.protocol = SocketProtocol(config=config, server_state=ServerState(), app_state={})
        self.protocol.connection_made(self.transport)
        self.protocol.data_received(first)

    async def _app(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.offered.append(scope["extensions"][SOCKET])
        await receive()
        await send({"type": "websocket.accept"})
        while (message := await receive())["type"] != "websocket.disconnect":
            self.heard.append(message.get("text") or message.get("bytes"))
        self.ended = True


def play(story: Callable[[Scene], Awaitable[None]]) -> None:
    async def within() -> None:
        scene = Scene()
        await until_async(lambda: scene.protocol.handshake_complete)
        scene.transport.written = b""
        await story(scene)
        scene.protocol.connection_lost(None)
        await until_async(lambda: scene.ended)

    sockets.play(within)


def test_an_unfinished_message_takes_memory_until_the_handler_is_done_with_it() -> None:
    async def story(scene: Scene) -> None:
        size = 60_000
        scene.protocol.data_received(b"\x81\xfe" + size.to_bytes(2) + b"\0\0\0\0" + b"a" * 40_000)
        await until_async(lambda: scene.protocol._unparsed == b"")
        assert scene.memory.used >= 40_000
        scene.protocol.data_received(b"a" * 20_000)
        await until_async(lambda: len(scene.heard) == 1)
        await until_async(lambda: scene.memory.used == 0)

    play(story)


def test_a_message_for_which_there_is_no_memory_closes_its_socket() -> None:
    async def story(scene: Scene) -> None:
        scene.memory.capacity = 20_000
        scene.protocol.data_received(b"\x81\xfe" + (60_000).to_bytes(2) + b"\0\0\0\0" + b"a" * 40_000)
        await until_async(lambda: scene.ended)
        assert scene.transport.closing
        assert b"held_bytes_max" in scene.transport.written

    play(story)


@pytest.mark.parametrize("early", [frame(0x83, b""), frame(0x80, b"a"), frame(0x81, b"\xff"), b"\x81\x00"])
def test_a_bad_frame_before_the_answer_to_the_handshake_waits_for_it(early: bytes) -> None:
    async def story() -> None:
        scene = Scene()
        scene.protocol.data_received(early)
        await until_async(lambda: scene.ended)
        assert scene.transport.written.startswith(b"HTTP/1.1 101")
        assert b"\r\n\r\n\x88" in scene.transport.written
        scene.protocol.connection_lost(None)

    sockets.play(story)


@pytest.mark.parametrize("sent", [HANDSHAKE + frame(0x83, b""), b"GET\r\n"])
def test_the_parser_of_a_socket_that_failed_is_freed_at_once(sent: bytes) -> None:
    alive = []

    async def story(scene: Scene) -> None:
        alive.append(scene)  # the scene itself is a reference cycle
        other = SocketProtocol(config=scene.protocol.config, server_state=ServerState(), app_state={})
        other.connection_made(Transport())
        other.data_received(sent)
        other.connection_lost(None)
        await asyncio.gather(*other.tasks)

    with freed_at_once(ServerProtocol):
        play(story)


def test_frames_are_not_parsed_while_a_handshake_is_being_rejected(caplog: pytest.LogCaptureFixture) -> None:
    class Rejecting(Scene):
        async def _app(self, scope: Scope, receive: Receive, send: Send) -> None:
            await send({"type": "websocket.http.response.start", "status": 401})
            self.protocol.data_received(PING + CLOSE)
            await send({"type": "websocket.http.response.body", "body": b"no token"})

    async def story() -> None:
        scene = Rejecting()
        await asyncio.gather(*scene.protocol.tasks)
        assert scene.transport.written.startswith(b"HTTP/1.1 401")
        assert scene.transport.written.endswith(b"no token")
        scene.protocol.connection_lost(None)

    sockets.play(story)
    assert "ERROR" not in caplog.text


def test_a_malformed_handshake_gets_400() -> None:
    async def story() -> None:
        scene = Scene(HANDSHAKE.replace(b"host: x", b"host: x\r\ncontent-length: 1"))
        assert scene.transport.written.startswith(b"HTTP/1.1 400")
        assert scene.transport.closing
        scene.protocol.connection_lost(None)

    sockets.play(story)


def test_a_client_may_leave_before_its_handshake_is_parsed() -> None:
    async def story(scene: Scene) -> None:
        early = SocketProtocol(config=scene.protocol.config, server_state=ServerState(), app_state={})
        early.connection_made(Transport())
        early.connection_lost(None)

    play(story)


def test_messages_of_a_greedy_client_wait_for_its_turn() -> None:
    async def story(scene: Scene) -> None:
        scene.clock.exhaust(scene.queue)
        scene.protocol.data_received(frame(0x81, b"hi"))
        for _ in range(9):
            await asyncio.sleep(0)
        assert not scene.heard
        scene.clock.work(1.0)
        await until_async(lambda: scene.heard == ["hi"])

    play(story)


@given(st.sampled_from([0, 5_000]), st.lists(st.sampled_from(["greedy", "stall", "turn", 9, 200, 9_000]), max_size=12))
@example(0, ["greedy"])
@example(5_000, [])
def test_reading_goes_on_whatever_has_paused_it(padding: int, steps: list[str | int]) -> None:
    """Numbers are bytes that arrive. As in a kernel they stay there while nothing is read."""

    async def story() -> None:
        scene = Scene(b"")
        unread = bytearray(HANDSHAKE.replace(b"/x", b"/x?" + b"a" * padding))
        later = [(PING + frame(0x81, b"hi")) * 3, frame(0x81, b"end")]

        def arrive(size: int) -> bool:
            if later and not unread and scene.protocol.handshake_complete:
                unread.extend(later.pop(0))
            if unread and scene.transport.reading:
                part, unread[:size] = bytes(unread[:size]), b""
                scene.protocol.data_received(part)
            return scene.heard == ["hi", "hi", "hi", "end"]

        for step in (*steps, 9_000):
            if isinstance(step, int):
                arrive(step)
            elif step == "greedy":
                scene.clock.exhaust(scene.queue)
            elif step == "stall" and scene.transport.written:
                scene.protocol.pause_writing()
            else:
                await asyncio.sleep(0)
        scene.clock.work(1.0)
        if not scene.protocol.writable.is_set():
            scene.protocol.resume_writing()
        await until_async(lambda: arrive(9_000))
        assert scene.transport.written.count(PONG) == 3
        scene.protocol.connection_lost(None)

    sockets.play(story)


def test_handlers_find_the_socket_in_their_scope_and_send_whole_frames() -> None:
    async def story(scene: Scene) -> None:
        (offered,) = scene.offered
        offered.write_frame(b"\x81\x02hi")
        assert scene.transport.written == b"\x81\x02hi"

    play(story)


def test_one_that_fails_says_why_and_is_cut_when_its_client_does_not_end_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket_protocol, "CLOSE_S", -0.4)  # the timer adds half a second

    async def story(scene: Scene) -> None:
        scene.protocol.fail(1013, "too slow")
        assert scene.transport.written == b"\x88\x0a\x03\xf5too slow"
        assert scene.transport.closing
        with pytest.raises(WebSocketDisconnect):
            scene.protocol.write_frame(b"\x81\x00")
        await until_async(lambda: scene.transport.aborted)
        scene.protocol.fail(1011, "again")
        assert scene.transport.written == b"\x88\x0a\x03\xf5too slow"

    play(story)


def test_one_whose_client_closed_it_can_fail_no_more() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.data_received(CLOSE)
        assert scene.transport.written == b"\x88\x02\x03\xe8"
        scene.protocol.fail(1013, "too slow")
        assert scene.transport.written == b"\x88\x02\x03\xe8"
        with pytest.raises(WebSocketDisconnect):
            scene.protocol.write_frame(b"\x81\x00")

    play(story)


def test_one_of_a_node_that_stops_is_told_to_connect_again_and_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket_protocol, "CLOSE_S", -0.4)

    async def story(scene: Scene) -> None:
        scene.protocol.shutdown()
        assert scene.transport.written == b"\x88\x02\x03\xf4"
        await until_async(lambda: scene.ended)
        await until_async(lambda: scene.transport.aborted)

    play(story)


def test_pings_are_answered_at_once_but_not_read_while_nothing_is_read_there() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.data_received(PING)
        assert scene.transport.written == b"\x8a\x00"
        scene.protocol.pause_writing()
        assert (scene.transport.reading, scene.protocol.writable.is_set()) == (False, False)
        waiting = asyncio.ensure_future(scene.protocol.writable.wait())
        await asyncio.sleep(0)
        assert not waiting.done()
        scene.protocol.resume_writing()
        await waiting
        assert scene.transport.reading

    play(story)


def test_a_round_trip_ends_with_the_answer_to_its_own_ping_or_with_the_socket() -> None:
    lost: list[asyncio.Future[None]] = []

    async def story(scene: Scene) -> None:
        around = asyncio.ensure_future(scene.protocol.round_trip())
        await until_async(lambda: scene.transport.written == b"\x89\x07artemis")
        scene.protocol.data_received(frame(0x8A, b""))
        scene.protocol.data_received(frame(0x8A, b"other"))
        await asyncio.sleep(0)
        assert not around.done()
        scene.protocol.data_received(frame(0x8A, b"artemis"))
        await around
        scene.protocol.data_received(frame(0x8A, b"artemis"))
        lost.append(asyncio.ensure_future(scene.protocol.round_trip()))
        await asyncio.sleep(0)
        assert not lost[0].done()

    play(story)
    assert isinstance(lost[0].exception(), WebSocketDisconnect)


def test_sockets_opened_together_are_not_pinged_together() -> None:
    async def look() -> list[float]:
        times = []
        for _ in range(8):
            scene = Scene()
            await until_async(lambda scene=scene: scene.protocol.handshake_complete)  # type: ignore[misc]
            timer = scene.protocol.ping_timer
            assert timer is not None
            times.append(timer.when() - asyncio.get_running_loop().time())
            scene.protocol.connection_lost(None)
            await until_async(lambda scene=scene: scene.ended)  # type: ignore[misc]
        return sorted(times)

    times = asyncio.run(look())
    assert times[0] > 0.7 * socket_protocol.PING_S
    assert times[-1] < 1.3 * socket_protocol.PING_S
    assert times[-1] - times[0] > 0.2 * socket_protocol.PING_S


def test_thousands_of_frames_at_once_are_parsed_in_parts_and_nothing_is_read_meanwhile(monkeypatch):
    monkeypatch.setattr("artemis.api.load.queue.SLICE_STEPS_MAX", 1)  # steps take no time on the clock of this test

    async def story(scene: Scene) -> None:
        pings = 10_000
        scene.protocol.data_received(PING * pings)
        done = 0
        while done < pings:
            await asyncio.sleep(0)
            before, done = done, len(scene.transport.written) // len(PONG)
            assert done - before <= socket_protocol.BYTES_PER_STEP / len(PING) + 1
            assert scene.transport.reading == (done == pings)
        assert scene.transport.written == PONG * pings

    play(story)


def test_a_flood_of_messages_gives_others_a_turn_between_any_two_and_none_is_lost() -> None:
    async def story(scene: Scene) -> None:
        texts = [str(number) for number in range(3_000)]
        scene.protocol.data_received(b"".join(frame(0x81, text.encode()) for text in texts))
        while len(scene.heard) < len(texts):
            before = len(scene.heard)
            await asyncio.sleep(0)
            assert len(scene.heard) - before <= 2  # one queued message, and one from a newly parsed batch
        assert scene.heard == texts
        await until_async(lambda: scene.transport.reading)

    play(story)


def test_a_client_that_does_not_read_its_pongs_stops_the_parsing_too() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.data_received(PING * 5_000)
        await asyncio.sleep(0)
        scene.protocol.pause_writing()
        written = len(scene.transport.written)
        for _ in range(50):
            await asyncio.sleep(0)
        assert len(scene.transport.written) == written
        scene.protocol.resume_writing()
        await until_async(lambda: len(scene.transport.written) == 5_000 * len(PONG))

    play(story)


def test_a_message_that_is_taken_does_not_make_it_read_while_its_client_does_not() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.pause_writing()
        scene.protocol.data_received(frame(0x81, b"hi"))
        await until_async(lambda: scene.heard == ["hi"])
        assert not scene.transport.reading
        scene.protocol.resume_writing()
        assert scene.transport.reading

    play(story)


def test_fragments_of_any_size_are_one_message_and_empty_ones_cost_nothing() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.data_received(frame(0x01, b"h"))
        for _ in range(5):
            scene.protocol.data_received(frame(0x00, b"") * (socket_protocol.BYTES_PER_STEP // 6))
        assert [len(kept) for kept in scene.protocol.frames] == [1]
        scene.protocol.data_received(frame(0x00, "\u00e9".encode()[:1]))
        scene.protocol.data_received(frame(0x80, "\u00e9".encode()[1:]))
        scene.protocol.data_received(frame(0x82, b"\xff"))
        await until_async(lambda: scene.heard == ["h\u00e9", b"\xff"])

    play(story)


def test_a_text_that_is_none_ends_the_socket_and_leaves_the_log_clean(caplog: pytest.LogCaptureFixture) -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.data_received(frame(0x81, b"\xff\xfe"))
        assert scene.transport.written == b"\x88\x02\x03\xef"
        await until_async(lambda: scene.ended)

    play(story)
    assert [record.message for record in caplog.records if record.levelname != "DEBUG"] == []


def test_a_message_that_is_partly_read_counts_in_full() -> None:
    async def story(scene: Scene) -> None:
        scene.protocol.write_frame(bytes(500_000))
        scene.transport.unread = 100_000
        scene.protocol.pause_writing()
        assert scene.memory.used == 500_000

    play(story)

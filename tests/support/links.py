"""Real peer transports on loopback, and a raw dialer for sending invalid traffic."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Callable, Coroutine, Mapping
from types import TracebackType

import uvloop

from artemis.consensus import messages
from artemis.consensus.transport.frames import FrameWriter
from artemis.consensus.transport.handshake_dialer import DialerHandshake
from artemis.consensus.transport.local_identity import LocalIdentity
from artemis.consensus.transport.settings import TransportSettings
from artemis.consensus.transport.tcp import TcpTransport, fresh_nonce
from artemis.consensus.transport.tls import LinkTls
from jepsen_lite.waiting import until_async

DEADLINE_S = 20.0
SECRET = b"a shared secret for tests"

Run = Callable[[Callable[[], Coroutine[None, None, None]]], None]


def uvloop_runner() -> asyncio.Runner:
    return asyncio.Runner(loop_factory=uvloop.new_event_loop)


RUNNERS: list[Callable[[], asyncio.Runner]] = [asyncio.Runner, uvloop_runner]


def run_clean(new_runner: Callable[[], asyncio.Runner], scenario: Callable[[], Coroutine[None, None, None]]) -> None:
    """Run ``scenario``, and assert that it leaves no task behind and that no loop callback raised."""

    async def watched() -> None:
        failures: list[Mapping[str, object]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failures.append(context))
        await scenario()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        assert failures == [], failures

    with new_runner() as runner:
        runner.run(watched())


class Recorder:
    """Records the transport events and messages that one node receives, in order."""

    def __init__(self) -> None:
        self.events: list[tuple[str, str]] = []
        self.messages: list[tuple[str, messages.Message]] = []
        self.finished = 0
        """Length of ``messages`` at the last ``on_read_finished`` call."""
        self.on_each: Callable[[str, messages.Message], None] | None = None

    def on_message(self, peer: str, message: messages.Message) -> None:
        self.messages.append((peer, message))
        if self.on_each is not None:
            self.on_each(peer, message)

    def on_connected(self, peer: str) -> None:
        self.events.append(("up", peer))

    def on_read_finished(self):
        self.finished = len(self.messages)

    def on_removed(self, peer: str) -> None: ...

    def on_credentials(self, peer, credentials): ...

    def on_foreign(self, peer): ...

    def on_disconnected(self, peer: str) -> None:
        self.events.append(("down", peer))

    def terms_from(self, peer: str) -> list[int]:
        return [term_of(message) for sender, message in self.messages if sender == peer]


def term_of(message: messages.Message) -> int:
    assert isinstance(message, messages.TermHint)
    return message.term


def hint(term: int) -> messages.Message:
    return messages.TermHint(term)


def bound_socket(port: int = 0) -> socket.socket:
    bound = socket.socket()
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    bound.bind(("127.0.0.1", port))
    return bound


class Nodes:
    """The transports of one cluster. ``async with`` starts those in ``started`` (default: all), and closes all."""

    def __init__(
        self,
        *names: str,
        started: tuple[str, ...] | None = None,
        secret: bytes | None = SECRET,
        settings: TransportSettings | None = None,
        tls: Mapping[str, LinkTls | None] | None = None,
    ) -> None:
        self.secret = secret
        self.tls = tls or {}
        self.settings = settings
        self.links: dict[str, TcpTransport] = {}
        self.told: dict[str, Recorder] = {}
        self._started = names if started is None else started
        self.sockets = {name: bound_socket() for name in names}
        self.members: dict[str, tuple[str, int]] = {name: s.getsockname() for name, s in self.sockets.items()}

    async def __aenter__(self) -> Nodes:
        for name in self._started:
            await self.start(name)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for name in tuple(self.links):
            await self.stop(name)
        for unused in self.sockets.values():
            unused.close()

    async def start(
        self,
        name: str,
        *,
        cluster: str = "test",
        members: Mapping[str, tuple[str, int]] | None = None,
        secret: bytes | str | None = "same",
        settings: TransportSettings | None = None,
    ) -> None:
        """Start a node's transport. After ``stop`` it reuses the same port, like a restarted process."""
        server_socket = self.sockets.pop(name, None) or bound_socket(self.members[name][1])
        links = TcpTransport(
            node_id=name,
            cluster=cluster,
            members=members or self.members,
            secret=self.secret if isinstance(secret, str) else secret,
            server_socket=server_socket,
            rng=random.Random(1),
            settings=settings or self.settings,
            tls=self.tls.get(name),
        )
        self.links[name], self.told[name] = links, Recorder()
        links.start(self.told[name])
        await links.start_server()

    async def stop(self, name: str) -> None:
        links = self.links.pop(name)
        links.close()
        async with asyncio.timeout(DEADLINE_S):
            await links.wait_closed()

    async def all_up(self) -> None:
        pairs = [(a, b) for a in self.links for b in self.links if a != b]
        await until_async(lambda: all(self.links[a].connected(b) for a, b in pairs))


class RawDialer:
    """A peer connection that completes the handshake, and then lets the test send arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, key: bytes | None) -> None:
        self.reader = reader
        self.writer = writer
        self._frames = FrameWriter(key)

    @classmethod
    async def dial(cls, nodes: Nodes, listener: str, name: str) -> RawDialer:
        reader, writer = await asyncio.open_connection(*nodes.members[listener])
        who = LocalIdentity(node_id=name, cluster="test", members=nodes.members, secret=nodes.secret)
        handshake = DialerHandshake(who, listener, fresh_nonce())
        writer.write(handshake.hello())
        while not handshake.done:
            writer.write(handshake.receive(await reader.read(1024)))
        return cls(reader, writer, handshake.frame_key)

    def frame(self, payload: bytes) -> bytes:
        return self._frames.head(payload) + payload

    def message(self, message: messages.Message) -> bytes:
        return self.frame(messages.encode(message))

    async def closed_by_peer(self) -> None:
        await closed_by_peer(self.reader, self.writer)


async def closed_by_peer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
    """Wait until the peer closes or resets the connection, and return the bytes received until then."""
    said = b""
    async with asyncio.timeout(DEADLINE_S):
        try:
            while data := await reader.read(4096):
                said += data
        except ConnectionError:
            said += b""
    writer.transport.abort()
    return said

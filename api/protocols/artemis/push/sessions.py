"""The lifecycle of push sessions, which are the WebSocket connections of Java and Rust clients.

The final states in the diagram are ``CloseReason`` values. A node is *current* if it is ready and its state does not
lag.

::

    handshake ──denied, not current──> HTTP 403 or 503
        └─> open ──client closes, or is lost──> gone
             ├──too old──> lifetime            ├──does not read──> slow
             ├──node not current──> not-current └──breaks a rule──> binary, subscriptions, behind
             └──internal error──> fault

The reading task never waits for a message to be processed: the server answers pings only while messages are being read,
and a Java client disconnects after a second without a pong.

Sending waits for a slow client, and keeps one batch of changes in memory meanwhile. A send does not yield to the event
loop while the socket's buffer has room, so sessions yield regularly through the ``WorkQueue``. Otherwise, a thousand
instances that expire in one log entry would send a million messages to a thousand subscribers without a pause. No pong
or heartbeat would get through, and the cluster would elect a new leader.

A node that lags closes all but its heartbeat sessions, because it would push changes late. The clients reconnect, are
rejected here, and move to another node.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Any, Literal, NamedTuple

from starlette.exceptions import HTTPException
from starlette.status import (
    WS_1001_GOING_AWAY,
    WS_1003_UNSUPPORTED_DATA,
    WS_1008_POLICY_VIOLATION,
    WS_1011_INTERNAL_ERROR,
    WS_1013_TRY_AGAIN_LATER,
)
from starlette.types import Message
from starlette.websockets import WebSocketDisconnect

from artemis.api.config.settings import PushSettings
from artemis.api.http.sockets import ApiSocket, SocketStalled, text_frame
from artemis.api.load.queue import ITEMS_PER_STEP, Account, WorkQueue
from artemis.api.service.discovery.consistency import is_current
from artemis.api.service.replicated_registry import ReplicatedRegistry

SessionKind = Literal["registry", "discovery", "discoveries", "rust"]
"""Java heartbeats, Java changes of some services, Java changes of all services, and ``/ws``. Also metric labels."""
KINDS: tuple[SessionKind, ...] = ("registry", "discovery", "discoveries", "rust")
JAVA_KINDS = frozenset(("registry", "discovery", "discoveries"))
PUSHED_KINDS = frozenset(("discovery", "discoveries", "rust"))

CloseReason = Literal["gone", "lifetime", "slow", "not-current", "behind", "binary", "subscriptions", "fault"]
SessionTask = Coroutine[Any, Any, "SessionEnd"]
"""A task of a session. The first one that returns ends the session."""

SWEEP_S = 0.5


class SessionEnd(NamedTuple):
    """Why a session ends, and its close frame."""

    reason: CloseReason
    code: int | None
    """The code of the close frame; None if the connection is closed already."""
    text: str = ""


GONE = SessionEnd("gone", None)
SLOW = SessionEnd("slow", None)
LIFETIME = SessionEnd("lifetime", WS_1001_GOING_AWAY, "the session has reached its maximum age; reconnect")
NOT_CURRENT = SessionEnd("not-current", WS_1013_TRY_AGAIN_LATER, "this node may have stale data; try another one")
BEHIND = SessionEnd("behind", WS_1013_TRY_AGAIN_LATER, "changes were missed; reconnect and read again")
BINARY = SessionEnd("binary", WS_1003_UNSUPPORTED_DATA, "only text messages are allowed")
SUBSCRIPTIONS = SessionEnd("subscriptions", WS_1008_POLICY_VIOLATION, "too many subscriptions")
INTERNAL_ERROR = SessionEnd("fault", WS_1011_INTERNAL_ERROR, "internal error; see the log of the node")


class PushSession:
    """An accepted WebSocket of a Java or Rust client. Its methods raise the errors of ``ApiSocket``."""

    def __init__(self, socket: ApiSocket, kind: SessionKind, account: Account, sent: Counter[SessionKind]) -> None:
        """``sent`` counts the messages of all sessions."""
        self.socket = socket
        self.kind = kind
        self._account = account
        self._messages = 0
        self._sent = sent
        self._ended: asyncio.Future[SessionEnd] = asyncio.get_running_loop().create_future()

    async def read(self, take: Callable[[Message], Awaitable[SessionEnd | None]]) -> SessionEnd:
        """The task that passes each text message to ``take``, until ``take`` returns a ``SessionEnd``. A binary message
        ends a Java session, and is ignored in a Rust session."""
        end = None
        while end is None:
            message = await self.socket.receive_message()
            if "text" in message:
                end = await take(message)
            elif self.kind in JAVA_KINDS:
                end = BINARY
            del message  # an idle session must not keep its last message in memory
        return end

    async def send(self, text: bytes, *, service_id: str | None = None) -> None:
        """Send a text message, subject to the work queue and to backpressure.

        ``service_id``: the service that the message is about. If the client may not read it, nothing is sent.
        """
        self._messages += 1
        if self._messages % ITEMS_PER_STEP == 0 and self.kind in PUSHED_KINDS:
            await self._account.turn()
        await self.socket.wait_writable()
        self.socket.write_frame(text_frame(text), service_id)
        self._sent[self.kind] += 1

    async def caught_up(self) -> None:
        """Wait until the client has processed all messages so far, by sending a ping, which it answers after them."""
        await self.socket.connection.round_trip()

    def end(self, end: SessionEnd) -> None:
        """End the session. Only the first call counts."""
        if not self._ended.done():
            self._ended.set_result(end)

    async def run(self, *coroutines: SessionTask) -> None:
        """Run the tasks until one of them returns or ``end`` is called, then close the connection."""
        tasks = [self.socket.connection.begin(coroutine) for coroutine in coroutines]
        for task in tasks:
            task.add_done_callback(self._on_task_done)
        try:
            end = await asyncio.shield(self._ended)
        finally:
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        if end.code is not None:
            await self.socket.close(end.code, end.text)
        for outcome in outcomes:
            if isinstance(outcome, Exception) and not isinstance(outcome, WebSocketDisconnect):
                raise outcome

    def _on_task_done(self, task: asyncio.Task[SessionEnd]) -> None:
        if task.cancelled():
            return
        exc = task.exception()
        if isinstance(exc, WebSocketDisconnect):
            self.end(SLOW if isinstance(exc, SocketStalled) else GONE)
        else:
            self.end(task.result() if exc is None else INTERNAL_ERROR)

    @property
    def reason(self) -> CloseReason:
        """Why the session ended. It counts as ``gone`` if it was cancelled at shutdown."""
        return self._ended.result().reason if self._ended.done() else "gone"


class PushSessions:
    """The open sessions of a node, and their metrics."""

    def __init__(self, node: ReplicatedRegistry, settings: PushSettings, queue: WorkQueue) -> None:
        self._node = node
        self._session_s = settings.session_ms / 1000
        self._denied: dict[SessionKind, frozenset[str]] = {
            "registry": frozenset(settings.heartbeat_denied),
            "discovery": frozenset(settings.discovery_denied),
            "discoveries": frozenset(settings.discoveries_denied),
            "rust": frozenset(),
        }
        self._open: dict[PushSession, float] = {}
        """The event-loop time at which each session was accepted."""
        self._sweeping = False
        self._account = Account(queue, "change")
        self.sent: Counter[SessionKind] = Counter()
        self.opened: Counter[SessionKind] = Counter()
        self.closed: Counter[tuple[SessionKind, CloseReason]] = Counter()
        self.refused: Counter[tuple[SessionKind, str]] = Counter()
        self.reloads: Counter[str] = Counter()
        self.heartbeats: Counter[str] = Counter()

    def count(self, kind: SessionKind) -> int:
        """The number of open sessions of one kind."""
        return sum(session.kind == kind for session in self._open)

    @asynccontextmanager
    async def accept(self, socket: ApiSocket, kind: SessionKind) -> AsyncIterator[PushSession]:
        """Accept a handshake, or raise ``HTTPException`` to reject it."""
        self._check_admission(socket, kind)
        await socket.accept()
        loop = asyncio.get_running_loop()
        session = PushSession(socket, kind, self._account, self.sent)
        self.opened[kind] += 1
        self._open[session] = loop.time()
        if not self._sweeping:
            self._sweeping = True
            loop.call_later(SWEEP_S, self._sweep)
        try:
            yield session
        finally:
            del self._open[session]
            self.closed[kind, session.reason] += 1

    def _check_admission(self, socket: ApiSocket, kind: SessionKind) -> None:
        peer = socket.scope["client"]
        if peer is not None and peer[0] in self._denied[kind]:
            self.refused[kind, "denied"] += 1
            raise HTTPException(HTTPStatus.FORBIDDEN, f"{peer[0]} is not allowed to open a WebSocket here")
        if kind in PUSHED_KINDS and not is_current(self._node.serving_status()):
            self.refused[kind, "not-current"] += 1
            raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, NOT_CURRENT.text)

    def _sweep(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        current = is_current(self._node.serving_status())
        for session, since in self._open.items():
            if not current and session.kind in PUSHED_KINDS:
                session.end(NOT_CURRENT)
            elif session.kind in JAVA_KINDS and now - since >= self._session_s:
                session.end(LIFETIME)
        self._sweeping = bool(self._open)
        if self._sweeping:
            loop.call_later(SWEEP_S, self._sweep)

"""A reader process: answers look-ups on the connections that it has borrowed. It ends with the node.

It keeps one small request for each connection and no answer. So a connection goes back to the node with any other
request, with several at once, with a missing right or an HTTP error, and with an answer that is large or not read.
"""

from __future__ import annotations

import asyncio
import logging
import mmap
import socket
import sys
import time
from email.utils import formatdate

import uvloop
from msgspec.structs import replace
from starlette.types import Message

from artemis.api.app import create_app
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.http.auth import authorize
from artemis.api.jobs.frames import read_frame
from artemis.api.metrics import HttpMetrics
from artemis.api.readers.copy import Copy, ForNode, read_snapshot
from artemis.api.readers.heads import REQUEST_BYTES_MAX, LookupHeads
from artemis.api.readers.messages import BATCH, SETTINGS, Batch, Loan, Report, Settings
from artemis.api.server import logs
from artemis.api.server.header_cache import ParsedHead
from artemis.api.server.http_cycle import WHOLE_RESPONSE, status_line
from artemis.api.server.interpreter import tune_interpreter
from artemis.api.server.request_age import CLOCK, RequestAgeTracker
from artemis.api.server.scheduler import FairScheduler
from artemis.api.server.stalls import StallMonitor
from artemis.api.service.auth import Authorizer, DenialReason
from artemis.api.service.filters import installed

logger = logging.getLogger("artemis.api.readers")

ANSWER_BYTES_MAX = 1024 * 1024
INFLATED_BYTES_MAX = 32 * 1024
SWEEP_TICKS = 10
BODY_SECONDS = 1.0
"""A client that takes longer for its body is left to the node."""


class _SilentAuthorizer(Authorizer):
    """Authorizes requests that the node would accept without logging a warning. The node handles all others."""

    def _log_denial(self, address: str, reason: DenialReason, text: str, *, refused: bool) -> None:
        raise ForNode


class _Metrics(HttpMetrics):
    """Leaves out requests that go back, because the node counts them."""

    answered = False
    """Set when an answer is sent. The application counts it in the same step."""

    def observe(self, operation: str, outcome: str, seconds: float) -> None:
        if self.answered:
            self.answered = False
            super().observe(operation, outcome, seconds)


class Borrower:
    """What the connections of a reader share."""

    def __init__(self, copy: Copy, settings: Settings, descriptors: socket.socket) -> None:
        self.copy = copy
        self._descriptors = descriptors
        self._keep_alive_s = settings.keep_alive_s
        self.loop = asyncio.get_running_loop()
        self.metrics = _Metrics()
        self.authorizer = _SilentAuthorizer(copy, settings.http.access, _now_ms)
        http = _without_access_control(settings.http)
        self.app = create_app(copy, http, now_ms=_now_ms, filters=installed(), requests=self.metrics)
        self.heads = LookupHeads(self.app.api_routes)
        self.scheduler = FairScheduler(self.app.resources, time.perf_counter, time.thread_time)
        self.age_tracker = RequestAgeTracker()
        self.connections = set[Borrowed]()
        self._tick = 0
        self._sweep()
        StallMonitor(_log_stall, on_lag=lambda *_: self.age_tracker.tick(self.loop.call_soon)).start(self.loop)

    def follow(self, batch: Batch) -> bool:
        """False: everything was given back, and the node will end this process."""
        for news in batch.news:
            if isinstance(news, Loan):
                (descriptor,) = socket.recv_fds(self._descriptors, 1, 1)[1]
                Borrowed(self, socket.socket(fileno=descriptor), news)
            elif isinstance(news, Settings):
                logs.configure(news.log_level, news.log_format)
                self.authorizer.use(news.http.access)
                self.app.use(_without_access_control(news.http))
        if not self.copy.follow(batch):
            for connection in list(self.connections):
                connection.give_back()
            self.copy.tell(Report(None, self.metrics.take()))
            return False
        # Without a report no connection is lent, and until the first mark the age of bytes is not known.
        if batch.tick != self._tick and self.age_tracker.read_to <= CLOCK():
            self._tick = batch.tick
            self.copy.tell(Report(batch.tick, self.metrics.take()))
            if batch.tick % SWEEP_TICKS == 0:
                self._sweep()
        return True

    def _sweep(self) -> None:
        self.date = b"date: %b\r\n" % formatdate(usegmt=True).encode()
        for connection in list(self.connections):
            connection.check(self._keep_alive_s)


class Borrowed:
    """One connection."""

    def __init__(self, owner: Borrower, sock: socket.socket, loan: Loan) -> None:
        self._owner, self._socket, self._number = owner, sock, loan.number
        self._received, self._since = loan.received, loan.since
        """As in ``Loan``. Between requests, ``_since`` is the time of the last answer."""
        self._body = self._unsent = b""
        self._answering = False
        self._has_more = False
        owner.connections.add(self)
        sock.setblocking(False)
        try:
            client, server = sock.getpeername()[:2], sock.getsockname()[:2]
        except OSError:
            self.give_back(ended=True)
            return
        self._place = {"type": "http", "client": client, "server": server, "extensions": {WHOLE_RESPONSE: {}}}
        self._account = owner.scheduler.account(client)
        owner.loop.add_reader(sock.fileno(), self._read)
        self._read()  # what is in the socket already may be as old as the loan

    def give_back(self, *, ended: bool = False) -> None:
        """Leave the connection to the node, with the request that has no answer yet."""
        owner = self._owner
        owner.connections.remove(self)
        owner.loop.remove_reader(self._socket.fileno())
        self._socket.close()
        since = self._since if self._received or self._has_more else owner.age_tracker.read_to
        owner.copy.tell(Loan(self._number, self._received, since, self._unsent, ended))

    def check(self, keep_alive_s: int) -> None:
        """Give it back if the client has been silent for too long."""
        silent_s = self._owner.age_tracker.read_to - self._since
        if not self._answering and silent_s > (BODY_SECONDS if self._received else keep_alive_s):
            self.give_back(ended=not self._received)

    def _read(self) -> None:
        owner = self._owner
        if self._answering:
            self._has_more = True
            owner.loop.remove_reader(self._socket.fileno())
            return
        if not self._received:
            self._since = owner.age_tracker.read_to
        try:
            data = self._socket.recv(REQUEST_BYTES_MAX)
        except BlockingIOError:
            data = None
        except OSError:
            self.give_back(ended=True)
            return
        self._received += data or b""
        head = owner.heads.find(self._received)
        if head is None or data == b"":
            self.give_back()
        elif len(self._received) == head.end:
            self._answering = True
            self._task = owner.loop.create_task(self._account.run_coroutine(self._answer(head)))

    async def _answer(self, head: ParsedHead) -> None:
        owner, scope = self._owner, {**head.scope, **self._place}
        self._body = self._received[head.start :]
        try:
            await owner.copy.catch_up()
            authorize(owner.authorizer, scope, owner.app.api_routes[scope["path"]].permission)
            await owner.app(scope, self._receive, self._send)
        except ForNode:
            logger.debug("a request of %s is left to the node", scope["client"][0])
        except Exception:  # the boundary of a request, as in uvicorn
            logger.exception("a request failed in a reader, and is left to the node")
        self._answering = False
        if not (self._received or self._unsent or self._has_more):
            self._since = CLOCK()
        elif self in owner.connections:
            self.give_back()

    async def _receive(self) -> Message:
        return {"type": "http.request", "body": self._body}

    async def _send(self, message: Message) -> None:
        if message["type"] != WHOLE_RESPONSE or self not in self._owner.connections:
            return
        body, rest = message["body"], message["rest"]
        if len(body) + sum(map(len, rest)) > ANSWER_BYTES_MAX:
            return
        data = b"".join((status_line(message["status"]), self._owner.date, message["head"], b"\r\n", body, *rest))
        try:
            self._unsent = data[self._socket.send(data) :]
        except OSError:  # full or broken: the node finds out which
            self._unsent = data
        self._received = self._body = b""
        self._owner.metrics.answered = True


def _without_access_control(http: HttpSettings) -> HttpSettings:
    """The settings of the application. It gets only requests that ``_SilentAuthorizer`` has admitted."""
    bytes_max = min(http.body_bytes_max, INFLATED_BYTES_MAX)
    return replace(http, access=AccessSettings(), console=False, body_bytes_max=bytes_max)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _log_stall(seconds: float) -> None:
    logger.warning("the event loop of a reader stood still for %d ms", int(seconds * 1000))


async def serve(stream: int, descriptors: int, memory: int) -> None:
    """Run on these file descriptors until the node is gone."""
    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=stream))
    try:
        settings = await read_frame(reader, SETTINGS)
        logs.configure(settings.log_level, settings.log_format)
        registry = await read_snapshot(reader)
        batch = await read_frame(reader, BATCH)
        copy = Copy(registry, batch, writer, memoryview(mmap.mmap(memory, 8)).cast("Q"))
        borrower = Borrower(copy, settings, socket.socket(fileno=descriptors))
        while borrower.follow(batch):
            batch = await read_frame(reader, BATCH)
        while True:  # to close first could lose what was given back
            await read_frame(reader, BATCH)
    except (asyncio.IncompleteReadError, ConnectionError):
        writer.close()


if __name__ == "__main__":
    tune_interpreter()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve(*map(int, sys.argv[1:])))

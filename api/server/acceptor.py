"""Accepts connections in batches, and admits them at the rate that the node can serve.

A storm, such as a mass redeploy or the loss of a member, is a storm of new connections. Accepting one is cheap, but
serving its first request costs as much as ten heartbeats. So the acceptor empties the kernel's backlog, and admits one
connection at a time. Between admissions, the event loop serves the other members and the clients that are already
connected, so new connections get the time that those leave.

Three of four admissions take the newest connection. In order of arrival, each would be served just as its client gives
up, and no work would succeed. A connection that has waited for ``SHED_SECONDS`` is shed: it gets HTTP 503 with
``Retry-After``, without being parsed, or is closed if it uses TLS. Probes and heartbeats without TLS go first.

A client that floods the node would always have the newest connection. So the further connections of a client that has
``WAITING_PER_CLIENT`` waiting are *surplus*. They have a queue of their own, which gets every other admission.

With very little CPU, even shedding can take all of it. The acceptor then applies *backpressure*: it shortens the
kernel's backlog, and accepts only when no connection waits. The kernel ignores further attempts, at no cost to this
process. That is the last resort, because it cannot tell a probe or a flood from other connections.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NamedTuple

from artemis.api.server.backlog import ITERATION_SECONDS, SHED_SECONDS, pop_fresh
from artemis.api.server.config import ServerConfig
from artemis.api.server.connection_limiter import ALWAYS_SERVED, RETRY_AFTER
from artemis.api.server.statuses import status_at
from artemis.api.service.limits import Client

logger = logging.getLogger(__name__)

BATCH_SIZE: Final = 128
"""Connections that are accepted or shed at once: a few milliseconds of work."""
WORK_PER_ADMISSION_S: Final = 0.005
"""A connection is admitted at least after this much work of the loop, so busy clients cannot keep new ones out."""
WAITING_MIN: Final = 8
"""This many connections may always wait, so that probes get in at ``connections_max``."""
WAITING_MAX: Final = 4_096
"""Connections that wait for admission. They also count towards ``connections_max``, for their file descriptors."""
WAITING_PER_CLIENT: Final = 16
KERNEL_BACKLOG: Final = 2048
SHED_PER_ADMISSION_MAX: Final = 8
"""Accepting and shedding this many connections costs about as much as serving one."""
SILENT_SECONDS: Final = 1
"""How long Linux holds back a connection that has sent nothing. Silent connections cost little, so hundreds would be
admitted in a moment. Their requests could then fill one iteration for longer than an election timeout."""
ERROR_PAUSE_SECONDS: Final = 0.1

_OVERLOADED: Final = b"this node is overloaded with new connections; retry later"
_OVERLOADED_RESPONSE: Final = (
    b"content-type: text/plain; charset=utf-8\r\ncontent-length: %d\r\n"
    b"retry-after: %b\r\nconnection: close\r\nx-artemis-outcome: not-applied\r\n\r\n%b"
) % (len(_OVERLOADED), RETRY_AFTER.encode(), _OVERLOADED)
"""Without its status line."""


class WaitingConnection(NamedTuple):
    """An accepted connection. Times are those of ``RequestAgeTracker.now``."""

    socket: socket.socket
    accepted_at: float
    made_after: float
    client: Client


class AdmissionQueue:
    """Connections that wait for admission. In both parts the oldest is first."""

    def __init__(self) -> None:
        self.urgent = deque[WaitingConnection]()
        self.ordinary = deque[WaitingConnection]()
        self._admitted = 0

    def __len__(self) -> int:
        return len(self.urgent) + len(self.ordinary)

    def pop_to_admit(self) -> WaitingConnection:
        self._admitted += 1
        return pop_fresh(self.urgent or self.ordinary, self._admitted)

    def pop_to_shed(self) -> WaitingConnection:
        return (self.ordinary or self.urgent).popleft()


class Acceptor:
    """Serves one listening socket until ``close``."""

    def __init__(
        self, listener: socket.socket, config: ServerConfig, connect: Callable[[float], asyncio.Protocol], *, tls: bool
    ) -> None:
        """``connect`` creates the protocol of a connection that its client made after the given time."""
        self._listener = listener
        self._config = config
        self._connect = connect
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._regular, self._surplus = AdmissionQueue(), AdmissionQueue()
        self._is_turn_of_surplus = False
        self._admissions_due = 0.0
        self._excess_shed = 0
        """The connections that were shed beyond ``SHED_PER_ADMISSION_MAX`` since the queues were last empty."""
        self._has_backpressure = False
        self._emptied_at = 0.0
        self._waiting_of = Counter[Client]()
        self._opening = set[asyncio.Task[object]]()
        self._next_iteration: asyncio.Handle | None = None
        self._pause: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        if sys.platform == "linux":
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, SILENT_SECONDS)
        self._listen()

    def close(self) -> None:
        """Stop listening, and shed the connections that wait. Idempotent."""
        if self._listener.fileno() < 0:
            return
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        for handle in (self._next_iteration, self._pause):
            if handle is not None:
                handle.cancel()
        while queue := self._regular or self._surplus:
            self._shed(queue.pop_to_shed())

    async def wait_opened(self) -> None:
        """Return when every admitted connection has its protocol."""
        if self._opening:
            await asyncio.wait(self._opening)

    def _listen(self) -> None:
        self._pause = None
        self._loop.add_reader(self._listener.fileno(), self._accept)
        self._accept()

    def _pause_listening(self) -> None:
        self._loop.remove_reader(self._listener.fileno())
        self._pause = self._loop.call_later(ERROR_PAUSE_SECONDS, self._listen)

    def _accept(self) -> None:
        tracker, limiter = self._config.age_tracker, self._config.limiter
        if limiter.free_files <= 0 < limiter.free_connections:
            # This worker is out of file descriptors, but the node has room: another worker takes the connection.
            tracker.backlogged.discard(self)
            self._pause_listening()
            return
        tracker.backlogged.add(self)
        if self._has_backpressure and self._waiting_of:
            self._loop.remove_reader(self._listener.fileno())
            return
        now = tracker.now()
        made_after = tracker.accepted_to
        if self._has_backpressure:  # the backlog refills so soon that the tracker hardly ever finds it empty
            made_after = max(made_after, min(self._emptied_at, tracker.read_to))
        for _ in range(min(self._room(), BATCH_SIZE)):
            try:
                connection, peer = self._listener.accept()
            except BlockingIOError:
                self._emptied_at = now
                tracker.backlogged.discard(self)
                break
            except ConnectionError:
                continue
            except OSError as exc:  # out of file descriptors or memory: the listener would stay readable
                logger.warning("cannot accept a connection: %s", exc.strerror)
                self._pause_listening()
                break
            self._add(WaitingConnection(connection, now, made_after, self._config.scheduler.resources.client_at(peer)))
        if self._has_backpressure:
            self._review_backpressure()
        if self._next_iteration is None:
            self._admit()

    def _review_backpressure(self) -> None:
        """Continue only while clients refill the kernel's backlog in the time that the previous ones took."""
        # A flooding address counts once, and an exempt one for each of its connections.
        clients = [*self._waiting_of, *[None] * self._waiting_of[None]]
        if len(clients) < WAITING_MIN // 2:
            self._has_backpressure = False
            self._listener.listen(KERNEL_BACKLOG)
            return
        for client in clients:  # they stand for those that the kernel has turned away, which are unknown
            self._config.scheduler.resources.pressure.on_turned_away(client)

    def _room(self) -> int:
        """How many more connections may wait."""
        waiting = len(self._regular) + len(self._surplus)
        limiter = self._config.limiter
        room = min(WAITING_MAX - waiting, limiter.free_connections, limiter.free_files)
        return max(room, WAITING_MIN - waiting)

    def _add(self, connection: WaitingConnection) -> None:
        is_urgent = True  # on a quiet node it is admitted at once, and not worth inspecting
        if self._waiting_of or self._config.scheduler.backlog.is_congested:
            method, path = self._peek_request(connection.socket)
            is_urgent = path in ALWAYS_SERVED or self._config.is_heartbeat(method, path)
            if path in ALWAYS_SERVED and not self._waiting_of:
                self._admissions_due += 1  # on a port of their own, probes never wait for the backlog
        self._config.limiter.waiting += 1
        self._waiting_of[connection.client] += 1
        is_surplus = connection.client is not None and self._waiting_of[connection.client] > WAITING_PER_CLIENT
        queue = self._surplus if is_surplus else self._regular
        part = queue.urgent if is_urgent else queue.ordinary
        part.append(connection)
        if self._surplus and len(self._regular) + len(self._surplus) > WAITING_MAX - BATCH_SIZE:
            # Make room for the next batch, or a flood would keep others in the kernel's backlog.
            self._shed(self._surplus.pop_to_shed())

    def _remove(self, connection: WaitingConnection) -> None:
        self._config.limiter.waiting -= 1
        self._waiting_of[connection.client] -= 1
        if not self._waiting_of[connection.client]:
            del self._waiting_of[connection.client]

    def _admit(self, worked_before_s: float | None = None) -> None:
        """``worked_before_s``: the loop's CPU time at the previous iteration, if connections were waiting then."""
        scheduler = self._config.scheduler
        worked_s = scheduler.worked()
        if worked_before_s is None:
            self._excess_shed = 0
        else:
            # While requests are late, a new client would only displace another, at the cost of a reconnection.
            interval_s = ITERATION_SECONDS if scheduler.backlog.is_late else WORK_PER_ADMISSION_S
            self._admissions_due += min(worked_s - worked_before_s, ITERATION_SECONDS) / interval_s
        if not scheduler.backlog.is_congested:
            # A connection needs about four iterations to get to its handler. They are short unless there is other work.
            self._admissions_due += 1 if worked_before_s is None else 1 / 4
        while self._admissions_due >= 1:
            self._admissions_due -= 1
            preferred = self._surplus if self._is_turn_of_surplus else self._regular
            self._is_turn_of_surplus = not self._is_turn_of_surplus
            if queue := preferred or self._regular or self._surplus:
                self._open(queue.pop_to_admit())
                self._excess_shed = max(-WAITING_MAX, self._excess_shed - SHED_PER_ADMISSION_MAX)
        self._shed_overdue(self._regular)
        self._shed_overdue(self._surplus)
        if self._excess_shed >= 4 * BATCH_SIZE and not self._has_backpressure:
            self._has_backpressure = True
            self._listener.listen(WAITING_MIN)
        is_waiting = bool(self._waiting_of)
        self._next_iteration = self._loop.call_soon(self._admit, worked_s) if is_waiting else None
        is_backlogged = self._has_backpressure or self in self._config.age_tracker.backlogged
        if not is_waiting and self._pause is None and is_backlogged:
            self._listen()  # another worker may have emptied the backlog, and the poll would not report that

    def _shed_overdue(self, queue: AdmissionQueue) -> None:
        accepted_by = self._config.age_tracker.now() - SHED_SECONDS
        for part in (queue.urgent, queue.ordinary):
            for _ in range(BATCH_SIZE):
                if not part or part[0].accepted_at > accepted_by:
                    break
                connection = part.popleft()
                if queue is self._regular:
                    self._excess_shed += 1
                    self._config.scheduler.resources.pressure.on_turned_away(connection.client)
                self._shed(connection)

    def _peek_request(self, connection: socket.socket) -> tuple[str, str]:
        """The method and the path of the first request. Both are empty if they cannot be read."""
        if self._tls:
            return "", ""
        try:
            line = connection.recv(1024, socket.MSG_PEEK | socket.MSG_DONTWAIT).decode("latin-1")
        except OSError:
            return "", ""
        method, _, rest = line.partition(" ")
        path = rest.partition(" ")[0].partition("?")[0]
        return method, path

    def _open(self, connection: WaitingConnection) -> None:
        self._remove(connection)
        task = self._loop.create_task(self._serve(connection))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    async def _serve(self, connection: WaitingConnection) -> None:
        try:
            await self._loop.connect_accepted_socket(lambda: self._connect(connection.made_after), connection.socket)
        except OSError:  # the client has already reset it
            connection.socket.close()

    def _shed(self, waiting: WaitingConnection) -> None:
        self._remove(waiting)
        self._config.scheduler.resources.shed += 1
        self._config.scheduler.resources.pressure.unserved_connections += 1
        with waiting.socket as connection, suppress(OSError):
            if not self._tls:
                # Closing with unread bytes would reset the connection, and discard the response.
                target = connection.recv(64 * 1024, socket.MSG_DONTWAIT)[:64].partition(b" ")[2]
                status = HTTPStatus(status_at(target.decode("latin-1"), HTTPStatus.SERVICE_UNAVAILABLE))
                line = b"HTTP/1.1 %d %b\r\n" % (status, status.phrase.encode())
                connection.send(line + _OVERLOADED_RESPONSE, socket.MSG_DONTWAIT)

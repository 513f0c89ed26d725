"""Accepts connections in batches. The work queue decides when each is *admitted*, which starts reading from it.

A mass redeploy, or the loss of a member, is a storm of new connections. Accepting one is cheap, but serving its first
request costs as much as ten heartbeats. A connection that has waited ``OVERDUE_S`` for admission is shed: it gets HTTP
503 with ``Retry-After``, without being parsed, or is closed if it uses TLS.

With little CPU, even shedding can take all of it. So when more clients wait than can be admitted in time, the acceptor
applies *backpressure*: it shortens the kernel's backlog, and accepts only when no connection waits. The kernel ignores
further attempts, at no cost to this process. The drawback is that the kernel treats health probes, floods and ordinary
clients alike.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from artemis.api.load.queue import CONNECTION_S, LATE_S, MAY_RENEW, OVERDUE_S, Account, Kind
from artemis.api.server.config import ServerConfig
from artemis.api.server.connection_limiter import Peer, shed_response

logger = logging.getLogger(__name__)

BATCH_SIZE: Final = 128
"""Connections that are accepted or shed at once: a few milliseconds of work."""
WAITING_MIN: Final = 8
"""This many connections may always wait, so that health probes are served even at ``connections_max``."""
WAITING_MAX: Final = 4_096
"""Maximum number of connections that wait for admission. Each holds a file descriptor, so they also count towards
``connections_max``."""
KERNEL_BACKLOG: Final = 2048
SILENT_S: Final = 1
"""How long Linux delays the accept of a connection that has sent nothing (``TCP_DEFER_ACCEPT``).

Without the delay, hundreds of silent connections would be admitted at once, because admitting them is cheap. Their
requests could then arrive together and block one event-loop iteration for longer than an election timeout.
"""
REVIEW_S: Final = 0.25
"""The interval at which overdue connections are shed, and a paused listener is tried again."""


class WaitingConnection(NamedTuple):
    """An accepted connection that is not admitted yet."""

    accepted_at: float
    account: Account
    may_renew: bool
    withdraw: Callable[[], None]
    """Removes its admission from the work queue."""


class Acceptor:
    """Serves one listening socket until ``close``."""

    def __init__(
        self, listener: socket.socket, config: ServerConfig, connect: Callable[[float], asyncio.Protocol], *, tls: bool
    ) -> None:
        """``connect`` creates a connection's protocol, given the earliest time when the client can have connected."""
        self._listener = listener
        self._config = config
        self._connect = connect
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._queue = config.resources.queue
        self._waiting = OrderedDict[socket.socket, WaitingConnection]()
        """The connections that wait for admission, oldest first."""
        self._waiting_of = Counter[Account]()
        self._has_backpressure = False
        self._emptied_at = self._refilled_at = 0.0
        self._opening = set[asyncio.Task[object]]()
        self._is_listening = False
        self._timer: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        if sys.platform == "linux":
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, SILENT_S)
        self._accept()

    def close(self) -> None:
        """Stop listening, and shed the connections that wait. Idempotent."""
        if self._listener.fileno() < 0:
            return
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        if self._timer is not None:
            self._timer.cancel()
        for connection in list(self._waiting):
            self._shed(connection)

    async def wait_opened(self) -> None:
        """Return when every admitted connection has its protocol."""
        if self._opening:
            await asyncio.wait(self._opening)

    def _set_listening(self, is_listening: bool) -> None:
        if is_listening and not self._is_listening:
            self._loop.add_reader(self._listener.fileno(), self._accept)
        elif self._is_listening and not is_listening:
            self._loop.remove_reader(self._listener.fileno())
        self._is_listening = is_listening

    def _accept(self) -> None:
        if self._listener.fileno() < 0:
            return
        tracker, limiter = self._config.age_tracker, self._config.limiter
        if limiter.free_files <= 0 < limiter.free_connections:
            # This worker is out of file descriptors, but the node has room: another worker takes the connection.
            tracker.backlogged.discard(self)
            self._set_listening(False)
        elif self._has_backpressure and self._waiting:
            tracker.backlogged.add(self)
            self._set_listening(False)
        else:
            self._set_listening(True)
            self._accept_batch()
        # A timer is needed, because no socket event signals that a connection storm has ended, or that another worker
        # has emptied the kernel's backlog.
        is_settled = self._is_listening and not (self._waiting or self._has_backpressure or self in tracker.backlogged)
        if self._timer is None and not is_settled:
            self._timer = self._loop.call_later(REVIEW_S, self._review)

    def _accept_batch(self) -> None:
        tracker = self._config.age_tracker
        tracker.backlogged.add(self)
        now = tracker.now()
        made_after = tracker.accepted_to
        if self._has_backpressure:
            # ``accepted_to``, the lower bound on connect times, advances only when the tracker finds the kernel's
            # backlog empty. That is rare under backpressure, so also use the time at which we last emptied it.
            made_after = max(made_after, min(self._emptied_at, tracker.read_to))
        if len(self._waiting) > WAITING_MAX - BATCH_SIZE:
            self._shed_flood()
        clients = set()
        for _ in range(min(self._room(), self._batch_size())):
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
                self._set_listening(False)
                break
            clients.add(self._add(connection, peer, now, made_after).owner)
        self._update_backpressure(len(clients), now)

    def _update_backpressure(self, new_clients: int, now: float) -> None:
        """Turn backpressure on or off.

        This counts clients rather than connections, so that a flood from one address cannot lock others out.
        """
        share = self._queue.cpu_share
        if not self._has_backpressure:
            # The less CPU a process gets, the larger the part of it that Raft takes. So ``clients_max``, which is
            # already proportional to the CPU share, is multiplied by the share again.
            admissible = WAITING_MIN if share.is_scarce else max(BATCH_SIZE, self._queue.clients_max * share.value)
            if len(self._waiting_of) > admissible:
                self._has_backpressure = True
                self._refilled_at = now
                # Keep the backlog short: a connection waits there until all earlier ones are admitted, and its request
                # must not have timed out by then.
                self._listener.listen(2 if share.is_scarce else WAITING_MIN)
        elif new_clients > 1:  # the kernel's backlog refilled while the previous batch waited for admission
            self._refilled_at = now
            for _ in range(new_clients):  # an estimate: the kernel does not report the clients it turned away
                self._config.resources.pressure.on_turned_away(None)
        elif now - self._refilled_at >= LATE_S:
            self._has_backpressure = False
            self._listener.listen(KERNEL_BACKLOG)

    def _batch_size(self) -> int:
        return max(2 * WAITING_MIN, int(BATCH_SIZE * self._queue.cpu_share.value))

    def _room(self) -> int:
        """How many more connections may wait."""
        limiter = self._config.limiter
        room = min(WAITING_MAX - len(self._waiting), limiter.free_connections, limiter.free_files)
        return max(room, WAITING_MIN - len(self._waiting))

    def _add(self, connection: socket.socket, peer: Peer, now: float, made_after: float) -> Account:
        """Admit a connection, or queue its admission."""
        accounts = self._config.accounts_at(peer)
        account = accounts["connection"]
        if not self._queue.is_congested:
            self._open(connection, made_after)
            return account
        kind = self._peek(connection)
        if kind == "probe" and not self._waiting:  # prioritize a health probe, unless it may be part of a flood
            account = accounts["probe"]
        elif kind in ("probe", "renewal"):
            account = accounts["urgent-connection"]
        withdraw = account.start_later(partial(self._admit, connection, made_after))
        self._waiting[connection] = WaitingConnection(now, account, kind in MAY_RENEW, withdraw)
        self._waiting_of[account] += 1
        self._config.limiter.waiting += 1
        return account

    def _remove(self, connection: socket.socket) -> WaitingConnection:
        waiting = self._waiting.pop(connection)
        self._config.limiter.waiting -= 1
        self._waiting_of[waiting.account] -= 1
        if not self._waiting_of[waiting.account]:
            del self._waiting_of[waiting.account]
        return waiting

    def _peek(self, connection: socket.socket) -> Kind:
        """Peek at a connection's first bytes, and return their scheduling class in the work queue."""
        try:
            data = connection.recv(1024, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except OSError:
            return "request"
        return "handshake" if self._tls and data else self._config.kind_of_unparsed(data)

    def _admit(self, connection: socket.socket, made_after: float) -> None:
        self._remove(connection)
        self._open(connection, made_after)
        self._shed_overdue()
        if not self._waiting and (self._has_backpressure or self in self._config.age_tracker.backlogged):
            self._loop.call_soon(self._accept)

    def _open(self, connection: socket.socket, made_after: float) -> None:
        self._queue.spend(CONNECTION_S)
        task = self._loop.create_task(self._serve(connection, made_after))
        self._opening.add(task)
        task.add_done_callback(self._opening.discard)

    async def _serve(self, connection: socket.socket, made_after: float) -> None:
        try:
            await self._loop.connect_accepted_socket(lambda: self._connect(made_after), connection)
        except OSError:  # the client has already reset it
            connection.close()

    def _review(self) -> None:
        self._timer = None
        self._shed_overdue()
        self._accept()

    def _shed_overdue(self) -> None:
        now = self._config.age_tracker.now()
        for _ in range(min(len(self._waiting), self._batch_size())):
            connection, waiting = next(iter(self._waiting.items()))
            if now - waiting.accepted_at < OVERDUE_S:
                break
            self._shed(connection)

    def _shed_flood(self) -> None:
        """Shed connections of the client with the most waiting, so that other clients can leave the kernel backlog."""
        ((largest, _),) = self._waiting_of.most_common(1)
        connections = [connection for connection, each in self._waiting.items() if each.account is largest]
        for connection in connections[:BATCH_SIZE]:
            self._shed(connection)

    def _shed(self, connection: socket.socket) -> None:
        waiting = self._remove(connection)
        waiting.withdraw()
        self._config.resources.shed += 1
        if waiting.may_renew:
            self._config.resources.pressure.on_turned_away(waiting.account.client)
        with connection, suppress(OSError):
            if not self._tls:
                # Closing with unread bytes would reset the connection, and discard the response.
                target = connection.recv(64 * 1024, socket.MSG_DONTWAIT)[:64].partition(b" ")[2]
                reason = "this node is overloaded with new connections; retry later"
                connection.send(shed_response(target.decode("latin-1"), reason), socket.MSG_DONTWAIT)

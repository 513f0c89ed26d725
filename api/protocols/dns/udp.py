"""DNS over UDP."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import Counter
from time import monotonic
from typing import Any

from dns.rcode import Rcode

from artemis.api.protocols.dns.access import ClientPolicy
from artemis.api.protocols.dns.responder import Responder
from artemis.api.protocols.dns.wire import QUESTION_BYTES_MAX, empty_response, is_query

READ_BATCH_SIZE = 64
"""Datagrams handled per event-loop iteration, so that TCP connections are not starved."""
PENDING_MAX = 2_000
"""Queries that may wait for the node. Further ones are dropped."""
BUFFER_BYTES = 1 << 20

_IP_PKTINFO = 8
"""Linux's value; the socket module of Python 3.11 lacks the constant."""
_ANCILLARY_BYTES = 64

Ancillary = list[tuple[int, int, bytes]]
"""Control messages with the local address that a query arrived at. The response must be sent from it."""


class UdpServer:
    """Serves the queries on one UDP socket."""

    def __init__(self, sock: socket.socket, responder: Responder, policy: ClientPolicy, ignored: Counter[str]) -> None:
        """``ignored`` counts, by reason, the queries that were dropped, refused or redirected to TCP."""
        self._sock = sock
        self._responder = responder
        self._policy = policy
        self._ignored = ignored
        self._pending: set[asyncio.Task[None]] = set()
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        elif sys.platform == "linux":
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)

    def read(self) -> None:
        """Handle the datagrams that have arrived. Call it when the socket is readable."""
        now = monotonic()
        for _ in range(READ_BATCH_SIZE):
            try:
                message, ancillary, _, peer = self._sock.recvmsg(QUESTION_BYTES_MAX, _ANCILLARY_BYTES)
            except BlockingIOError:
                return
            if not is_query(message):
                self._ignored["unreadable"] += 1
            elif not self._policy.is_allowed(peer[0]):
                self._ignored["not-allowed"] += 1
                self._send(empty_response(message, Rcode.REFUSED), ancillary, peer)
            elif not self._policy.admits(now, peer):
                self._ignored["limited"] += 1
                self._send(empty_response(message, Rcode.NOERROR, truncated=True), ancillary, peer)
            else:
                response = self._responder.cached(message, now, over_tcp=False)
                if response is not None:
                    self._send(response, ancillary, peer)
                elif len(self._pending) < PENDING_MAX:
                    task = asyncio.ensure_future(self._respond(message, ancillary, peer))
                    self._pending.add(task)
                    task.add_done_callback(self._pending.discard)
                else:
                    self._ignored["overloaded"] += 1

    async def _respond(self, message: bytes, ancillary: Ancillary, peer: Any) -> None:
        self._send(await self._responder.resolve(message, over_tcp=False), ancillary, peer)

    def _send(self, response: bytes, ancillary: Ancillary, peer: Any) -> None:
        try:
            self._sock.sendmsg((response,), ancillary, 0, peer)
        except OSError:
            # No route to the client, or the send buffer is full. Clients retry.
            self._ignored["unsendable"] += 1

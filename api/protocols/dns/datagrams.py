"""Questions over UDP."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections import Counter
from time import monotonic
from typing import Any

from dns.rcode import Rcode

from artemis.api.protocols.dns.answers import Answers
from artemis.api.protocols.dns.clients import Clients
from artemis.api.protocols.dns.packets import QUESTION_BYTES_MAX, bare, is_question, over_tcp_please

READ_AT_ONCE = 64
"""Datagrams before connections get their turn."""
WAITING_MAX = 2_000
"""Questions that wait for the node. Further ones are dropped."""
BUFFER_BYTES = 1 << 20

_IP_PKTINFO = 8
"""Of Linux. Python has no name for it."""
_ANCILLARY_BYTES = 64

Ancillary = list[tuple[int, int, bytes]]
"""Says at which of the machine's addresses a question arrived. Its answer must come from there."""


class Datagrams:
    """Answers what arrives at one socket."""

    def __init__(self, sock: socket.socket, answers: Answers, clients: Clients, ignored: Counter[str]) -> None:
        """``ignored`` counts the questions without a real answer, by reason."""
        self._sock = sock
        self._answers = answers
        self._clients = clients
        self._ignored = ignored
        self._waiting: set[asyncio.Task[None]] = set()
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        elif sys.platform == "linux":
            sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)

    def read(self) -> None:
        """Answer what has arrived. Call it when the socket is readable."""
        now = monotonic()
        for _ in range(READ_AT_ONCE):
            try:
                message, asked, _, peer = self._sock.recvmsg(QUESTION_BYTES_MAX, _ANCILLARY_BYTES)
            except BlockingIOError:
                return
            if not is_question(message):
                self._ignored["unreadable"] += 1
            elif not self._clients.may_ask(peer[0]):
                self._ignored["not-allowed"] += 1
                self._send(bare(message, Rcode.REFUSED), asked, peer)
            elif not self._clients.admits(now, peer):
                self._ignored["limited"] += 1
                self._send(over_tcp_please(message), asked, peer)
            else:
                answer = self._answers.kept(message, now, over_tcp=False)
                if answer is not None:
                    self._send(answer, asked, peer)
                elif len(self._waiting) < WAITING_MAX:
                    task = asyncio.ensure_future(self._answer(message, asked, peer))
                    self._waiting.add(task)
                    task.add_done_callback(self._waiting.discard)
                else:
                    self._ignored["overloaded"] += 1

    async def _answer(self, message: bytes, asked: Ancillary, peer: Any) -> None:
        self._send(await self._answers.make(message, over_tcp=False), asked, peer)

    def _send(self, answer: bytes, asked: Ancillary, peer: Any) -> None:
        try:
            self._sock.sendmsg((answer,), asked, 0, peer)
        except OSError:
            # No way to the client, or no room in the network card. Clients ask again.
            self._ignored["unsendable"] += 1

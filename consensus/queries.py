"""Lets the API layer ask the other members for what only they know, such as their watchers.

Queries do not use HTTP, because a node cannot pass on its caller's credentials: a node-local admin token or a client
certificate is valid only at the node to which it was presented. The connections between members are authenticated
already. Queries share them with Raft, so their size, number and rate are limited. They need no leader and change no
state.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import count

from artemis.consensus.messages import Message, Query, QueryReply
from artemis.errors import Unavailable

log = logging.getLogger("artemis.consensus")

PAYLOAD_BYTES_MAX = 128 * 1024
RUNNING_MAX = 4
"""Maximum number of queries that a node has in flight, and maximum number that it serves at once for each peer."""
PAUSE_S = 0.25
"""How long a query counts as in flight after its end. That limits the rate."""
TIMEOUT_S = 2.0

QueryHandler = Callable[[bytes], Awaitable[bytes]]
"""Returns the reply to a query. May raise ``Unavailable``."""


class MemberQueries:
    """Sends the queries of one node, and serves those of its peers."""

    def __init__(self, send: Callable[[str, Message], None], can_query: Callable[[str], bool]) -> None:
        """``can_query``: whether a peer is connected, and the format gate accepts it."""
        self.handler: QueryHandler | None = None
        self._send = send
        self._can_query = can_query
        self._numbers = count(secrets.randbits(48))  # a late reply to an earlier process must match no query
        self._slots = asyncio.Semaphore(RUNNING_MAX)
        self._awaited: dict[tuple[str, int], asyncio.Future[bytes | None]] = {}
        self._serving: dict[asyncio.Task[None], str] = {}
        """The peer that each running handler serves."""

    async def ask(self, peers: Iterable[str], payload: bytes, timeout_s: float = TIMEOUT_S) -> dict[str, bytes]:
        """Return the replies of those ``peers`` that respond in time. Raises ``Unavailable`` if this node is busy."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._slots.acquire()
        except TimeoutError:
            raise Unavailable("too many requests are waiting for the other members", definite=True) from None
        loop = asyncio.get_running_loop()
        number = next(self._numbers)
        replies = {peer: loop.create_future() for peer in peers if self._can_query(peer)}
        try:
            for peer, reply in replies.items():
                self._awaited[peer, number] = reply
                self._send(peer, Query(number, payload))
            if replies:
                await asyncio.wait(replies.values(), timeout=timeout_s)
        finally:
            for peer in replies:
                self._awaited.pop((peer, number), None)
            loop.call_later(PAUSE_S, self._slots.release)
        return {peer: reply.result() for peer, reply in replies.items() if reply.done() and reply.result() is not None}

    def on_message(self, peer: str, message: Query | QueryReply) -> None:
        if isinstance(message, QueryReply):
            if (reply := self._awaited.pop((peer, message.number), None)) is not None:
                reply.set_result(message.payload)
        elif self.handler is None or Counter(self._serving.values())[peer] >= RUNNING_MAX:
            self._send(peer, QueryReply(message.number, None))
        else:
            task = asyncio.ensure_future(self._serve(self.handler, peer, message))
            self._serving[task] = peer
            task.add_done_callback(self._serving.pop)

    async def _serve(self, handler: QueryHandler, peer: str, query: Query) -> None:
        payload = None
        with suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(TIMEOUT_S):
                payload = await handler(query.payload)
        if payload is not None and len(payload) > PAYLOAD_BYTES_MAX:
            log.error("the reply to a query of %s has %d bytes, and is not sent", peer, len(payload))
            payload = None
        self._send(peer, QueryReply(query.number, payload))

    def close(self) -> None:
        """Stop serving queries."""
        self.handler = None
        for task in self._serving:
            task.cancel()

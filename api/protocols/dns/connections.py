"""Questions over TCP: each with its length before it, several at a time, answered in any order (RFC 7766)."""

from __future__ import annotations

import asyncio
from collections import Counter
from time import monotonic

from artemis.api.protocols.dns.answers import Answers
from artemis.api.protocols.dns.clients import Clients
from artemis.api.protocols.dns.packets import QUESTION_BYTES_MAX, is_question
from artemis.api.server.limits import Budget, LimitReached

CONNECTIONS_MAX = 200
IDLE_SECONDS = 10.0
"""Time without a complete question, or with unread answers, after which a connection is closed."""
WAITING_MAX = 8
"""Questions of one connection that wait for the node. Further ones are read later."""


class Connections:
    """All connections of the server."""

    def __init__(self, answers: Answers, clients: Clients, budget: Budget, ignored: Counter[str]) -> None:
        """``budget``: their number. ``ignored`` counts those that were refused, by reason."""
        self._answers = answers
        self._clients = clients
        self._budget = budget
        self._ignored = ignored

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection until it ends."""
        peer = writer.get_extra_info("peername")
        if not self._clients.may_ask(peer[0]):
            self._ignored["not-allowed"] += 1
            writer.transport.abort()
            return
        client = self._clients.client_at(peer)
        try:
            self._budget.take(client)
        except LimitReached:
            self._ignored["overloaded"] += 1
            writer.transport.abort()
            return
        waiting: set[asyncio.Task[None]] = set()
        try:
            await self._answer_all(reader, writer, waiting)
        except asyncio.IncompleteReadError:
            # The client has asked everything, and may still read.
            await asyncio.gather(*waiting)
            writer.close()
        except (ConnectionError, TimeoutError):
            writer.transport.abort()
        finally:
            self._budget.give(client)
            for task in waiting:
                task.cancel()

    async def _answer_all(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, waiting: set[asyncio.Task[None]]
    ) -> None:
        """Raises ``IncompleteReadError`` at the end of the questions, ``ConnectionError`` and ``TimeoutError``."""
        while True:
            async with asyncio.timeout(IDLE_SECONDS):
                await writer.drain()
                size = int.from_bytes(await reader.readexactly(2), "big")
                message = await reader.readexactly(min(size, QUESTION_BYTES_MAX))
            if size > QUESTION_BYTES_MAX or not is_question(message):
                raise ConnectionError("this is no question")
            answer = self._answers.kept(message, monotonic(), over_tcp=True)
            if answer is not None:
                _write(writer, answer)
                continue
            task = asyncio.ensure_future(self._answer(message, writer))
            waiting.add(task)
            task.add_done_callback(waiting.discard)
            if len(waiting) >= WAITING_MAX:
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)

    async def _answer(self, message: bytes, writer: asyncio.StreamWriter) -> None:
        _write(writer, await self._answers.make(message, over_tcp=True))


def _write(writer: asyncio.StreamWriter, answer: bytes) -> None:
    writer.write(len(answer).to_bytes(2, "big") + answer)

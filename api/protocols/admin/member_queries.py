"""Typed queries to the other members, for cluster-wide lists of which each member holds a part, such as watchers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.consensus.queries import PAYLOAD_BYTES_MAX, TIMEOUT_S, MemberQueries
from artemis.errors import Unavailable

ROWS_BYTES_MAX = PAYLOAD_BYTES_MAX - 1024

Q = TypeVar("Q", bound=msgspec.Struct)
T = TypeVar("T")


class QueryRouter:
    """Encodes the queries of this node, and passes incoming queries to the handler for their type."""

    def __init__(self, node: ReplicatedRegistry, queries: MemberQueries | None) -> None:
        """``queries`` is None outside the consensus process."""
        self._node = node
        self._queries = queries
        self._handlers: dict[type, Callable[[Any], Awaitable[object]]] = {}
        if queries is not None:
            queries.handler = self._reply

    def handle(self, kind: type[Q], handler: Callable[[Q], Awaitable[object]]) -> None:
        """Serve the queries of a tagged struct type."""
        self._handlers[kind] = handler

    async def ask_peers(
        self, query: msgspec.Struct, reply_type: type[T], timeout_s: float = TIMEOUT_S
    ) -> tuple[dict[str, T], list[str]]:
        """Return the replies by member, and the members that did not reply.

        Raises ``Unavailable`` if this node is busy.
        """
        peers = sorted(peer.node_id for peer in self._node.status().peers)
        replies: dict[str, T] = {}
        if peers and self._queries is not None:
            encoded = await self._queries.ask(peers, msgspec.msgpack.encode(query), timeout_s)
            for peer, reply in encoded.items():
                with suppress(msgspec.DecodeError):  # the member is then reported as missing
                    replies[peer] = msgspec.msgpack.decode(reply, type=reply_type)
        return replies, [peer for peer in peers if peer not in replies]

    async def _reply(self, payload: bytes) -> bytes:
        for kind, handler in self._handlers.items():
            try:
                query: object = msgspec.msgpack.decode(payload, type=kind)
            except msgspec.DecodeError:
                continue
            return msgspec.msgpack.encode(await handler(query))
        raise Unavailable("this version does not know the query", definite=True)


def rows_for_reply(rows: Iterable[T]) -> list[T]:
    """The leading rows that fit into one reply."""
    fitting: list[T] = []
    size = 0
    for row in rows:
        size += len(msgspec.msgpack.encode(row))
        if size > ROWS_BYTES_MAX:
            break
        fitting.append(row)
    return fitting

"""Digests of responses, with which a blocking query tells whether a change concerns it.

An index moves with every change of a service or of the catalog, but ``?passing``, ``?tag=`` and the list of service
names show only a few of those. A digest only saves responses: whenever there is none, the query wakes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from hashlib import blake2b
from typing import NamedTuple

from artemis.api.http.requests import ApiRequest
from artemis.api.http.streaming import Piece
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.work import WorkStopped, with_deadline

INSTANCES_MAX = 5_000
"""Responses that are made from more instances get no digest. Most changes concern them anyway."""
RESPONSE_BYTES_MAX = 4 * 1024 * 1024
DEADLINE_S = 1.0
RUNNING_MAX = 32
TASKS_MAX = 1_000
"""Digests that are computed or queued. One change can concern many different queries at once."""
CACHE_BYTES_MAX = 1024 * 1024


class Digest(NamedTuple):
    value: bytes | None
    """None if the response is too expensive."""
    is_exact: bool = True
    """False if the index moved meanwhile, so that the response may mix several states."""


class ResponseDigests:
    """Computes each digest once for all clients that send the same query."""

    def __init__(self) -> None:
        self._digests: BoundedCache[bytes, Digest] = BoundedCache(
            CACHE_BYTES_MAX, lambda _key, _digest: ENTRY_OVERHEAD_BYTES
        )
        self._tasks: dict[bytes, asyncio.Task[Digest]] = {}
        self._running = asyncio.Semaphore(RUNNING_MAX)

    async def of(
        self, request: ApiRequest, index: Callable[[], int], body: Callable[[], AsyncIterator[Piece]]
    ) -> Digest:
        """The digest of ``body`` at the current ``index``."""
        query = [each for each in request.query if each[0] not in ("index", "wait", "token")]
        if any(name == "filter" for name, _ in query):
            return Digest(None)  # a filter may be expensive, so it runs only within the limits of a request
        at = index()
        identity = request.scope["raw_path"], query, request.grant.read_scope, at
        key = blake2b(repr(identity).encode(), digest_size=16).digest()
        if (digest := self._digests.get(key)) is not None:
            return digest
        if key not in self._tasks:
            if len(self._tasks) >= TASKS_MAX:
                return Digest(None)
            self._tasks[key] = asyncio.ensure_future(self._compute(key, lambda: index() == at, body))
        return await asyncio.shield(self._tasks[key])

    async def _compute(
        self, key: bytes, is_current: Callable[[], bool], body: Callable[[], AsyncIterator[Piece]]
    ) -> Digest:
        try:
            # The deadline includes the time in the queue, which delays the queries whose response has changed.
            async with asyncio.timeout(DEADLINE_S), self._running:
                value = await with_deadline(_digest_of(body()), DEADLINE_S)
        except (WorkStopped, TimeoutError):
            value = None
        finally:
            del self._tasks[key]
        self._digests.put(key, digest := Digest(value, is_current()))
        return digest


async def _digest_of(pieces: AsyncIterator[Piece]) -> bytes | None:
    digest, size = blake2b(digest_size=16), 0
    async for piece in pieces:
        size += len(piece)
        if size > RESPONSE_BYTES_MAX:
            return None
        digest.update(piece)
    return digest.digest()

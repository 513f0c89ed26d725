"""Counts the memory of large response bodies, which many connections may share.

A cached body is one object, however many clients download it. So it counts once towards ``held_bytes_max``, from the
first slow reader until the last one ends. The cache may have replaced it long before.

For the share of one client (``client_percent_max``), a body belongs to one of its readers, the *payer*. When that
reader ends, the next one pays. So no client can keep more than its share in memory by joining the downloads of others.
"""

from __future__ import annotations

from asyncio import Transport
from dataclasses import dataclass, field
from typing import NamedTuple

from artemis.api.load.limits import LimitReached, ResourceLimit
from artemis.api.load.queue import Client


class BodyId(NamedTuple):
    """Identifies a ``bytes`` object without keeping it alive. It is unique while a transport is sending the object."""

    address: int
    size: int

    @classmethod
    def of(cls, body: bytes) -> BodyId:
        return cls(id(body), len(body))


@dataclass(slots=True)
class _Body:
    amount: int
    """What was acquired for the body. It is less than its size if that exceeds a client's share."""
    readers: dict[Transport, Client] = field(default_factory=dict)
    """The oldest first. The first one is the payer."""


class SharedBodies:
    """The bodies that the slow clients of one process are reading."""

    def __init__(self, memory: ResourceLimit) -> None:
        self._memory = memory
        self._bodies: dict[BodyId, _Body] = {}

    def __contains__(self, body: BodyId) -> bool:
        return body in self._bodies

    def add(self, body: BodyId, amount: int) -> None:
        """Add a body for which its first reader, who joins next, has acquired ``amount``."""
        self._bodies[body] = _Body(amount)

    def join(self, body: BodyId, transport: Transport, client: Client) -> None:
        self._bodies[body].readers[transport] = client

    def is_paid_by(self, body: BodyId, client: Client) -> bool:
        return next(iter(self._bodies[body].readers.values())) == client

    def leave(self, body: BodyId, transport: Transport) -> list[Transport]:
        """Remove a reader. Returns the readers that have to be disconnected, because their client cannot pay."""
        found = self._bodies.get(body)
        if found is None or transport not in found.readers:
            return []
        payer = next(iter(found.readers.values()))
        del found.readers[transport]
        if found.readers and self.is_paid_by(body, payer):
            return []

        self._memory.release(payer, found.amount)
        unable: list[Transport] = []
        while found.readers:
            reader, client = next(iter(found.readers.items()))
            try:
                self._memory.acquire(client, found.amount)
            except LimitReached:
                del found.readers[reader]
                unable.append(reader)
            else:
                return unable
        del self._bodies[body]
        return unable

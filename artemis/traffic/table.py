"""Rows of the management plane by key and by service."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Set
from typing import Generic, Protocol, TypeVar
from zlib import crc32

import msgspec

from artemis.traffic.model import Group, RouteRule


class RowKey(Protocol):
    """The key of a row."""

    @property
    def service_id(self) -> str:
        """The canonical id of the row's service, or an empty string."""


K = TypeVar("K", bound=RowKey)
R = TypeVar("R", bound=msgspec.Struct)
D = TypeVar("D", bound=Group | RouteRule)

_encoder = msgspec.msgpack.Encoder()


class Table(dict[K, R], Generic[K, R]):
    """Rows with their size and digest. Change it with ``put`` and ``drop`` only."""

    def __init__(self) -> None:
        super().__init__()
        self.size_bytes = 0
        """Size of all encoded rows. Read only."""
        self.digest = 0
        """Sum of the checksums of all rows. Read only."""
        self.service_digests: dict[str, int] = {}
        """The share of each service in ``digest``. Read only."""
        self._of_service: dict[str, dict[K, None]] = {}

    @property
    def services(self) -> Set[str]:
        """Canonical ids of the services that have a row."""
        return self._of_service.keys()

    def of_service(self, service_id: str) -> list[R]:
        """The rows of a service (canonical id), in order of their creation."""
        return [self[key] for key in self._of_service.get(service_id, ())]

    def put(self, key: K, row: R) -> None:
        """Add a row, or replace the one with its key."""
        if key not in self:
            self._of_service.setdefault(key.service_id, {})[key] = None
        self._count(key, self.get(key), -1)
        self._count(key, row, 1)
        self[key] = row

    def drop(self, key: K) -> R | None:
        """Remove and return a row, or return None if it does not exist."""
        row = self.pop(key, None)
        self._count(key, row, -1)
        if row is not None:
            keys = self._of_service[key.service_id]
            del keys[key]
            if not keys:
                del self._of_service[key.service_id], self.service_digests[key.service_id]
        return row

    def _count(self, key: K, row: R | None, sign: int) -> None:
        if row is not None:
            encoded = _encoder.encode(row)
            self.size_bytes += sign * len(encoded)
            checksum = sign * crc32(encoded)
            self.digest += checksum
            self.service_digests[key.service_id] = self.service_digests.get(key.service_id, 0) + checksum


class TableWithDeletions(Table[K, D]):
    """A table whose rows may be marked as deleted."""

    def __init__(self) -> None:
        super().__init__()
        self.deleted_bytes = 0
        """Size of the deleted rows. Read only."""
        self._deleted_ids: list[int] = []
        """Sorted."""
        self._deleted_keys: dict[int, K] = {}

    def first_deleted(self) -> K | None:
        """The key of the deleted row with the lowest id."""
        return self._deleted_keys[self._deleted_ids[0]] if self._deleted_ids else None

    def _count(self, key: K, row: D | None, sign: int) -> None:
        size_before = self.size_bytes
        super()._count(key, row, sign)
        if row is not None and row.deleted:
            self.deleted_bytes += self.size_bytes - size_before
            if sign > 0:
                insort(self._deleted_ids, row.id)
                self._deleted_keys[row.id] = key
            else:
                del self._deleted_ids[bisect_left(self._deleted_ids, row.id)], self._deleted_keys[row.id]

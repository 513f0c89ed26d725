"""The names of forgotten groups and rules, for as long as the operation log may refer to their ids."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterator
from typing import Literal
from zlib import crc32

import msgspec

from artemis.catalog.copies import add_count
from artemis.model import canonical
from artemis.traffic.weights import CANARY

BYTES_MAX = 4 * 1024 * 1024
"""Bound of all names, beyond which the oldest are dropped early. Part of the log format."""

Kind = Literal["group", "rule"]

_encoder = msgspec.msgpack.Encoder()


class ForgottenRow(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What remains of a group or a rule."""

    kind: Kind
    id: int
    service_id: str
    name: str
    log_count: int
    """How many rows the operation log had ever had when this was forgotten. No later row refers to the id."""


class ForgottenRows:
    """The remains in the order in which their rows were forgotten."""

    def __init__(self) -> None:
        self._rows = OrderedDict[tuple[Kind, int], ForgottenRow]()
        self._canaries = Counter[str]()
        self._bytes = 0
        self.digest = 0

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[ForgottenRow]:
        return iter(self._rows.values())

    def get(self, kind: Kind, row_id: int) -> ForgottenRow | None:
        return self._rows.get((kind, row_id))

    def has_canary_rule(self, service_id: str) -> bool:
        """Whether the canary rule of a service (canonical id) is among them."""
        return service_id in self._canaries

    def add(self, row: ForgottenRow) -> None:
        self._rows[row.kind, row.id] = row
        self._count(row, 1)

    def trim(self, dropped_log_rows: int) -> None:
        """Drop the names that no row of the log can need any more, and the oldest beyond ``BYTES_MAX``."""
        while self._rows and (self._bytes > BYTES_MAX or next(iter(self)).log_count <= dropped_log_rows):
            self._count(self._rows.popitem(last=False)[1], -1)

    def _count(self, row: ForgottenRow, sign: int) -> None:
        encoded = _encoder.encode(row)
        self._bytes += sign * len(encoded)
        self.digest += sign * crc32(encoded)
        if row.kind == "rule" and canonical(row.name) == CANARY:
            add_count(self._canaries, canonical(row.service_id), sign)

"""The sweep: instances go out of traffic or return over several log entries, if they are too many for one.

The operation and its row in the log are stored at once, and count for all later registrations. So the sweep needs only
the leases that exist when it reaches their service or machine. It compares each with the operations of that moment, and
a later order simply queues the same instances again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from artemis.model import Record

SEARCHED_MAX = 2_000
"""``weight`` that the orders of one entry may search at once. The sweep takes half as much. Part of the log format."""

Scope = str | int
"""A service (canonical id) or ``leases.list_of_machine``. Their number bounds the queue."""


def weight(record: Record | None) -> int:
    """The work of reading a record, in instances of usual size."""
    return 1 if record is None else 1 + len(record.encoded) // 512


class Sweep(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """What is still to be searched. True while there is something. Since log format 5."""

    scopes: dict[Scope, None] = {}
    """Those that have not begun, the oldest first."""
    lease_ids: list[int] = []
    """The rest of the scope that has begun, the next one last."""
    queued: int = 0
    """Number of all scopes that were ever queued."""

    def __len__(self) -> int:
        return len(self.scopes) + bool(self.lease_ids)

    @property
    def finished(self) -> int:
        """An order is complete when this reaches what ``queued`` was after it."""
        return self.queued - len(self)

    def add(self, scope: Scope) -> None:
        self.queued += scope not in self.scopes
        self.scopes[scope] = None

    def take(self, leases_of: Callable[[Scope], list[int]], find: Callable[[int], Record | None]) -> Iterator[Record]:
        """The records for one entry. ``leases_of`` must give the same order on all nodes."""
        room = SEARCHED_MAX // 2
        while room > 0 and self:
            if not self.lease_ids:
                scope = next(iter(self.scopes))
                del self.scopes[scope]
                self.lease_ids = leases_of(scope)[::-1]
            record = find(self.lease_ids.pop()) if self.lease_ids else None
            room -= weight(record)
            if record is not None:
                yield record

    def copy(self) -> Sweep:
        return Sweep(self.scopes.copy(), self.lease_ids.copy(), self.queued)

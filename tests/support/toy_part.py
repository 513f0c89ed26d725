"""A complete part of the state, as an example: it hides the instances of a service for some time.

Run as a program, it adds itself to ``PARTS`` and checks that the log, lookups, snapshots, digests and backups all
include it. It needs a process of its own, because the decoder of the log is built from ``PARTS`` on import.
"""

from __future__ import annotations

import sys

from artemis import parts
from artemis.catalog.part import Catalog
from artemis.outcomes import Configured
from artemis.part import Command, Part, Section


class Mute(Command, frozen=True, tag=1000):
    """Hide the instances of a service for some time."""

    since_format = 6
    service_id: str
    for_ms: int


class Mutes(Part):
    name = "mutes"
    since_format = 6
    commands = (Mute,)

    def __init__(self, state):
        self.until_ms = {}

    def execute(self, command, state):
        self.until_ms[command.service_id] = state.clock_ms + command.for_ms
        self._refresh(command.service_id, state)
        return Configured(state.revision)

    def hides(self, instance, key):
        return key.service_id in self.until_ms

    def needs_clock(self):
        return bool(self.until_ms)

    def has_work(self, clock_ms):
        return any(until_ms <= clock_ms for until_ms in self.until_ms.values())

    def advance(self, state):
        for service_id in [name for name, until_ms in self.until_ms.items() if until_ms <= state.clock_ms]:
            del self.until_ms[service_id]
            self._refresh(service_id, state)

    def _refresh(self, service_id, state):
        catalog = state.part(Catalog)
        service = catalog.index.service(service_id)
        for record in service.all_records if service else ():
            catalog.refresh(record, record.instance, ("pulled-out", "brought-back"), state)

    def digest(self, state):
        return {"mutes": self.until_ms}

    def freeze(self, state):
        return Section([self.until_ms.copy()])

    def restore(self, reader, state):
        self.until_ms = reader.row(dict[str, int])


def check() -> None:
    from artemis import backup, snapshot
    from tests.support.replica import Replica, frozen_bytes, instance

    replica, other = Replica(), Replica()
    replica.propose(Mute("orders", 1_000))
    other.propose(Mute("orders", 2_000))
    assert replica.registry.state_digest() != other.registry.state_digest()
    assert replica.registry.clock_needed
    assert (replica.registry.may_end_by(999), replica.registry.may_end_by(1_000)) == (False, True)

    replica.register(instance("orders"), instance("stock"))
    saved = b"".join(backup.encode(backup.Label("lab", "n1", "", 0), replica.registry.freeze()))
    restored = snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state)))
    assert restored.part(Mutes).until_ms == {"orders": 1_000}

    replica.registry = snapshot.decode(frozen_bytes(replica.registry))
    assert [service.service_id for service in replica.registry.services()] == ["stock"]
    replica.step(1_000)
    assert [service.service_id for service in replica.registry.services()] == ["orders", "stock"]
    assert [(change.type, change.service_id) for change in replica.registry.changes_since(2)] == [("new", "orders")]

    older = Replica(log_format=5)
    older.step(1)
    assert b"mutes" not in frozen_bytes(older.registry)
    sys.stdout.write("checked\n")


if __name__ == "__main__":
    parts.PARTS += (Mutes,)
    check()

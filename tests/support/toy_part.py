"""An example of a complete ``Part`` of the state machine: it hides a service's instances while a lease lasts.

Its leases belong to no service, and its events go to a separate ring buffer instead of the services' change feed. Run
as a program, this module adds the part to ``PARTS`` and checks that the log, lookups, snapshots, digests and backups
all include it. That needs a separate process, because the log decoder is built from ``PARTS`` on import.
"""

from __future__ import annotations

import sys

import msgspec

from artemis import parts
from artemis.catalog.part import Catalog
from artemis.leases.part import Leases
from artemis.leases.table import TimerWheel, deadline_after
from artemis.outcomes import Configured
from artemis.part import Command, Part, Section


class Mute(Command, frozen=True, tag=1000):
    """Hide the instances of a service until a lease with this TTL expires."""

    since_format = 7
    service_id: str
    ttl_ms: int


class MuteLease(msgspec.Struct):
    lease_id: int
    ttl_ms: int
    deadline_ms: int
    muted: str


class Muted(msgspec.Struct, frozen=True):
    revision: int
    muted: str


class Mutes(Part):
    name = "mutes"
    since_format = 7
    commands = (Mute,)

    def __init__(self, state):
        self.wheel = TimerWheel()
        self.events = state.new_ring(0)

    def execute(self, command, state):
        leases, deadline_ms = state.part(Leases), deadline_after(state.clock_ms, command.ttl_ms)
        self.wheel.add(MuteLease(leases.next_id, command.ttl_ms, deadline_ms, command.service_id))
        leases.next_id += 1
        self.events.add(Muted(state.next_revision(), command.service_id), 1)
        self._refresh(command.service_id, state)
        return Configured(state.revision)

    def renew_lease(self, lease_id, state):
        return self.wheel.renew(lease_id, state.clock_ms)

    def hides(self, instance, key):
        return any(lease.muted == key.service_id for lease in self.wheel.by_id.values())

    def needs_clock(self):
        return bool(self.wheel.by_id)

    def has_work(self, clock_ms):
        return self.wheel.may_be_due(clock_ms)

    def advance(self, state):
        for lease in self.wheel.take_due(state.clock_ms, 100):
            self.wheel.drop(lease.lease_id)
            self._refresh(lease.muted, state)

    def _refresh(self, service_id, state):
        catalog = state.part(Catalog)
        service = catalog.index.service(service_id)
        for record in service.all_records if service else ():
            catalog.refresh(record, record.instance, ("pulled-out", "brought-back"), state)

    def digest(self, state):
        return {"mutes": [(lease.muted, lease.ttl_ms) for lease in self.wheel.by_id.values()]}

    def freeze(self, state):
        leases = [msgspec.structs.replace(lease) for lease in self.wheel.by_id.values()]
        return Section([leases, self.events.oldest, self.events.copy()])

    def restore(self, reader, state):
        for lease in reader.row(list[MuteLease]):
            self.wheel.add(lease)
        self.events = state.new_ring(reader.row(int))
        for event in reader.row(list[Muted]):
            self.events.add(event, 1)

    def on_first_entry(self, state):
        self.events = state.new_ring(state.revision)


def check() -> None:
    from artemis import snapshot
    from artemis.catalog.commands import Renew
    from artemis.cluster import backup
    from artemis.common.ring import Compacted
    from tests.support.replica import Replica, frozen_bytes, instance

    replica, other = Replica(), Replica()
    replica.propose(Mute("orders", 5_000))
    other.propose(Mute("orders", 6_000))
    assert replica.registry.state_digest() != other.registry.state_digest()
    assert replica.registry.clock_needed
    assert (replica.registry.may_end_by(4_000), replica.registry.may_end_by(5_200)) == (False, True)

    replica.register(instance("orders"), instance("stock"))
    saved = b"".join(backup.encode(backup.Label("lab", "n1", "", 0), replica.registry.freeze()))
    other.registry = snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state)))
    other.step(1)
    assert [service.service_id for service in other.registry.services()] == ["stock"]
    assert isinstance(other.registry.part(Mutes).events.since(1), Compacted)

    replica.registry = snapshot.decode(frozen_bytes(replica.registry))
    assert replica.registry.part(Mutes).events.since(0) == [Muted(1, "orders")]
    replica.step(1_000)
    assert replica.propose(Renew((1, 2, 99))).missing_leases == (2,)
    replica.step(6_199)
    assert [service.service_id for service in replica.registry.services()] == ["stock"]
    replica.step(6_200)
    assert [service.service_id for service in replica.registry.services()] == ["orders", "stock"]
    changes = replica.registry.changes_since(0)
    assert [(change.revision, change.service_id) for change in changes] == [(3, "stock"), (4, "orders")]

    older = Replica(log_format=6)
    older.step(1)
    assert b"mutes" not in frozen_bytes(older.registry)
    sys.stdout.write("checked\n")


if __name__ == "__main__":
    parts.PARTS += (Mutes,)
    check()

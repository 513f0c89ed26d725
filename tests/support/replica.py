"""Drives a registry state machine directly. Every entry is encoded and decoded, as it would be between nodes."""

from __future__ import annotations

from collections.abc import Iterable

from artemis import snapshot
from artemis.catalog.commands import Condition, Register, Registration, Renew, Unregister
from artemis.changes import Change, InstanceChange, InstanceChangeType
from artemis.commands import LOG_FORMAT, Entry, Proposal, decode_entry, encode_entry, encode_proposal
from artemis.deduplication import RequestId
from artemis.leases.table import deadline_after
from artemis.model import Cause, Instance, InstanceKey, Record, encode_instance, key_of
from artemis.outcomes import Outcome, Registered
from artemis.part import Command, StateLimits
from artemis.registry import Registry

NO_LIMIT_MS = 2**62
TTL_MS = 20_000


def instance(service_id: str = "orders", instance_id: str = "i1", **fields: object) -> Instance:
    values: dict[str, object] = {"region_id": "lab", "zone_id": "zone1", "url": f"http://{instance_id}", "port": 8080}
    return Instance(service_id=service_id, instance_id=instance_id, **(values | fields))  # type: ignore[arg-type]


def register(*instances: Instance, ttl_ms: int = TTL_MS, conditions: Iterable[Condition] = ()) -> Register:
    return Register(tuple(Registration(each, ttl_ms) for each in instances), tuple(conditions))


def unregister(*instances: Instance) -> Unregister:
    return Unregister(tuple(map(key_of, instances)))


def change(
    revision: int, type_: InstanceChangeType, instance: Instance, clock_ms: int, because: Cause | None = None
) -> Change:
    return InstanceChange(revision, type_, key_of(instance), encode_instance(instance), clock_ms, because)


def record(
    instance: Instance, lease_id: int = 1, ttl_ms: int = TTL_MS, clock_ms: int = 0, deadline_ms: int | None = None
) -> Record:
    """A record that was registered at ``clock_ms``."""
    if deadline_ms is None:
        deadline_ms = deadline_after(clock_ms, ttl_ms)
    key = key_of(instance)
    return Record(
        encode_instance(instance),
        InstanceKey(key.region_id, key.service_id, ""),
        key.instance_id,
        lease_id,
        lease_id,
        ttl_ms,
        clock_ms,
        deadline_ms,
    )


def renew_keys(*keys: InstanceKey) -> Renew:
    return Renew(keys=keys)


def through_bytes(
    clock_ms: int, *proposals: Proposal, log_format: int = LOG_FORMAT, at_ms: int = 0, grace_ms: int = 0
) -> Entry:
    encoded = [encode_proposal(proposal) for proposal in proposals]
    return decode_entry(encode_entry(clock_ms, encoded, log_format, at_ms, grace_ms))


def frozen_bytes(registry: Registry) -> bytes:
    return b"".join(snapshot.encode(registry.freeze()))


class Replica:
    """Applies commands to a ``Registry`` as numbered log entries. The lease clock moves only when the test sets it."""

    def __init__(self, limits: StateLimits | None = None, log_format: int = LOG_FORMAT) -> None:
        self.registry = Registry(limits)
        self.log_format = log_format
        self.clock_ms = 0
        self.grace_ms = 0
        self.epoch_ms = 0
        """The wall-clock time that corresponds to lease clock 0. If 0, entries have no wall-clock timestamp."""
        self.actor = None
        self.address: str | None = None
        """The client address that ``propose`` attaches to proposals."""
        self._seq = 0

    def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        expires_at_ms: int = NO_LIMIT_MS,
        origin: str = "n1",
        incarnation: int = 1,
        seq: int | None = None,
    ) -> Outcome | None:
        """One entry with this one proposal, at the present clock."""
        if seq is None:
            self._seq += 1
            seq = self._seq
        proposal = Proposal(origin, incarnation, seq, request, expires_at_ms, command, self.address, self.actor)
        return self.entry(proposal)[0]

    def entry(self, *proposals: Proposal) -> list[Outcome | None]:
        at_ms = self.epoch_ms and self.epoch_ms + self.clock_ms
        entry = through_bytes(
            self.clock_ms, *proposals, log_format=self.log_format, at_ms=at_ms, grace_ms=self.grace_ms
        )
        return self.registry.apply(self.registry.applied_index + 1, entry)

    def together(self, *commands: Command) -> list[Outcome | None]:
        """One entry with a proposal for each command."""
        proposals = []
        for command in commands:
            self._seq += 1
            proposals.append(Proposal("n1", 1, self._seq, None, NO_LIMIT_MS, command))
        return self.entry(*proposals)

    def step(self, clock_ms: int) -> None:
        """A clock step: an entry without proposals."""
        self.clock_ms = clock_ms
        self.entry()

    def register(self, *instances: Instance, ttl_ms: int = TTL_MS) -> tuple[int, ...]:
        """Register the instances, and return their lease ids."""
        outcome = self.propose(register(*instances, ttl_ms=ttl_ms))
        assert isinstance(outcome, Registered)
        return outcome.lease_ids


def contents(registry: Registry, *ignored: str) -> dict[str, object]:
    """Everything in a snapshot of the registry, except the applied index and the ``ignored`` values of its header."""
    frozen = registry.freeze()
    header = {name: value for name, value in frozen.header.items() if name not in ("applied_index", *ignored)}
    return {"header": header} | {name: list(rows) for name, rows in frozen.sections.items()}

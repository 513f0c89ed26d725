"""Primaries: the one instance of a service that carries the tag ``primary``.

In an election of kind ``lock``, the primary is the instance whose session holds the service's lock, while the lock is
not revoked and the instance serves. That election exists while the lock has holders or waiters. With the kind
``cluster``, the state machine chooses the longest-registered serving instance, and keeps it while it serves. A
*held* instance has timed out, but self-preservation keeps it listed. It is probably dead, so it is the primary only
until another serving instance passes a liveness test that it failed (see ``holds``).

Elections are reviewed at the end of every entry that changed their service, its held instances, or their lock. The
former primary loses the tag at an earlier revision than the next one gains it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from zlib import crc32

import msgspec

from artemis import formats
from artemis.access.actor import Actor
from artemis.catalog.part import Catalog
from artemis.catalog.roles import PRIMARY_TAG, Election, Metadata
from artemis.changes import ChangeHistory
from artemis.checks.part import HealthChecks
from artemis.common.ring import Compacted
from artemis.coordination import holds
from artemis.coordination.commands import MovePrimary, SetElection
from artemis.coordination.locks import Locks
from artemis.coordination.model import PRIMARY_PREFIX, CoordinationEvent, elected_service, primary_lock
from artemis.coordination.sessions import Sessions
from artemis.model import Cause, Instance, InstanceKey, Record
from artemis.outcomes import Coordinated, Outcome, RefusalReason, Refused
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State

ELECTIONS_MAX = 10_000
"""``SetElection`` is refused once this many elections exist. Part of the log format."""


class ElectionObservation(msgspec.Struct, frozen=True, gc=False):
    """For ``State.observer``: the election of a service's primary began, ended or changed."""

    service_id: str
    former: Election | None
    election: Election | None
    address: str | None
    actor: Actor | None


class Primaries(Part):
    """The part that decides elections. ``artemis.catalog.roles`` puts the results into the records."""

    name = "primaries"
    since_format = 7
    commands = (SetElection, MovePrimary)
    steps = (SetElection,)

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._locks = state.part(Locks)
        self._sessions = state.part(Sessions)
        self._census = state.part(HealthChecks).census
        self._roles = self._catalog.roles
        self.elections = self._roles.elections
        """By canonical service id. Read only."""
        self._checksum = 0
        self._held_ids: dict[str, tuple[frozenset[int], frozenset[int]]] = {}
        """By service: the instances with a held lease and with a held check, after the last entry. Not replicated,
        because it only avoids reviews that would change nothing."""

    def candidates(self, service_id: str, state: State) -> Iterator[InstanceKey]:
        """The instances that could replace the primary of a service now, the next one first."""
        election = self.elections.get(service_id)
        if election is not None and election.kind == "cluster":
            yield from (key for key in self._serving_keys(service_id, state) if key != election.primary)
        elif (lock := self._locks.by_name.get(primary_lock(service_id))) is not None:
            yield from (claim.instance for claim in self._locks.eligible_waiters(lock, state) if claim.instance)

    def as_registered(self, record: Record) -> Instance:
        """The instance of a record with the metadata that its client sent.

        Partial updates must start from this value, because an election changes the tags and metadata of the record.
        """
        return self._roles.as_registered(record)

    def _serving_keys(self, service_id: str, state: State) -> Iterator[InstanceKey]:
        """The serving instances of a service, the longest-registered first, except that held instances come last."""
        held = []
        for record in self._catalog.index.service(service_id) or ():
            if record.source == "own" and self._catalog.is_serving(record):
                if self._is_held(record, state):
                    held.append(record.key)
                else:
                    yield record.key
        yield from held

    def _is_held(self, record: Record | None, state: State) -> bool:
        if record is None:
            return False
        if record.lease_id in self._catalog.leases.table.held.until_ms_by_id:
            return True
        if state.log_format >= formats.LOCKS_NEVER_HELD:
            return holds.has_held_check(record, state)
        is_held = record.lease_id in self._census.held_records.until_ms_by_id
        return is_held and state.log_format >= formats.HELD_PRIMARY_REPLACED

    def _may_be_chosen(self, key: InstanceKey | None, state: State) -> bool:
        """Whether an instance may become or stay the primary that the cluster chooses."""
        if key is None or not self._is_serving(key):
            return False
        if state.log_format < formats.HELD_PRIMARY_REPLACED or not self._is_held(self._catalog.find_own(key), state):
            return True
        return self._successor_of_held(key, state) is None

    def _successor_of_held(self, key: InstanceKey, state: State) -> InstanceKey | None:
        """The instance to which a held primary has to yield, or None."""
        find = self._catalog.find_own
        if state.log_format < formats.SUCCESSOR_PASSES_TEST:
            best = next(self._serving_keys(key.service_id, state))
            return None if self._is_held(find(best), state) else best

        failed = holds.failed_tests(key, state)
        primary = find(key)
        # A permanent primary has no lease or session that could expire, so an expired TTL check counts as proof that it
        # is dead.
        yields_to_any = primary is not None and primary.permanent and bool(failed & {"ttl", "node-ttl"})
        for candidate in self._serving_keys(key.service_id, state):
            if not self._is_held(find(candidate), state):
                if yields_to_any or failed & holds.passed_tests(candidate, state):
                    return candidate
            elif "lease" in failed and holds.has_live_lease(candidate, state):
                return candidate
        return None

    def _is_serving(self, key: InstanceKey | None) -> bool:
        record = None if key is None else self._catalog.find_own(key)
        return record is not None and self._catalog.is_serving(record)

    # Applying the log

    def execute(self, command: SetElection | MovePrimary, state: State) -> Outcome:
        if isinstance(command, MovePrimary):
            return self._move(command, state)
        plan = Plan()
        if reason := self.plan(command, plan, state) or plan.refusal(state):
            return Refused(state.revision, reason)
        return self.perform(command, state)

    def _is_enabled(self, service_id: str) -> bool:
        return service_id in self.elections and self.elections[service_id].kind == "cluster"

    def plan(self, step: SetElection, plan: Plan, state: State) -> RefusalReason | None:
        if step.enabled and not self._is_enabled(step.service_id):
            if state.reserved.region_of(step.service_id) is not None:
                return "reserved"
            if primary_lock(step.service_id) in self._locks.by_name:
                return "conflict"
            plan.ledger(_ElectionLedger).added.add(step.service_id)
        return None

    def perform(self, step: SetElection, state: State) -> Coordinated:
        service_id, was_enabled = step.service_id, self._is_enabled(step.service_id)
        if step.enabled and not was_enabled:
            self._change(service_id, Election("cluster"), state)
            self._review(service_id, state)
        elif was_enabled and not step.enabled:
            self._change(service_id, None, state)
        return Coordinated(state.revision, was_enabled != step.enabled)

    def _move(self, command: MovePrimary, state: State) -> Coordinated | Refused:
        service_id = command.service_id
        election, lock = self.elections.get(service_id), self._locks.by_name.get(primary_lock(service_id))
        holder = None if lock is None else next(iter(lock.holders.values()), None)
        if lock is None:
            current = None if election is None else election.primary
        else:
            current = None if holder is None or holder.revoked else holder.instance
        if current is not None and current.instance_id == command.to:
            return Coordinated(state.revision, False)
        candidates = self.candidates(service_id, state)
        target = next((key for key in candidates if command.to in (None, key.instance_id)), None)
        if target is None or (lock is None and not self._may_be_chosen(target, state)):
            return Refused(state.revision, "conflict")

        if lock is None:
            self._choose(service_id, target, state)
            return Coordinated(state.revision, True)
        waiters = list(self._locks.eligible_waiters(lock, state))
        successor = next(claim for claim in waiters if claim.instance == target)
        if self._locks.relies_on_hold(successor, state) and not self._locks.relies_on_hold(waiters[0], state):
            return Refused(state.revision, "conflict")  # the live waiter would get the lock instead
        self._locks.move_to_front(successor)
        if holder is not None:
            self._locks.revoke(holder, "moved", state)
        return Coordinated(state.revision, True)

    def advance(self, state: State) -> None:
        changed: list[str] = []
        if state.log_format >= formats.LOCKS_NEVER_HELD:
            changed = holds.changed_services(self.elections, state)
        elif state.log_format >= formats.HELD_PRIMARY_REPLACED:
            changed = self._with_changed_holds()
        if state.revision == state.revision_before_entry and not changed:
            return
        changed += state.part(ChangeHistory).changed_in_entry(self.elections, state)
        events = self._sessions.events.since(state.revision_before_entry)
        actors: dict[str, Actor | None] = {}
        if isinstance(events, Compacted):
            locks = self._locks.names.with_prefix(PRIMARY_PREFIX)
            changed += self.elections
        else:
            locks = [event.lock for event in events]
            actors = _actors_by_lock(events)
        if changed or locks:
            for service_id in sorted({*changed, *filter(None, map(elected_service, locks))}):
                with state.acting_as(actors.get(primary_lock(service_id))):
                    self._review(service_id, state)

    def _with_changed_holds(self) -> list[str]:
        """The services with a ``cluster`` election whose set of held instances has changed. Only for log format 8."""
        leases = self._catalog.leases.table.held
        checks = self._census.held_records
        before = self._held_ids
        self._held_ids = {}
        if not self.elections:
            return []
        for service_id in filter(self._is_enabled, chain(leases.services, checks.services)):
            self._held_ids[service_id] = leases.ids(service_id), checks.ids(service_id)
        return [service_id for service_id, ids in self._held_ids.items() if ids != before.get(service_id)]

    def _review(self, service_id: str, state: State) -> None:
        election = self.elections.get(service_id)
        if election is not None and election.kind == "cluster":
            if not self._may_be_chosen(election.primary, state):
                self._choose(service_id, self._next_primary(service_id, election.primary, state), state)
            return
        lock = self._locks.by_name.get(primary_lock(service_id))
        if lock is None:
            self._change(service_id, None, state)
            return
        holder = next(iter(lock.holders.values()), None)
        if holder is None or holder.revoked or not self._is_serving(holder.instance):
            self._change(service_id, Election("lock"), state)
        else:
            self._change(service_id, Election("lock", holder.instance, holder.token, holder.since_at_ms), state)

    def _next_primary(self, service_id: str, former: InstanceKey | None, state: State) -> InstanceKey | None:
        """The instance that the cluster chooses in place of a primary that is gone, not serving or has to yield."""
        if former is not None and self._is_serving(former):
            return self._successor_of_held(former, state)
        first = next(self._serving_keys(service_id, state), None)
        if first is None or self._may_be_chosen(first, state):
            return first
        return self._successor_of_held(first, state)

    def _choose(self, service_id: str, primary: InstanceKey | None, state: State) -> None:
        self._change(service_id, Election("cluster"), state)
        if primary is not None:
            # The token is the revision at which the instance gains the tag.
            self._change(service_id, Election("cluster", primary, state.revision + 1, state.at_ms), state)

    def _change(self, service_id: str, election: Election | None, state: State) -> None:
        """Replace the election of a service, and update the records that it concerns."""
        former = self.elections.get(service_id)
        if election == former:
            return
        if state.observer is not None:
            state.observer.note(ElectionObservation(service_id, former, election, state.address, state.actor))
        if former is not None:
            self._checksum -= _checksum(service_id, former)
        if election is None:
            del self.elections[service_id]
        else:
            self.elections[service_id] = election
            self._checksum += _checksum(service_id, election)

        deposed = None if former is None else former.primary
        elected = None if election is None else election.primary
        if deposed is not None and deposed != elected:
            self._update(deposed, "deposed", state)
        if former is None or election is None:
            # A ``primary`` tag that a client registered itself is removed when an election starts, and restored when it
            # ends.
            for key in self._with_own_tag(service_id, state):
                if key != elected:
                    self._update(key, None, state)
        if elected is not None:
            self._update(elected, "elected", state)

    def _with_own_tag(self, service_id: str, state: State) -> list[InstanceKey]:
        """The instances of a service whose clients may have registered the tag or the token themselves."""
        records = self._catalog.index.service(service_id) or ()
        state.work += len(records) // 10
        tag, registered = PRIMARY_TAG.encode(), self._roles.registered
        return [record.key for record in records if tag in record.encoded.lower() or record.key in registered]

    def _update(self, key: InstanceKey, cause: Cause | None, state: State) -> None:
        if (record := self._catalog.index.find(key)) is not None:
            self._catalog.update_role(record, cause, state)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {"primaries": (self._checksum, len(self._roles.registered))}

    def freeze(self, state: State) -> Section:
        elections, registered = list(self.elections.items()), list(self._roles.registered.items())
        return Section(chain([(len(elections), len(registered))], elections, registered))

    def restore(self, reader: SectionReader, state: State) -> None:
        election_count, registered_count = reader.row(tuple[int, int])
        for _ in range(election_count):
            service_id, election = reader.row(tuple[str, Election])
            self.elections[service_id] = election
            self._checksum += _checksum(service_id, election)
        for _ in range(registered_count):
            key, metadata = reader.row(tuple[InstanceKey, Metadata])
            self._roles.registered[key] = metadata

    def on_first_entry(self, state: State) -> None:
        """After a restore, give each cluster-chosen primary a fencing token above those of the original cluster."""
        for service_id, election in list(self.elections.items()):
            if election.kind == "cluster" and election.primary is not None:
                self._change(service_id, Election("cluster", election.primary, state.revision + 1, state.at_ms), state)


class _ElectionLedger(Ledger):
    def __init__(self) -> None:
        self.added = set[str]()

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        return "quota" if len(state.part(Primaries).elections) + len(self.added) > ELECTIONS_MAX else None


def _actors_by_lock(events: Iterable[CoordinationEvent]) -> dict[str, Actor | None]:
    """For each primary lock, the actor whose events changed its holders. None if there were several actors."""
    actors: dict[str, Actor | None] = {}
    for event in events:
        if event.token and event.lock.startswith(PRIMARY_PREFIX):
            is_same = actors.get(event.lock, event.actor) == event.actor
            actors[event.lock] = event.actor if is_same else None
    return actors


def _checksum(service_id: str, election: Election) -> int:
    return crc32(msgspec.msgpack.encode((service_id, election)))

"""Propagates a change of a Consul node to its instances, over several log entries if they are many.

A change of a node is stored at once and applies to all later registrations. The sweep compares each existing record
with the node as it is at that moment, so a later change simply queues the node again.

A longer address makes the node's services grow only after the write was accepted. So that write reserves the bytes in
the shares of their teams, until the sweep has visited each service.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

import msgspec
from msgspec.structs import replace

from artemis import formats
from artemis.access.actor import Actor
from artemis.catalog.alarms import Scope, covers, node_name_of
from artemis.catalog.part import Catalog, machine_bucket
from artemis.checks.commands import CheckedRegistration, RegisterChecked, SetChecks
from artemis.checks.part import HealthChecks
from artemis.consul.model import Description, NodeEntry, reference_to, url_of
from artemis.consul.registrations import decode
from artemis.leases.queues import LeaseLists
from artemis.model import HIDING_VERDICTS, Instance, InstanceKey, Record, encode_instance
from artemis.part import State
from artemis.teams.accounts import Growth
from artemis.traffic.edits import End, Manage
from artemis.traffic.model import AuthenticatedClient, Author, Target
from artemis.traffic.part import Traffic

SERVICE_MAINTENANCE = "consul-maintenance"
"""Name of the drain (pull-out) that implements Consul's service maintenance mode."""

CHANGE_WEIGHT = 8
"""The cost of changing a record, where reading a small record costs 1."""


class Job(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A node whose instances are still to be visited."""

    name: str
    revision: int
    """Revision of the node's last change."""
    removals: tuple[tuple[Scope, int], ...] = ()
    """Pairs of (scope, lease id limit). An instance is removed if its service is in the scope and its lease id is below
    the limit, which means that it registered before the node was deleted."""
    client: str | AuthenticatedClient | None = None
    """IP address of the client that asked for the last removal. As in ``Author.client``, it includes the actor, but
    only if a single actor made all the changes that this job propagates."""

    @property
    def address(self) -> str | None:
        return (self.client.address or None) if isinstance(self.client, AuthenticatedClient) else self.client

    @property
    def actor(self) -> Actor | None:
        return self.client.actor if isinstance(self.client, AuthenticatedClient) else None


class SweepState(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The replicated part of ``NodeSweep``."""

    waiting: dict[str, Job] = {}
    """By node name, the oldest first."""
    current: Job | None = None
    lease_ids: list[int] = []
    """The lease ids still to visit in the current job, in reverse order."""
    queued: int = 0
    """Number of jobs that were ever queued."""


class NodeSweep:
    """The queue of nodes to visit, and the index that leads from a node to its instances."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.by_machine_name = LeaseLists()
        """Lease ids by the ``machine_bucket`` of their machine name. The catalog has them by address."""
        self.state = SweepState()

    def __len__(self) -> int:
        return len(self.state.waiting) + bool(self.state.lease_ids)

    @property
    def queued(self) -> int:
        return self.state.queued

    @property
    def finished(self) -> int:
        """Number of finished jobs.

        A node change has taken full effect once this reaches the value that ``queued`` had right after the change.
        """
        return self.state.queued - len(self)

    def candidates(self, name: str) -> list[int]:
        """The lease ids of the instances on a node (canonical name) and of some others, in ascending order."""
        bucket, leases = machine_bucket(name), self._catalog.leases.table.by_id
        named = filter(leases.__contains__, self.by_machine_name.get(bucket))
        return sorted(set(chain(named, [record.lease_id for record in self._catalog.in_bucket(bucket)])))

    def will_remove(self, record: Record) -> bool:
        """Whether the node of a record was deleted, and the sweep has yet to remove the record."""
        if not len(self):
            return False
        name = node_name_of(record.instance)
        jobs = (self.state.current, self.state.waiting.get(name))
        return any(job is not None and job.name == name and _is_removed(record, job) for job in jobs)

    def add(self, name: str, state: State, removed: Scope | None = None) -> None:
        """Queue a node that has just changed. ``removed``: also remove its present instances in this scope."""
        waiting = self.state.waiting
        self.state.queued += name not in waiting
        job = replace(waiting.get(name) or Job(name, 0), revision=state.revision)
        actor = state.actor if name not in waiting or job.actor == state.actor else None
        address = job.address
        if removed is not None:
            removals = {**dict(job.removals), removed: self._catalog.leases.next_id}
            job = replace(job, removals=tuple(removals.items()))
            address = state.address
        waiting[name] = replace(job, client=address if actor is None else AuthenticatedClient(address or "", actor))

    def advance(self, room: int, entry_of: Callable[[str], NodeEntry | None], state: State) -> int:
        """Visit records until the work budget ``room`` is used up. Returns the remaining budget."""
        own = self.state
        while room > 0 and len(self):
            if not own.lease_ids or own.current is None:
                own.current = own.waiting.pop(next(iter(own.waiting)))
                own.lease_ids = self.candidates(own.current.name)[::-1]
                room -= 1 + len(own.lease_ids) // 64
            record = self._catalog.leases.table.by_id.get(own.lease_ids.pop()) if own.lease_ids else None
            room -= 1 if record is None else 1 + record.size // 512
            if record is not None and node_name_of(instance := record.instance) == own.current.name:
                before = state.revision
                # The record is updated to the node's current state, which includes the changes of any later job. So
                # attribute the update to an actor only if both jobs have the same one.
                later = own.waiting.get(own.current.name, own.current)
                with state.acting_as(later.actor if later.actor == own.current.actor else None):
                    self._visit(record, instance, own.current, entry_of(own.current.name), state)
                room -= CHANGE_WEIGHT * (state.revision - before)
            if not own.lease_ids:
                own.current = None
        if not len(self):  # no reservation outlasts the sweep, even that of a record which it has not found
            for key in list(self._catalog.reserved_bytes):
                self._catalog.release(key, state)
        return room

    def _visit(self, record: Record, instance: Instance, job: Job, entry: NodeEntry | None, state: State) -> None:
        catalog, key = self._catalog, record.key
        if _is_removed(record, job):
            _remove(record, job.address, state)
            return
        # Skip a record that a later job will remove. Updating its address would give it a new lease id, and it would
        # escape that removal.
        if (later := self.state.waiting.get(job.name)) is not None and _is_removed(record, later):
            return
        description = None if entry is None else entry.description_for(key.service_id)
        is_reserved = catalog.release(key, state)
        if description is not None and record.foreign is not None:
            _follow(record, description, state, is_reserved=is_reserved)
            record = catalog.find_own(key) or record
        verdict = catalog.alarms.verdict_of(instance, key.service_id)
        service = catalog.index.service(key.service_id)
        # Consul shows the node with each instance, so caches and blocking queries need a new revision of the service.
        is_unpublished = service is not None and service.revision < job.revision
        if is_unpublished or verdict != record.node_verdict:
            state.part(HealthChecks).set_node_verdict(record, verdict, state)


def instance_target(key: InstanceKey) -> Target:
    """The target of the pull-outs of one instance."""
    return Target("instance", key.region_id, key.service_id, name=key.instance_id)


def _is_removed(record: Record, job: Job) -> bool:
    return any(record.lease_id < below and covers(scope, record.service_id) for scope, below in job.removals)


def _remove(record: Record, address: str | None, state: State) -> None:
    """Unregister an instance. Its maintenance mode ends with it; an operator's pull-out does not."""
    traffic, target = state.part(Traffic), instance_target(record.key)
    state.address = address
    state.part(Catalog).remove(record, "unregistered", state)
    row = traffic.operations.get(target)
    if row is not None and any(each.name == SERVICE_MAINTENANCE for each in row.operations):
        by = Author(client=address or "", at_ms=state.at_ms)
        traffic.perform(Manage((End(target, SERVICE_MAINTENANCE),), by), state)
    state.address = None


def moved_service(record: Record, description: Description, state: State) -> CheckedRegistration | None:
    """The registration that gives a stored Consul service the address of its node. None if it needs none."""
    registration, node, health = decode(record.foreign), description.node, state.part(HealthChecks)
    instance = state.part(Catalog).roles.as_registered(record)
    if registration is None or registration.service is None:
        return None
    if registration.service.address or instance.ip == node.address:
        return None
    moved = instance.replace(ip=node.address, url=url_of(instance, description.url_host))
    # An address change restarts the checks, so carry their current verdicts over in ``initial``.
    checks = [
        replace(check.definition, initial="starting" if check.verdict in HIDING_VERDICTS else "passing")
        for check in health.checks_of(record)
    ]
    foreign = replace(registration, node=reference_to(node)).encode()
    return CheckedRegistration(moved, record.ttl_ms, tuple(checks), foreign, keep_listed=False)


def added_bytes(record: Record, moved: CheckedRegistration) -> int:
    """The bytes that a stored service gains by the result of ``moved_service``."""
    foreign_size = 0 if moved.foreign is None else moved.foreign.size
    return max(0, len(encode_instance(moved.instance)) + foreign_size - record.size)


def _fits_share(record: Record, moved: CheckedRegistration, state: State) -> bool:
    if state.accounts is None or state.log_format < formats.RESERVED_MOVES:
        return True
    growth = Growth(state.accounts)
    growth.add(state.accounts.of_service[record.service_id], "bytes", added_bytes(record, moved))
    return growth.refusal() is None


def _follow(record: Record, description: Description, state: State, *, is_reserved: bool) -> None:
    """Give a Consul service its node's address, and reduce its stored copy of the node to name and address."""
    health = state.part(HealthChecks)
    if (item := moved_service(record, description, state)) is not None:
        # A service has no reservation if it registered with another address after the node got its own. It keeps that
        # address unless its team has room.
        if is_reserved or _fits_share(record, item, state):
            health.perform(RegisterChecked((item,)), state)
        return
    registration = decode(record.foreign)
    if registration is None or registration.service is None or registration.node.is_agent:
        return
    if registration.node != reference_to(registration.node):
        foreign = replace(registration, node=reference_to(registration.node)).encode()
        health.perform(SetChecks(record.key, record.revision, health.definitions_of(record), foreign), state)

"""Explains why an instance is missing from lookups, or is not as expected.

A pull-out is an operator's drain. An instance is held while self-preservation keeps it listed despite an overdue lease
or a failing check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple, cast

from artemis.access.actor import Actor
from artemis.access.scopes import ServiceScope
from artemis.api.common.checks.targets import describe_target
from artemis.api.common.endpoints import address_of
from artemis.api.common.instance_states import State
from artemis.api.common.text import counted, shown
from artemis.api.common.times import prose_time
from artemis.api.service import crashes
from artemis.api.service.access.read_limits import may_read, readable
from artemis.api.service.checks.text import status_text
from artemis.api.service.clock import WallClock
from artemis.api.service.discovery.omissions import explain_omission
from artemis.api.service.discovery.routing import EMPTY_TABLE, Router, RoutingTable
from artemis.api.service.discovery.service import has_instances
from artemis.api.service.event_filters import actor_suffix
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.registration.input_warnings import warnings_of
from artemis.api.service.reports.addresses import Address, AddressSearch, Departure
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices
from artemis.api.service.spelling import closest_name
from artemis.catalog.alarms import node_name_of
from artemis.catalog.copies import is_without_share, mark_of
from artemis.catalog.machines import canonical_address
from artemis.catalog.worker_ids import configured_id, worker_prefix
from artemis.changes import IMPORTED, OWN, InstanceChange
from artemis.checks.table import Check
from artemis.model import Instance, InstanceKey, Record, canonical, is_serving
from artemis.registry import Registry
from artemis.traffic.model import PULL_OUT, Target, TrafficOperation
from artemis.traffic.weights import CANARY, own_weight

FINDINGS_MAX = 100
OMISSIONS_MAX = 5
"""Maximum number of instances for which a service's report says that some discovery protocols omit them.

This can apply to every instance, for example if all have host names, and would crowd out the other findings.
"""


FindingCode = Literal[
    "listed",
    "never-seen",
    "other-spelling",
    "other-region",
    "other-zone",
    "pulled-out",
    "held",
    "not-up",
    "no-share",
    "omitted",
    "expired",
    "unregistered",
    "removed",
    "replaced",
    "check-starting",
    "check-failing",
    "check-warning",
    "check-removed",
    "service",
    "outage",
    "failover",
    "link",
    "registration-warning",
    "team-share",
    "incomplete",
]


class Finding(NamedTuple):
    """One explanation. ``code`` is for programs, ``text`` for people."""

    code: FindingCode
    text: str
    key: InstanceKey | None = None


class Diagnosis:
    """One search of the applied state. The caller must first wait for its read consistency.

    The search stops soon after ``FINDINGS_MAX`` findings, so a longer result is incomplete.
    """

    def __init__(
        self,
        registry: Registry,
        router: Router,
        clock: WallClock,
        history: StoredHistory,
        region_id: str | None,
        zone_id: str | None,
        scope: ServiceScope | None,
        *,
        dns_resolves_hosts: bool,
    ) -> None:
        """``region_id`` and ``zone_id``: the client's location, if known. ``scope``: the services to search."""
        self._scope = scope
        self._dns_resolves_hosts = dns_resolves_hosts
        self._registry = registry
        self._router = router
        self._location = canonical(region_id), canonical(zone_id)
        self._clock = clock
        self._history = history

    async def of_instance(self, service: str, instance: str) -> list[Finding]:
        """Everything that is known about an instance, in all regions."""
        service_id, instance_id = canonical(service), canonical(instance)
        view = self._registry.whole_service(service_id)
        records = () if view is None else view.all_records
        keys = [record.key for record in records if record.instance_id == instance_id]
        keys = keys or await _workers_of(instance_id, records)
        region_of = self._registry.reserved.region_of
        if not keys and (region := region_of(instance_id)) and not region_of(service_id):
            source = f"{service}@{region}"
            text = (
                f"It would come from {shown(source)}, only while it is up and the service has failed over to {region}."
            )
            return [Finding("failover", text), *await self.of_instance(source, instance)]
        findings = await self._of_registered(keys) or [
            *await self._removals(
                lambda key: (key.service_id, key.instance_id) == (service_id, instance_id), service_id
            ),
            *self._pending_pull_outs(
                lambda at: (at.kind, at.service_id, at.name) == ("instance", service_id, instance_id)
            ),
        ]
        if not any(finding.key for finding in findings):
            findings.insert(0, await self._unknown(service, instance))
        return findings

    async def of_service(self, service: str) -> list[Finding]:
        """How many instances of a service are available, and why the others are not."""
        service_id, view = canonical(service), self._registry.whole_service(service)
        records = () if view is None else view.frozen().all_records
        table = await self._table(service_id)
        findings: list[Finding] = []
        omitted: list[Finding] = []
        available = 0
        async for chunk in slices(records, HEAVY_BATCH_SIZE):
            for record in chunk:
                available += table.state(record, record.instance).is_up
                if len(findings) <= FINDINGS_MAX and (current := self._registry.find_any(record.key)):
                    findings += [each for each in self._of_record(current, table, {}) if each.code != "listed"]
                    omitted += self._omission(current, table)
        findings += omitted[:OMISSIONS_MAX]
        if (more := len(omitted) - OMISSIONS_MAX) > 0:
            findings.append(Finding("omitted", f"Some views omit {counted(more, 'more instance')}."))
        if not available:
            findings += reversed(await self._removals(lambda key: key.service_id == service_id, service_id))
        if not records:
            findings += self._pending_pull_outs(lambda target: target.service_id == service_id)
        if not records and not any(finding.key for finding in findings):
            return [await self._unknown(service, None), *findings]
        return [count_finding(service, len(records), available), *findings]

    async def of_instance_id(self, instance: str) -> list[Finding]:
        """Everything that is known about the local instances with this id, whatever their service."""
        instance_id, scope = canonical(instance), self._scope
        keys: list[InstanceKey] = []
        slicer = Slicer()
        for view in await readable(scope, self._registry.frozen_services()):
            for record in view.all_records:
                if record.instance_id == instance_id:
                    keys.append(record.key)
                await slicer.spend()
        gone = await self._removals(lambda key: key.instance_id == instance_id and may_read(scope, key.service_id))
        subject = "No instance" if scope is None else "No instance that this token may read"
        return await self._of_registered(keys) + gone or [
            self._never_seen(f"{subject} has registered with the id {shown(instance)}")
        ]

    async def of_address(self, text: str) -> list[Finding]:
        """Everything that is known about the instances that are or were at a host, at ``host:port`` or at a URL."""
        address = Address.parse(text)
        search = AddressSearch(self._registry, self._clock, self._history, address, self._scope, FINDINGS_MAX + 1)
        found = await search.run()
        findings = await self._of_registered(found.current) + await self._of_departures(address, found.former)

        if found.unknown_ports:
            note = f"The port of {counted(found.unknown_ports, 'removed instance')} at {address.host} is not recorded."
            findings.append(Finding("incomplete", f"{note} Search without the port to see all at this host."))
        if not findings:
            subject = "No instance" if self._scope is None else "No instance that this token may read"
            findings.append(self._never_seen(f"{subject} has registered with the address {text}"))
        # A limited token learns of a machine only through its own instances.
        if not found.current and (found.former or self._scope is None):
            findings += self._pending_pull_outs(
                lambda at: at.kind == "server" and canonical_address(at.name) == address.host
            )
        if found.problem:
            findings.append(
                Finding("incomplete", f"Earlier instances may be missing on this member, because {found.problem}.")
            )
        return findings

    async def _of_departures(self, address: Address, departures: Sequence[Departure]) -> list[Finding]:
        """What has become of the instances that have left an address."""
        keys = {each.key for each in departures}
        removals = {each.key: each for each in await self._removals(lambda key: key in keys)} if keys else {}
        findings: list[Finding] = []
        for revision, at_ms, key, event in departures:
            until = f"It was at {address.text} until {format_time(at_ms)}"
            if (record := self._registry.find(key)) is not None:
                text = f"It was at {address.text}. Since then it has registered at {_address(record.instance)}."
                findings.append(Finding("replaced", text, key))
            elif (removal := removals.get(key)) is not None:
                tombstone = self._registry.tombstones.by_key.get(key)
                was_removed_later = tombstone is not None and tombstone.revision > revision
                findings.append(removal._replace(text=f"{until}. {removal.text}") if was_removed_later else removal)
            elif event is not None and event.event in ("expired", "unregistered", "check-removed"):
                findings.append(
                    removal_finding(key, event.event, at_ms, event.address, event.actor, detail=event.detail)
                )
            else:
                findings.append(Finding("removed", f"{until}, and is no longer registered.", key))
        return findings

    async def _unknown(self, service: str, instance: str | None) -> Finding:
        """The finding for a service or instance without any trace. Its name may be misspelled."""
        view, region = self._registry.whole_service(service), self._registry.reserved.region_of(canonical(service))
        if view is None or instance is None:
            views = self._registry.imports.frozen_services(region) if region else self._registry.frozen_services()
            names = [each.service_id for each in await readable(self._scope, views) if has_instances(each)]
            wanted, what = service, "service"
        else:
            names = [record.instance_id for record in view.all_records]
            wanted, what = instance, f"instance of {view.service_id}"
        qualified = {canonical(f"{wanted}@{each}") for each in self._registry.imports.by_name}
        imported = next((name for name in names if name in qualified), None) if qualified else None
        if similar := imported or await closest_name(wanted, names):
            return Finding("other-spelling", f"No {what} named {wanted!r}. Did you mean {similar!r}?")
        named = "" if instance is None else f" {instance!r}"
        if region:
            return Finding("never-seen", f"The copy of region {region} has no instance{named} of {service!r}.")
        return self._never_seen(f"No instance{named} of {service!r} has registered")

    def _never_seen(self, sentence: str) -> Finding:
        since_ms = self._registry.tombstones.complete_since_ms
        return Finding(
            "never-seen", f"{sentence}, at least since {format_time(since_ms)}." if since_ms else f"{sentence}."
        )

    async def _of_registered(self, keys: Sequence[InstanceKey]) -> list[Finding]:
        """The findings for registered instances."""
        chunk = dict.fromkeys(keys[: FINDINGS_MAX + 1])
        moves = await self._latest_moves(set(chunk)) if chunk else {}
        findings: list[Finding] = []
        omitted: list[Finding] = []
        for key in chunk:
            table = await self._table(key.service_id)
            if (record := self._registry.find_any(key)) is not None:  # the instance may be gone by now
                findings += self._of_record(record, table, moves)
                omitted += self._omission(record, table)
        return findings + omitted

    async def _table(self, service_id: str) -> RoutingTable:
        view = self._registry.whole_service(service_id)
        return EMPTY_TABLE if view is None else await self._router.table(view)

    def _of_record(self, record: Record, table: RoutingTable, moves: Mapping[InstanceKey, str]) -> Iterator[Finding]:
        """The findings for one registered instance. ``moves`` comes from ``_latest_moves``."""
        instance, key = record.instance, record.key
        found = [*self._elsewhere(instance), *self._pull_outs(instance, key), *self._checks(record)]
        found += _traffic_obstacles(record, table)
        if table.state(record, instance) is State.WARNING and not any(code == "check-warning" for code, _ in found):
            where = "in Consul's catalog" if record.imported_from is None else f"in its region {record.imported_from}"
            found.append(("check-warning", f"A check {where} warns about it. That does not hide it."))
        found += self._registration_state(record, moves, has_problems=bool(found))
        found += [("registration-warning", each.text) for each in warnings_of(record)]
        yield from (Finding(code, text, key) for code, text in found)

    def _omission(self, record: Record, table: RoutingTable) -> Iterator[Finding]:
        """Yield a finding if an instance gets traffic, but some discovery protocols omit it."""
        instance = record.instance
        if not table.state(record, instance).is_serving or table.excludes(record):
            return
        if text := explain_omission(record, instance, dns_resolves_hosts=self._dns_resolves_hosts):
            yield Finding("omitted", text, record.key)

    def _registration_state(
        self, record: Record, moves: Mapping[InstanceKey, str], *, has_problems: bool
    ) -> Iterator[tuple[FindingCode, str]]:
        """At most one finding: the instance is held, has replaced another process, or is listed without problems."""
        instance = record.instance
        listed = "It is registered, " if has_problems else "It is listed, "
        term = self._registry.lease(record.lease_id)
        renewed = "" if term is None else format_time(self._clock.past_ms(term.renewed_ms))
        if (region := record.imported_from) is not None:
            if self._registry.imports.by_name[region].stale:
                yield "held", f"{listed}but the link to its region {region} is stale: it may be gone."
            elif mark_of(record) == "held":
                yield "held", f"{listed}but only because protection holds it in its region {region}."
            elif not has_problems:
                yield "listed", f"It is listed at {_address(instance)}, and is imported from {region}."
        elif self._registry.is_held(record.lease_id):
            text = f"{listed}but silent since {renewed}. Protection against mass eviction or overload keeps it for now."
            yield "held", text
        elif record.key in moves:
            yield "replaced", f"{listed}but not by the process at {moves[record.key]}"
        elif not has_problems and record.permanent:
            yield "listed", f"It is listed at {_address(instance)}, and is permanent."
        elif not has_problems:
            yield "listed", f"It is listed at {_address(instance)}, and last renewed its lease at {renewed}."

    def _checks(self, record: Record) -> Iterator[tuple[FindingCode, str]]:
        """A finding for each check that is not passing."""
        node = f"Its Consul node {node_name_of(record.instance)!r}"
        match self._registry.consul_nodes.status_of(record):
            case "maintenance":
                yield "check-failing", f"{node} is in maintenance mode."
            case "critical":
                yield "check-failing", f"{node} has a critical check."
            case "warning":
                yield "check-warning", f"{node} has a check that warns. That does not hide it."
        for check in self._registry.checks.checks_of(record):
            status = check.status
            target = describe_target(check.definition, record.instance) or status.name
            subject = f"Its check {status.type} {target or ''}".rstrip()
            since, why = format_time(status.at_ms), status_text(status)
            if status.verdict == "failing":
                yield "check-failing", f"{subject} has been failing since {since}: {why}."
            elif status.verdict == "held":
                yield (
                    "held",
                    f"{subject} has been failing since {since}: {why}. Protection against mass failure or "
                    "overload holds it for now.",
                )
            elif status.verdict == "warning":
                yield "check-warning", f"{subject} has been warning since {since}: {why}. That does not hide it."
            elif status.verdict == "starting":
                yield "check-starting", f"{subject} has not passed since it began at {since}.{self._obstacle(check)}"

    def _obstacle(self, check: Check) -> str:
        """Why a starting check has no verdict yet, as a sentence to append."""
        if not check.definition.is_probed:
            return " The instance has not reported yet."
        if not self._registry.checks.probers(self._registry.expiry_clock_ms):
            return " No member probes now; see check_networks."
        return "" if check.suspect is None else f" It failed at {check.suspect}, which no other member has confirmed."

    def _elsewhere(self, instance: Instance) -> Iterator[tuple[FindingCode, str]]:
        region_id, zone_id = self._location
        if region_id and region_id not in self._registry.traffic.regions_of(instance):
            yield "other-region", f"It is in region {instance.region_id!r}, not {region_id!r}."
        elif zone_id and canonical(instance.zone_id) != zone_id:
            yield "other-zone", f"It is in zone {instance.zone_id!r}, not {zone_id!r}."

    def _pull_outs(self, instance: Instance, key: InstanceKey) -> Iterator[tuple[FindingCode, str]]:
        for stored in self._registry.traffic.hiding(instance, key):
            target = stored.target
            if target.kind != "instance":
                subject = f"Its {_target_text(target)}"
            elif canonical(target.name) == key.instance_id:
                subject = "The instance"
            else:
                subject = f"It is a worker of {shown(target.name)}, which"
            for operation in stored.operations:
                yield "pulled-out", self._operation(subject, operation)

    def _pending_pull_outs(self, wanted: Callable[[Target], bool]) -> Iterator[Finding]:
        """The pull-outs that will apply to an instance when it registers. ``wanted`` gets canonical targets."""
        for target, stored in self._registry.traffic.operations.items():
            if wanted(target):
                for operation in stored.operations:
                    yield Finding("pulled-out", self._operation(f"The {_target_text(stored.target)}", operation))

    def _operation(self, subject: str, operation: TrafficOperation) -> str:
        """The sentence that says who has pulled out ``subject``, and why."""
        by = operation.by
        who = (by.operator_id or "somebody") + actor_suffix(by.actor)
        text = f"{subject} was pulled out by {who} at {format_time(by.at_ms)}"
        if operation.name != PULL_OUT:
            text += f" for {operation.name!r}"
        if operation.until_ms is not None:
            text += f", until {format_time(operation.until_ms + self._clock.offset_ms())}"
        return f"{text}: {by.reason}" if by.reason else f"{text}."

    async def _latest_moves(self, wanted: set[InstanceKey]) -> dict[InstanceKey, str]:
        """Describe the previous address of each instance whose last change replaced it.

        Removes each key from ``wanted`` once its last change is known.
        """
        moves: dict[InstanceKey, str] = {}
        newer: dict[InstanceKey, InstanceChange] = {}
        async for chunk in slices(self._registry.history()[::-1]):
            for change in chunk:
                if change.type == "reload" or (key := change.key) not in wanted:
                    continue
                if key in newer:
                    by = f" from {newer[key].address}" if newer[key].address else ""
                    by += actor_suffix(newer[key].actor)
                    moves[key] = (
                        f"{_address(change.instance)}: another one registered{by} at {format_time(newer[key].at_ms)}."
                    )
                    wanted.remove(key)
                elif change.because == "replaced":
                    newer[key] = change
                elif not (change.because or "").startswith("check-"):
                    wanted.remove(key)
            if not wanted:
                break
        return moves

    async def _removals(self, wanted: Callable[[InstanceKey], bool], service_id: str = "") -> list[Finding]:
        """Why instances are gone.

        If the canonical ``service_id`` ends in ``@region``, search the changes of imported instances.
        """
        findings: dict[InstanceKey, Finding] = {}
        region = self._registry.reserved.region_of(service_id)
        async for chunk in slices(self._registry.history(IMPORTED if region else OWN)):
            for change in chunk:
                if change.type == "reload":
                    continue
                findings.pop(change.key, None)
                if change.type == "delete" and change.because is None and wanted(change.key):
                    ended = format_time(change.at_ms or self._clock.past_ms(change.clock_ms))
                    if region:
                        text = f"The region {region} stopped exporting it at {ended}; ask that cluster why."
                    else:  # before log format 4 a removal left only its change, without a cause
                        text = f"It expired or was unregistered at {ended}."
                    findings[change.key] = Finding("removed", text, change.key)
        for key, row in self._registry.tombstones.by_key.items():
            if wanted(key):
                detail = crashes.describe(row.crash)
                renewed_at_ms = self._registry.wall_times.earlier_ms(row.at_ms, row.silent_ms)
                found = removal_finding(
                    key, row.because, row.at_ms, row.address, row.actor, renewed_at_ms, detail=detail
                )
                if detail and row.because != "unregistered":
                    found = found._replace(text=f"{found.text} Its supervisor then reported that it {detail}.")
                findings[key] = found
        return list(findings.values())


def removal_finding(
    key: InstanceKey,
    cause: str,
    at_ms: int,
    address: str | None,
    actor: Actor | None,
    renewed_at_ms: int | None = None,
    *,
    detail: str | None = None,
) -> Finding:
    """Why an instance is gone.

    ``renewed_at_ms``: the time of its last renewal, if it is known. ``detail``: that of the removal's event,
    which for an unregistration describes a crash.
    """
    ended = format_time(at_ms)
    if cause == "expired":
        renewal = "" if renewed_at_ms is None else f", because it was last renewed at {format_time(renewed_at_ms)}"
        text = f"Its lease expired at {ended}{renewal}."
    elif cause == "check-removed":
        text = f"It was removed at {ended}, because a check had been failing for its remove_after_ms."
    else:
        crash = f", because it {detail}" if detail else ""
        text = f"It was unregistered at {ended} by {address or 'its owner'}{actor_suffix(actor)}{crash}."
    return Finding(cast(FindingCode, cause), text, key)


def count_finding(service: str, registered: int, available: int) -> Finding:
    """The first finding about a whole service."""
    text = f"{shown(service)} has {counted(registered, 'registered instance')}, {available} available."
    return Finding("service", text)


def _traffic_obstacles(record: Record, table: RoutingTable) -> Iterator[tuple[FindingCode, str]]:
    """The findings for an instance that gets no traffic because of a status override, its status or its weight."""
    instance = record.instance
    if record.drained:
        yield "pulled-out", "Its status is overridden until the override is removed or it unregisters."
    if not is_serving(instance):
        yield "not-up", f"Its status is {instance.status!r}, and most clients take only instances that are up."
    if table.excludes(record):
        text = f"The rule {CANARY} gives it a share of 0, so callers do not choose it. See `artemis traffic`."
        if is_without_share(record):
            text = f"The rule {CANARY} of its region {record.imported_from} gives it a share of 0."
        elif not own_weight(instance):
            text = "Its metadata has a weight of 0, so it gets no requests while another instance can take them."
        yield "no-share", text


async def _workers_of(instance_id: str, records: Sequence[Record]) -> list[InstanceKey]:
    """The keys of the worker processes that derive their own ids from the canonical ``instance_id``."""
    prefix = worker_prefix(instance_id)
    return [
        record.key
        async for chunk in slices(records, HEAVY_BATCH_SIZE)
        for record in chunk
        if record.instance_id.startswith(prefix) and configured_id(record.instance, record.imported_from) == instance_id
    ]


def _address(instance: Instance) -> str:
    return address_of(instance.ip, instance.port) if instance.ip else instance.url or "an unknown address"


def format_time(at_ms: int) -> str:
    """Format a time as ``2026-12-21 05:10:03 UTC``. 0 means that it is unknown."""
    return prose_time(at_ms) if at_ms else "an unknown time"


def _target_text(target: Target) -> str:
    """Name the target of a pull-out, without an article."""
    return {
        "instance": "instance",
        "server": f"machine {target.name}",
        "zone": f"zone {target.zone_id!r}" + (", for all services," if target.is_whole_zone else ""),
        "group": f"group {target.name!r}",
        "whole-group": f"group {target.name!r}, in all zones,",
    }[target.kind]

"""Emulates the Consul agent API (services, checks and maintenance mode) for hosts that run no agent.

A host is identified by its IP address, and ids are unique per host. ``ID@HOST`` names an id of another host. Here a
*node* is a Consul node, and a *pull-out* is a drain that hides an instance from lookups.

A registration that changes nothing is a renewal: it restarts the TTLs and ``DeregisterCriticalServiceAfter``, keeps the
status of the checks, and wakes no watcher.

An id that only a trusted proxy has registered as its own, before it named its hosts, is reached by any host's TTL
report, deregistration or maintenance call. That excludes a host that once had the id itself, so that a repeated
deregistration cannot remove another replica. Once the index forgets the departure of an id that is still in use, other
hosts need ``ID@HOST`` for it.

An instance can have both an operator's pull-out and maintenance mode. ``artemis bring-back`` then ends only the former.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Literal, NamedTuple

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import NotFound, Rejected, StateConflict
from artemis.api.common.foreign.consul import CheckRequest
from artemis.api.common.text import shown
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.checks.service import truncated_note
from artemis.api.service.consul.draft import Draft, Write
from artemis.api.service.consul.host_nodes import HostNodes, NodeMatch
from artemis.api.service.consul.reading import Entry, Reading
from artemis.api.service.consul.store import RegistrationStore
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.losses import dismiss_loss_of
from artemis.catalog import commands
from artemis.catalog.commands import Register, Renew
from artemis.catalog.machines import canonical_address
from artemis.checks.commands import ReportTtl, TtlResult, TtlVerdict
from artemis.checks.table import Check as RunningCheck
from artemis.consul.index import OF_AGENTS, OF_UNKNOWN_HOSTS
from artemis.consul.migration import NODES_SERVICE
from artemis.consul.model import CheckExists, CheckReport, EditNode, Name, NodeCheck, ReportChecks, reference_to
from artemis.consul.registrations import CHECK_PREFIX, CatalogNode, Check, Registration, Service, Status
from artemis.consul.sweep import SERVICE_MAINTENANCE
from artemis.errors import InvalidInput
from artemis.leases.evidence import Renewal
from artemis.model import Record, canonical
from artemis.outages.losses import ServiceLoss

Kind = Literal["service", "check"]

HOSTS_SHOWN = 5
_VERDICTS: dict[Status, TtlVerdict] = {"passing": "passing", "warning": "warning", "critical": "failing"}
_TRUST_THE_PROXY = "add the proxy to consul_trusted_proxies and have it send X-Forwarded-For"


class Host(NamedTuple):
    """The caller of the agent API."""

    address: str
    trusted_proxies: tuple[str, ...] = ()
    """Addresses that are known to be trusted proxies. A service that one of them has registered has an unknown host."""
    is_proxy: bool = False
    """Whether ``address`` is that of a proxy, so that other hosts have it too."""
    claimed_client: str | None = None
    """The client that an untrusted proxy has named. It only narrows what the caller reaches, so it needs no trust."""

    def may_own(self, address: str | None) -> bool:
        """Whether a service that was registered from ``self.address`` with this ``Address`` can be the caller's.

        It may have the proxy's address, which a registration without ``Address`` got before that was refused.
        """
        if not self.claimed_client or not address:
            return True
        address = canonical_address(address)
        try:
            return ip_address(address) == ip_address(self.claimed_client) or address == self.address
        except ValueError:  # a host name
            return True


class Match(NamedTuple):
    """The service that a call names."""

    entry: Entry
    id: str
    """The service id or check id of the call, without ``@HOST``."""


class AgentService:
    """The agent API. Writes return the revision or raise ``ArtemisError``."""

    def __init__(
        self, node: ReplicatedRegistry, store: RegistrationStore, hosts: HostNodes, missed: MissedRenewals
    ) -> None:
        self._node = node
        self._store = store
        self._hosts = hosts
        self._missed = missed

    # Reading

    def node_of(self, host: Host) -> CatalogNode:
        """The node of a host's new registrations."""
        return self._hosts.current(host.address)

    def records_of(self, host: Host, scope: ServiceScope | None) -> list[Record]:
        """The services that a host has registered, the least recently registered first."""
        registry = self._node.registry
        keys = [
            key for key in registry.consul_nodes.index.find(("agent", host.address)) if may_read(scope, key.service_id)
        ]
        records = filter(None, map(registry.find, keys))
        if host.claimed_client:
            records = filter(lambda record: host.may_own(record.instance.ip), records)
        return sorted(records, key=lambda record: record.lease_id)

    def find_service(self, host: Host, service_id: str, scope: ServiceScope | None) -> Record | None:
        """The instance that ``host`` means by a service id."""
        match = _resolve(self._store.reading(scope), host, "service", service_id)
        return None if match is None else match.entry.record

    def not_found(self, host: Host, kind: Kind, name: str, scope: ServiceScope | None) -> NotFound:
        """The error for an id that ``host`` has not registered. If other hosts have, it says how to address theirs."""
        advice = _how_to_reach(self._store.reading(scope), kind, name)
        if advice is None:
            return NotFound(f"{kind} {shown(name)}: is not registered")
        return NotFound(f"{kind} {shown(name)}: is not registered by {host.address}. {advice}")

    # Resolving ids

    def _require(self, reading: Reading, host: Host, kind: Kind, name: str) -> Match:
        match = _resolve(reading, host, kind, name)
        if match is None:
            if kind == "service":
                self._store.require_writable(name)
            raise self.not_found(host, kind, name, reading.read_scope)
        return match

    def _require_own_or_proxied(self, reading: Reading, host: Host, kind: Kind, name: str) -> Match:
        """As ``_require``, or else the only service with this id that a trusted proxy has registered as its own.

        That happens until a proxy is trusted and names its hosts, whose reports and deregistrations must continue to
        work afterwards. A host that once had the id itself is excluded: its late calls must not affect another replica.
        """
        if (match := _resolve(reading, host, kind, name)) is not None:
            return match
        proxies = () if reading.has_departed(host.address, (kind, name)) else host.trusted_proxies
        found = []
        for proxy in proxies:
            # A service that names the proxy's address runs on that machine, so its host is known.
            found += [each for each in reading.find([(kind, name)], ("agent", proxy)) if _own_address(each) != proxy]
        return Match(found[0], name) if len(found) == 1 else self._require(reading, host, kind, name)

    # Services

    async def register(
        self, write: Write, host: Host, service: Service, requests: Sequence[CheckRequest], *, replace_checks: bool
    ) -> int:
        """Register a service, or replace the host's own. Former checks stay unless ``replace_checks``."""
        if not service.address:
            _require_no_proxy(host, "Address", "is required, or callers would be sent to the proxy")

        async def plan(draft: Draft) -> None:
            if not may_read(draft.read_scope, service.name):
                # Authorize first, because other errors would reveal whether the service exists.
                draft.authorize(service.name)
            node = self._hosts.current(host.address, draft)
            former = _former(draft, host, node, service)
            draft.about(None if former is None else former.record)
            new_checks = [each.check for each in requests]
            self._require_unused(draft, host, former, service.name, [check.id for check in new_checks])

            # A service that is registered again keeps its checks and its maintenance mode.
            kept_checks: Sequence[Check] = ()
            maintenance = None
            if former is not None and not replace_checks:
                kept_checks = former.registration.checks
            if former is not None and draft.has_pull_out(former.record.key, SERVICE_MAINTENANCE):
                maintenance = former.registration.maintenance or ""
            checks = merged(kept_checks, new_checks)
            leaving = None if former is None else former.record.key
            if former is not None and self._hosts.cannot_move(former, node, checks):
                node, leaving = replace(node, name=former.registration.node.name), None
            registration = Registration(_located(draft, node, service), service, checks, host.address, maintenance)
            draft.put(former, registration, requests)
            await self._hosts.mirrors(draft, host.address, leaving)

        def renewals() -> list[Renewal]:
            draft = self._store.draft(write)
            former = _former(draft, host, self.node_of(host), service)
            if former is None:
                return []
            draft.authorize(former.record.service_id)
            return self._missed.of_registration([former.record.key])

        with self._missed.recording(write.call, renewals):
            return (await self._store.update(write, plan)).revision

    async def deregister(self, write: Write, host: Host, service_id: str) -> int:
        async def plan(draft: Draft) -> None:
            match = self._require_own_or_proxied(draft, host, "service", service_id)
            _require_no_neighbor(host, "service", service_id, match)
            draft.about(match.entry.record)
            draft.remove(match.entry.record)

        try:
            return (await self._store.update(write, plan)).revision
        except NotFound as exc:
            draft = self._store.draft(write)
            if own := _own_losses(draft, host, service_id):
                await dismiss_loss_of(self._node, write.call, [loss.key for loss in own])
            elif others := draft.losses(service_id, None):
                named = shown(f"{service_id}@{others[0].hosts[0]}")
                raise NotFound(f"{exc.message}. To dismiss the loss of another host's instance, name {named}") from None
            raise

    def _adopted(self, draft: Draft, host: Host, entry: Entry) -> Registration:
        """The registration of ``entry``, with ``host`` as its agent if it has none."""
        registration = entry.registration
        if entry.is_leased and registration.service is not None:
            registration = replace(registration, node=_located(draft, self.node_of(host), registration.service))
        return replace(registration, agent=registration.agent or host.address)

    # Checks

    async def add_check(self, write: Write, host: Host, service_id: str, request: CheckRequest) -> int:
        """Add or replace a check of a service or, without ``service_id``, of the host's node."""

        async def on_service(draft: Draft) -> None:
            entry = self._require(draft, host, "service", service_id).entry
            draft.about(entry.record)
            agent = Host(entry.registration.agent or host.address)
            self._require_unused(draft, agent, entry, entry.record.service_id, [request.check.id])
            registration = self._adopted(draft, host, entry)
            registration = replace(registration, checks=merged(registration.checks, [request.check]))
            if entry.is_leased:
                draft.put(entry, registration, [request])
            else:
                draft.edit(entry, registration, request)

        async def on_node(draft: Draft) -> None:
            node = self._hosts.current(host.address, draft)
            draft.about_node(node.name)
            _require_no_other_service(draft, host, None, [request.check.id])
            definition = draft.validated_node_check(draft.node(node.name), node.address, request)
            check = NodeCheck(request.check, definition=definition, initial=request.status)
            # A check that a mirror gets for the first time continues the status of the one that it replaces here.
            existing = draft.node(node.name).checks_with([request.check.id])
            running = [each for each in existing if each.definition is not None]
            copy = replace(check, initial=running[-1].initial_of_copy) if running else check
            for mirror in await self._hosts.mirrors(draft, host.address):
                draft.edit_node(EditNode(mirror.name, agent=mirror, checks=(copy,)))
            draft.edit_node(EditNode(node.name, agent=node, checks=(check,)))

        if not service_id:
            _require_no_proxy(host, "ServiceID", "is required, or the check would hide the services of other hosts")
        return (await self._store.update(write, on_service if service_id else on_node)).revision

    async def remove_check(self, write: Write, host: Host, check_id: str) -> int:
        async def plan(draft: Draft) -> None:
            is_of_service = _own(draft, host, "check", check_id) is not None
            if not is_of_service and (found := self._hosts.find_check(draft, host.address, check_id)):
                draft.about_node(found[0].node)
                for name, stored in reversed(found):
                    await draft.authorize_check_removal(name, [stored.check.id])
                    draft.edit_node(EditNode(name, dropped=(stored.check.id,)))
                return
            entry, bare_id = match = self._require(draft, host, "check", check_id)
            _require_no_neighbor(host, "check", check_id, match)
            draft.about(entry.record)
            registration = self._adopted(draft, host, entry)
            kept = [each for each in registration.checks if canonical(each.id) != canonical(bare_id)]
            # Register the instance again, because its status derives from any check that members do not run.
            if entry.is_leased or canonical(bare_id) not in entry.definitions:
                draft.put(entry, replace(registration, checks=tuple(kept)))
            else:
                draft.edit(entry, replace(registration, checks=tuple(kept)))

        return (await self._store.update(write, plan)).revision

    def _require_unused(
        self, draft: Draft, host: Host, owner: Entry | None, service_name: str, check_ids: Sequence[str]
    ) -> None:
        _require_no_other_service(draft, host, owner, check_ids)
        name = self.node_of(host).name
        # A node check from a token for other services must not keep this service from registering.
        taken = [each for each in draft.node_checks(name, check_ids) if each.applies_to(canonical(service_name))]
        if taken and draft.node(name).agent is not None:
            raise _taken(taken[0].check.id, "the node")

    # TTL reports

    async def report(self, write: Write, host: Host, check_id: str, status: Status, note: str) -> int:
        """Report to a TTL check. ``check_id`` may omit the ``service:`` prefix of a default check id."""
        with self._missed.recording(write.call, lambda: self._renewed_by(write, host, check_id, status)):
            return await self._report(write, host, check_id, status, note)

    def _renewed_by(self, write: Write, host: Host, check_id: str, status: Status) -> list[Renewal]:
        """The renewals that a report would make, by the local state. Raises the errors that the report would raise."""
        if status == "critical":
            return []
        draft = self._store.draft(write)
        self._plan_report(draft, host, check_id, status, "", converts=False)
        match draft.steps:
            case [ReportTtl((result,))]:
                return [Renewal(result.key, lease=False, checks=True, check_name=result.name)]
            case [ReportChecks(reports)]:
                checks = [self._node.registry.checks.table.by_id[each.check_id] for each in reports]
                return [Renewal(each.key, lease=False, checks=True, check_name=each.status.name) for each in checks]
            case [Renew(keys=(key,))]:
                return [Renewal(key)]
        return []

    async def _report(self, write: Write, host: Host, check_id: str, status: Status, note: str) -> int:
        # Fast path without a read barrier: the command uses the check's internal id, which becomes invalid when the
        # check is replaced. So a stale read cannot make it update the wrong check.
        entry = _own(self._store.reading(self._store.read_scope(write.call)), host, "check", check_id)
        if entry is not None and write.key is None and write.expected_revision is None:
            check = self._ttl_check(entry, check_id)
            output = _output(entry.registration.checks, check_id, note)
            revision = None if check is None else await self._store.report(write.call, check, _VERDICTS[status], output)
            if revision is not None:
                return revision

        async def commit_report(*, converts: bool) -> int:
            async def plan(draft: Draft) -> None:
                self._plan_report(draft, host, check_id, status, note, converts=converts)

            return (await self._store.update(write, plan)).revision

        # Version 0.2.0 stored a TTL check as a lease. Try to convert such a lease into a check. A check takes more
        # space, so if that is refused, renew the lease instead of failing the report.
        if write.key is None:
            with suppress(InvalidInput, Rejected):
                return await commit_report(converts=True)
        return await commit_report(converts=False)

    def _plan_report(
        self, draft: Draft, host: Host, check_id: str, status: Status, note: str, *, converts: bool
    ) -> None:
        if _own(draft, host, "check", check_id) is None:
            if found := self._hosts.find_check(draft, host.address, check_id):
                _plan_node_report(draft, found, status, note)
                return
            is_known = draft.is_known(("check", check_id))
            if not (is_known or check_id.startswith(CHECK_PREFIX) or _resolve(draft, host, "check", check_id)):
                check_id = CHECK_PREFIX + check_id
        entry, check_id = self._require_own_or_proxied(draft, host, "check", check_id)
        record, registry = entry.record, self._node.registry
        draft.about(record)
        draft.authorize(record.service_id)
        output = _output(entry.registration.checks, check_id, note)
        if not entry.is_leased:
            check = self._ttl_check(entry, check_id)
            if check is None:
                raise NotFound(f"check {shown(check_id)}: is not a TTL check")
            draft.steps.append(ReportTtl((TtlResult(record.key, check.definition.name, _VERDICTS[status], output),)))
            return
        # Convert leases only while half of the quota is free, so that conversions do not block new registrations.
        has_room = registry.size_bytes < registry.quota.bytes // 2
        if converts and has_room:
            draft.put(entry, self._adopted(draft, host, entry))
            draft.steps.append(ReportTtl((TtlResult(record.key, None, _VERDICTS[status], output),)))
            return
        instance, draft.is_renewal = record.instance, True
        leased_status = "up" if status == "passing" else status
        if canonical(instance.status) == leased_status:
            draft.steps.append(Renew(keys=(record.key,)))
        else:
            changed = commands.Registration(instance.replace(status=leased_status), record.ttl_ms)
            draft.steps.append(Register((changed,)))

    def _ttl_check(self, entry: Entry, check_id: str) -> RunningCheck | None:
        for check in self._node.registry.checks.checks_of(entry.record):
            if canonical(check.definition.name) == canonical(check_id) and not check.definition.is_probed:
                return check
        return None

    # Maintenance mode

    async def set_service_maintenance(self, write: Write, host: Host, service_id: str, reason: str | None) -> int:
        """Enable maintenance mode for a reason, or disable it if that is None. Enabling it again changes nothing."""

        async def plan(draft: Draft) -> None:
            entry = self._require_own_or_proxied(draft, host, "service", service_id).entry
            draft.about(entry.record)
            draft.authorize_maintenance(entry.record.service_id)
            is_switched = draft.set_pull_out(entry.record.key, SERVICE_MAINTENANCE, reason)
            is_outdated = (entry.registration.maintenance is None) != (reason is None)
            if (is_switched or is_outdated) and not entry.is_leased:
                draft.edit(entry, replace(entry.registration, maintenance=reason))

        return (await self._store.update(write, plan)).revision

    async def set_node_maintenance(self, write: Write, host: Host, reason: str | None) -> int:
        """Enable or disable maintenance mode for all instances of a host, including those that register later."""
        if reason is not None:
            problem = "would hide the services of other hosts, unlike `artemis pull-out --ip ADDRESS`"
            _require_no_proxy(host, "enable", problem)

        async def plan(draft: Draft) -> None:
            draft.about_node(self.node_of(host).name)
            await self._hosts.set_maintenance(draft, host.address, reason)

        return (await self._store.update(write, plan)).revision


def merged(former: Iterable[Check], new: Iterable[Check]) -> tuple[Check, ...]:
    """Concatenate two lists of checks. A check replaces an earlier one with the same id."""
    return tuple({canonical(check.id): check for check in (*former, *new)}.values())


def _require_no_proxy(host: Host, field: str, problem: str) -> None:
    if host.is_proxy:
        is_listed = host.address in host.trusted_proxies
        advice = "it is in consul_trusted_proxies, so have it send X-Forwarded-For" if is_listed else _TRUST_THE_PROXY
        raise InvalidInput(field, f"{problem}. The request comes from the proxy {host.address}; {advice}")


def _require_no_neighbor(host: Host, kind: Kind, name: str, match: Match) -> None:
    """Raise ``NotFound`` if a bare id has matched the service of another host behind the same proxy."""
    address = match.entry.record.instance.ip
    if match.id == name and not host.may_own(address):
        raise NotFound(
            f"{kind} {shown(name)}: belongs to {address}, not to {host.claimed_client}. To remove it anyway, name"
            f" {shown(f'{name}@{host.address}')}. To tell the hosts apart, {_TRUST_THE_PROXY}"
        )


def _own(reading: Reading, host: Host, kind: Kind, name: str) -> Entry | None:
    return _oldest(reading.find([(kind, name)], ("agent", host.address)))


def _own_address(entry: Entry) -> str:
    """The canonical ``Address`` with which a service was registered. Empty if it has none."""
    service = entry.registration.service
    return "" if service is None else canonical_address(service.address)


def _oldest(found: Iterable[Entry]) -> Entry | None:
    return min(found, key=lambda entry: entry.record.lease_id, default=None)


def _resolve(reading: Reading, host: Host, kind: Kind, name: str) -> Match | None:
    """The service that ``host`` means by a service id or check id.

    In order of preference: the service that the host has registered, the only match at the host's address, the only
    match whose host is unknown, or the service that ``ID@HOST`` names. A bare id never reaches the service of another
    host: replicas often share an id, and some deregister it before they first register.
    """
    if (own := _own(reading, host, kind, name)) is not None:
        return Match(own, name)
    spellings = reading.spellings_of(host.address)
    local = [entry for address in spellings for entry in reading.find([(kind, name)], ("address", address))]
    if not local and not reading.has_departed(host.address, (kind, name)):
        # Services from version 0.2.0 have no host, and cluster-wide ids.
        local = reading.find([(kind, name)], OF_UNKNOWN_HOSTS)
    if len(local) == 1:
        return Match(local[0], name)
    bare, _, owner = name.rpartition("@")
    named = reading.find([(kind, bare)], ("agent", canonical_address(owner)))
    named = named or reading.find([(kind, bare)], ("node", owner))
    return next((Match(each, bare) for each in named if each.is_leased or each.registration.agent is not None), None)


def _own_losses(draft: Draft, host: Host, service_id: str) -> list[ServiceLoss]:
    """The lost instances that ``host`` means by an id, by the rules for a service that is still registered."""
    if own := [loss for loss in draft.losses(service_id, host.address) if all(map(host.may_own, loss.hosts))]:
        return own
    bare, _, owner = service_id.rpartition("@")
    if bare and (named := draft.losses(bare, owner)):
        return named
    if draft.has_departed(host.address, ("service", service_id)):
        return []
    unowned = [loss for proxy in host.trusted_proxies for loss in draft.losses(service_id, proxy)]
    return unowned if len(unowned) == 1 else []


def _former(draft: Draft, host: Host, node: CatalogNode, service: Service) -> Entry | None:
    """The service that a new registration replaces."""
    names: list[Name] = [("service", service.id)]
    former = _oldest(draft.find_holders(names, ("agent", host.address)))
    if former is None:
        leased = [each for each in draft.find(names, ("agent", service.address)) if each.is_leased]
        on_node = [each for each in draft.find_holders(names, ("node", node.name)) if not each.is_copy]
        return next(iter(on_node + leased), None)
    stored = former.registration.service
    if host.claimed_client is not None and stored is not None and stored.address != service.address:
        raise StateConflict(
            f"service id {shown(service.id)} was registered with the address {shown(stored.address)} through"
            f" the same proxy, {host.address}, possibly by another host. Give each instance its own id, or"
            f" {_TRUST_THE_PROXY}"
        )
    return former


def _located(draft: Draft, node: CatalogNode, service: Service) -> CatalogNode:
    """The node to store with a service. A service without an address gets the node's address from the catalog."""
    description = None if service.address else draft.description(node.name, service.name)
    return node if description is None or description.node.address == node.address else reference_to(description.node)


def _require_no_other_service(draft: Draft, host: Host, owner: Entry | None, check_ids: Sequence[str]) -> None:
    for check_id in check_ids:
        other = _oldest(draft.find_holders([("check", check_id)], ("agent", host.address)))
        if other is None or other.registration.service is None:
            continue
        if owner is None or other.record.key != owner.record.key:
            raise _taken(check_id, f"the service {shown(other.registration.service.id)}")


def _taken(check_id: str, owner: str) -> StateConflict:
    return StateConflict(f"check id {shown(check_id)} belongs to {owner}; deregister it, or choose another id")


def _plan_node_report(draft: Draft, found: Sequence[NodeMatch], status: Status, note: str) -> None:
    """Report to a node check, which is the first of ``found``, and to its mirrors."""
    name, check = found[0]
    draft.about_node(name)
    draft.authorize(NODES_SERVICE)
    if check.status is None or check.status.type != "ttl":
        raise NotFound(f"check {shown(check.check.id)}: is not a TTL check")
    draft.is_renewal = True
    output = _output([check.check], check.check.id, note)
    ids = [each.check.status.id for each in found if each.check.status is not None]
    draft.conditions |= dict.fromkeys(map(CheckExists, ids))
    draft.steps.append(ReportChecks(tuple([CheckReport(each, _VERDICTS[status], output) for each in ids])))


def _how_to_reach(reading: Reading, kind: Kind, name: str) -> str | None:
    """Advice for a caller that has named an id of other hosts. None if no host has it."""
    entries = reading.find([(kind, name)], OF_AGENTS, HOSTS_SHOWN)
    hosts = sorted(each.registration.agent or each.registration.node.address for each in entries)
    if not hosts:
        return None
    others = reading.count((kind, name), OF_AGENTS) - len(hosts)
    return (
        f"It was registered by {', '.join(hosts)}{f' and {others} more' if others else ''}. Call from there, or add the"
        f" host to the id, as in {shown(f'{name}@{hosts[0]}')}. Behind a proxy, {_TRUST_THE_PROXY}"
    )


def _output(checks: Iterable[Check], check_id: str, note: str) -> str:
    """The output to store for a report. ``OutputMaxSize`` cuts it, with the suffix that Consul adds."""
    if not note:
        return note
    bytes_max = next((each.output_bytes_max for each in checks if canonical(each.id) == canonical(check_id)), 0)
    encoded = note.encode(errors="replace")
    if 0 < bytes_max < len(encoded):
        note = f"{encoded[:bytes_max].decode(errors='replace')} ... (captured {bytes_max} of {len(encoded)} bytes)"
    return truncated_note(note)

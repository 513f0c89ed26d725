"""The stored state of a Consul node, and the steps and conditions with which transactions write and test nodes.

Many services share a node, and their owners need not trust each other. So whatever is written to a node keeps the
*scope* of its writer's token, and applies only to the services in that scope. A scope is a list of service id prefixes;
an empty scope covers all services.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec
from msgspec.structs import replace

from artemis.catalog.alarms import Alarm, Scope, covers
from artemis.checks.commands import TtlVerdict
from artemis.checks.definitions import CheckDefinition
from artemis.consul.registrations import STATUS_OF, CatalogNode, Check, Status
from artemis.model import CheckStatus, Instance, InstanceKey, canonical
from artemis.part import Command, Precondition

Kind = Literal["service", "check", "node", "agent", "address", "api"]
"""The kinds of index keys for a Consul service: its id, a check id, its node, and the host that registered it
(``agent``). Services of the agent API are also indexed by their ``address`` and by ``api`` markers
(``artemis.consul.index``)."""
Name = tuple[Kind, str]
FailureKey = tuple[Scope | None, str] | None
"""The scope and the canonical id of a node's critical check, or None for its maintenance mode."""

_encoder = msgspec.msgpack.Encoder()


class Description(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A node as it was written to the catalog."""

    node: CatalogNode
    url_host: str | None
    """The address as the host of a URL, or None if it cannot be one.

    The proposer computes it, because the members' address parsers might disagree.
    """
    scope: Scope | None = ()
    """None for a description from format 6, whose writer is unknown. It applies to all services."""


class NodeCheck(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A check of a node. Cluster members run it if it has a ``definition``; otherwise clients set ``check.status``."""

    check: Check
    scope: Scope | None = ()
    """None for a check from format 6, whose writer is unknown. It applies to all services."""
    definition: CheckDefinition | None = None
    initial: Literal["passing", "warning", "critical"] = "critical"
    """The status with which a new check with a definition begins."""
    status: CheckStatus | None = None
    """The verdict of a stored check with a definition."""

    @property
    def current(self) -> str:
        """The status as Consul shows it."""
        return (self.check.status or self.initial) if self.status is None else STATUS_OF[self.status.verdict]

    @property
    def initial_of_copy(self) -> Status:
        """The ``initial`` with which a copy of a check that members run continues its present status."""
        return self.initial if self.status is None else STATUS_OF[self.status.verdict]

    def applies_to(self, service_id: str) -> bool:
        """Whether the check applies to a service (canonical id)."""
        return covers(self.scope or (), service_id)

    def is_writable(self, scope: Scope) -> bool:
        """Whether a step with this scope changes or removes the check."""
        return self.scope is None or includes(scope, self.scope)


class NodeEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The stored state of one Consul node, without its services."""

    name: str
    """The node name in lower case."""
    revision: int = 0
    """Revision of the last edit. A change of a check's status does not count as an edit."""
    descriptions: tuple[Description, ...] = ()
    """At most one for each scope, the latest last."""
    agent: CatalogNode | None = None
    """The node as derived from the host that has written to it through the agent API, or was declared for it."""
    checks: tuple[NodeCheck, ...] = ()
    maintenance: str | None = None
    """The reason for maintenance mode, while that is enabled."""

    @property
    def is_empty(self) -> bool:
        return not self.descriptions and not self.checks and self.maintenance is None

    @property
    def size(self) -> int:
        """Size as it counts towards the quota. Excludes verdicts, so that a check report never exceeds the quota."""
        if self.is_empty:
            return 0
        checks = [(each.check, each.scope, each.definition) for each in self.checks]
        return len(_encoder.encode((self.name, self.descriptions, self.agent, checks, self.maintenance)))

    @property
    def listed(self) -> CatalogNode:
        """The node in lists of nodes. A description for all services takes precedence over a scoped one."""
        if not self.descriptions:
            return self.agent or CatalogNode(self.name, "")
        return next((each for each in self.descriptions if not each.scope), self.descriptions[-1]).node

    @property
    def unlimited_description(self) -> Description | None:
        """The description that a token without a limit to services has written."""
        return next((each for each in self.descriptions if each.scope == ()), None)

    @property
    def has_unowned_description(self) -> bool:
        """Whether the node still has its description from format 6."""
        return any(each.scope is None for each in self.descriptions)

    def description_for(self, service_id: str) -> Description | None:
        """The description that applies to a service (canonical id)."""
        return next((each for each in reversed(self.descriptions) if covers(each.scope or (), service_id)), None)

    def checks_for(self, service_id: str) -> list[NodeCheck]:
        """The checks that apply to a service (canonical id)."""
        return [each for each in self.checks if each.applies_to(service_id)]

    def checks_with(self, check_ids: Iterable[str]) -> list[NodeCheck]:
        """The checks with one of these ids, in any case. Each scope can have its own."""
        wanted = set(map(canonical, check_ids))
        return [each for each in self.checks if canonical(each.check.id) in wanted]

    def hides(self, service_id: str) -> bool:
        """Whether maintenance mode or a critical check hides the node's instances of a service (canonical id)."""
        return any(check is None or check.applies_to(service_id) for check in self.failures().values())

    def failures(self) -> dict[FailureKey, NodeCheck | None]:
        """What hides the node's instances: its critical checks, and its maintenance mode, which has no check."""
        found: dict[FailureKey, NodeCheck | None] = {} if self.maintenance is None else {None: None}
        return found | {
            (each.scope, canonical(each.check.id)): each for each in self.checks if each.current == "critical"
        }

    def alarms(self) -> tuple[Alarm, ...]:
        """The distinct (scope, verdict) pairs that the node's checks and maintenance mode pass on to its instances."""
        found: dict[Alarm, None] = {} if self.maintenance is None else {((), "failing"): None}
        for each in self.checks:
            if each.current in ("critical", "warning"):
                found[each.scope or (), "failing" if each.current == "critical" else "warning"] = None
        return tuple(found)


class EditNode(Command, frozen=True, tag=42):
    """Change a node within ``scope``, creating it if necessary. A node with nothing left in it is removed."""

    since_format = 7
    name: str
    scope: Scope = ()
    description: Description | None = None
    agent: CatalogNode | None = None
    checks: tuple[NodeCheck, ...] = ()
    """Checks to add or replace. Replacing a check that members run preserves its current status."""
    dropped: tuple[str, ...] = ()
    """Ids of checks to remove."""
    sets_maintenance: bool = False
    maintenance: str | None = None
    takes_over: bool = False
    """Replace a description from format 6 too. The proposer has checked that ``scope`` covers the node's instances."""

    def work(self) -> int:
        return 1 + (len(self.checks) + len(self.dropped)) // 16


class DeleteNode(Command, frozen=True, tag=43):
    """Remove a node and its instances of any protocol, limited to ``scope``.

    Removing many instances takes several log entries. Instances that register after this step stay. A description from
    format 6 is removed too, so the proposer has to check that ``scope`` covers the node's instances.
    """

    since_format = 7
    name: str
    scope: Scope = ()


class DeclareHost(Command, frozen=True, tag=45):
    """Declare that a node is the host with this canonical address, or end its declaration if that is None.

    The node's description for all services must have the address, and no other node may be declared for it.
    """

    since_format = 12
    name: str
    address: str | None


class SetMemberMeta(Command, frozen=True, tag=121):
    """Store a cluster member's metadata, which is shown on the Consul node with the member's name."""

    since_format = 7
    node_id: str
    meta: tuple[tuple[str, str], ...]


class CheckReport(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A report to the TTL check with this id. Unlike an instance's key, an id never passes to another host."""

    check_id: int
    verdict: TtlVerdict
    note: str = ""


class ReportChecks(Command, frozen=True, tag=44):
    """Set the verdicts of TTL checks of instances or nodes, and restart their TTL. The outcome is ``Reported``."""

    since_format = 7
    is_renewal = True
    reports: tuple[CheckReport, ...]

    def work(self) -> int:
        return len(self.reports)


class RenewService(Command, frozen=True, tag=46):
    """Restart the timers of a service's checks as its registration would, but without a new revision."""

    since_format = 13
    key: InstanceKey


class NameCount(Precondition, frozen=True, tag=40):
    """The condition that the index keys ``names`` have ``count`` matches in total.

    Only services that also have the index key ``within`` count.
    """

    names: tuple[Name, ...]
    within: Name
    count: int

    def work(self) -> int:
        return 1 + len(self.names) // 16


class NodeIs(Precondition, frozen=True, tag=41):
    """A node has this revision, or does not exist if that is 0."""

    name: str
    revision: int


class NodeAddressIs(Precondition, frozen=True, tag=42):
    """The condition that the node's description for this service has ``address``. None: no description applies."""

    name: str
    service_id: str
    address: str | None


class NodeCheckCount(Precondition, frozen=True, tag=44):
    """A node has ``count`` checks with one of these ids."""

    name: str
    check_ids: tuple[str, ...]
    count: int

    def work(self) -> int:
        return 1 + len(self.check_ids) // 16


class HostIs(Precondition, frozen=True, tag=45):
    """The node with this canonical name is declared for a canonical address. None: no node is. Since format 12."""

    address: str
    name: str | None


class CheckExists(Precondition, frozen=True, tag=43):
    """The check with this id exists."""

    check_id: int


def includes(outer: Scope, inner: Scope) -> bool:
    """Whether ``outer`` covers every service that ``inner`` covers."""
    return not outer or (bool(inner) and all(prefix.startswith(outer) for prefix in inner))


def edited(entry: NodeEntry, step: EditNode | DeleteNode) -> NodeEntry:
    """A node after a step. A check that members have to start, or start anew, has no ``status`` yet."""
    scope = step.scope
    takes_over = isinstance(step, DeleteNode) or step.takes_over or not scope
    foreign_descriptions = tuple(
        [each for each in entry.descriptions if not (takes_over if each.scope is None else includes(scope, each.scope))]
    )
    if isinstance(step, DeleteNode):
        foreign_checks = tuple([each for each in entry.checks if not each.is_writable(scope)])
        maintenance = entry.maintenance if scope else None
        return replace(entry, descriptions=foreign_descriptions, checks=foreign_checks, maintenance=maintenance)

    written = {canonical(each.check.id): each for each in step.checks}
    named = written.keys() | map(canonical, step.dropped)
    checks: list[NodeCheck] = []
    for former in entry.checks:
        check_id = canonical(former.check.id)
        if check_id not in named or not former.is_writable(scope):
            checks.append(former)
        elif check_id in written:
            checks.append(_succeeding(former, written.pop(check_id), scope))
    checks += [replace(each, scope=scope, status=None) for each in written.values()]

    descriptions = entry.descriptions
    if step.description is not None:
        descriptions = (*foreign_descriptions, replace(step.description, scope=scope))
    maintenance = step.maintenance if step.sets_maintenance and not scope else entry.maintenance
    return NodeEntry(entry.name, entry.revision, descriptions, entry.agent or step.agent, tuple(checks), maintenance)


def _succeeding(former: NodeCheck, new: NodeCheck, scope: Scope) -> NodeCheck:
    """The check that replaces ``former``."""
    if former.status is None or new.definition is None:
        return replace(new, scope=scope, status=None)
    if new.definition == former.definition:
        return replace(former, check=new.check, scope=scope)
    return replace(new, scope=scope, initial=STATUS_OF[former.status.verdict], status=None)


def reference_to(node: CatalogNode) -> CatalogNode:
    """The name and address of a node. A service stores only these if the node has its own description."""
    return CatalogNode(node.name, node.address)


def url_of(instance: Instance, url_host: str | None) -> str | None:
    """The URL that other protocols show for the instance of a Consul service."""
    if not url_host or not instance.port:
        return None
    metadata = instance.metadata or {}
    is_secure = canonical(metadata.get("secure")) == "true" or metadata.get("scheme") == "https"
    scheme = "https" if is_secure else "http"
    return f"{scheme}://{url_host}:{instance.port}/"

"""Encodes instances as Consul's nodes, services and checks, whichever protocol registered them.

Here, a *node* is a machine in Consul's catalog, and a *member* is a server of the Artemis cluster. A node's
*description* is the address and metadata that were written through the catalog API. If a *scoped* token (one limited to
some services) wrote the description, it applies only to those services.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import version
from typing import Any, NamedTuple
from uuid import NAMESPACE_DNS, uuid5

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.foreign.consul import CHECK_PREFIX, STATUS_OF, CatalogNode, Check, Registration, Service, decode
from artemis.api.common.instance_states import State
from artemis.api.config.addresses import Url
from artemis.api.protocols.common.targets import without_region
from artemis.api.protocols.consul.canary import NO_SHARE, share_check, with_share
from artemis.api.protocols.consul.credentials import without_secrets
from artemis.api.protocols.consul.primary import with_role
from artemis.api.service.checks.text import short_reason_text
from artemis.api.service.consul.nodes import MEMBERS_SERVICE, NodeReads, applies_within, member_entry, member_node
from artemis.api.service.consul.presenting import describe
from artemis.api.service.consul.pull_outs import PullOutReads
from artemis.api.service.discovery.routing import RoutingTable
from artemis.catalog.alarms import Scope
from artemis.consul.model import NodeCheck, NodeEntry
from artemis.consul.sweep import SERVICE_MAINTENANCE
from artemis.model import CheckStatus, Member, Record, canonical
from artemis.traffic.model import TrafficOperation

Json = dict[str, Any]
VERSION = version("artemis-registry")
API_VERSION = f"1.14.0+artemis.{VERSION}"
"""The level of Consul's API that we serve. Clients such as Nomad compare it with the version that they require."""
NODE_META = {"consul-network-segment": ""}
_NO_REASON = "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message."


def node_id(node: CatalogNode) -> str:
    return str(uuid5(NAMESPACE_DNS, node.name)) if node.is_agent else node.id


class Entry(NamedTuple):
    """One instance as Consul shows it."""

    node: Json
    service: Json
    service_checks: list[Json]
    node_checks: list[Json]
    is_failover: bool = False
    """Whether failover added the instance from another datacenter, in which case its node is not in this catalog."""

    @property
    def checks(self) -> list[Json]:
        return self.service_checks + self.node_checks

    @property
    def is_passing(self) -> bool:
        return all(check["Status"] == "passing" for check in self.checks)

    def health(self) -> Json:
        """An element of ``health/service``."""
        return {"Node": self.node, "Service": self.service, "Checks": self.checks}

    def catalog(self) -> Json:
        """An element of ``catalog/service``."""
        own = {"Kind": "", **self.service}
        indexes = {name: own.pop(name) for name in ("CreateIndex", "ModifyIndex")}
        own["Name"] = own.pop("Service")
        prefixed = {f"Service{name}": value for name, value in own.items()}
        return {**self.node, "NodeMeta": self.node["Meta"], **prefixed, **indexes}

    def local_service(self) -> Json:
        """An element of ``agent/services``."""
        left_out = ("Proxy", "Connect", "CreateIndex", "ModifyIndex")
        shown = {name: value for name, value in self.service.items() if name not in left_out}
        return {**shown, "Datacenter": self.node["Datacenter"]}


class ListedService(NamedTuple):
    """An instance's service with the tags and weights that lists show, and the registration that it comes from."""

    service: Service
    registration: Registration
    is_stored: bool
    """Whether the registration was made through Consul's API, and not derived from another protocol's."""


class Encoder:
    """Encodes instances and nodes, given a snapshot of the cluster's members and their health."""

    def __init__(
        self, datacenter: str, members: Mapping[Member, bool], nodes: NodeReads | None, pull_outs: PullOutReads
    ) -> None:
        """``members``: whether each is alive. ``nodes``: None for another datacenter."""
        self.pull_outs = pull_outs
        self.datacenter = datacenter
        self.members = members
        self._member_nodes = {canonical(each.node_id): member_node(each) for each in members}
        self._nodes = nodes

    def entry(self, record: Record, table: RoutingTable) -> Entry | None:
        """Encode an instance of the service of ``table``. None if it has no usable host."""
        listed = self.listed_service(record, table)
        if listed is None:
            return None
        service, registration, is_stored = listed
        region, instance = record.imported_from, record.instance
        member = self._member_nodes.get(canonical(registration.node.name)) if is_stored else None
        node, node_checks = self.node(member or registration.node, region=region, service_id=record.service_id)
        if member is not None and not service.address and registration.node.address != node["Address"]:
            # A scoped token cannot change the address of a member's node, so show the registered address on the
            # service.
            service = replace(service, address=registration.node.address)
        checks = list(_checks(record, registration, CHECK_PREFIX + service.id))
        share = table.share(record)
        if share is None and not service.weights[0]:
            share = NO_SHARE  # Consul forbids the weight 0, so only the check can show it
        if share is not None:
            checks.append(share_check(service, share))
        if table.state(record, instance) is State.PULLED_OUT:
            check_id, operations = f"_service_maintenance:{service.id}", self.pull_outs.hiding(record, instance)
            # A bring-back ends maintenance mode without changing the registration, which then has an outdated reason.
            if registration.maintenance is not None and any(each.name == SERVICE_MAINTENANCE for each in operations):
                checks.append(_maintenance("Service", check_id, registration.maintenance))
            elif not any(check["Type"] == "maintenance" for check in node_checks):
                checks.append(_pull_out(check_id, operations))
        rows = [encode_check(node["Node"], check, service, record.revision) for check in checks]
        return Entry(node, encode_service(service, record.revision), rows, node_checks, record.source == "failover")

    def listed_service(self, record: Record, table: RoutingTable) -> ListedService | None:
        """The part of ``entry`` that needs neither the node nor the checks. None if the instance has no usable host."""
        is_local = record.imported_from is None
        stored = decode(record.foreign) if is_local else None
        registration = (stored or describe(record)) if is_local else self._describe_import(record)
        if registration is None or registration.service is None:
            return None
        service = registration.service
        if stored is not None:
            service = with_role(service, record.instance)
        if (share := table.share(record)) is not None:
            service = with_share(service, share)
        return ListedService(service, registration, stored is not None)

    def _describe_import(self, record: Record) -> Registration | None:
        return describe(record)

    def member_entries(self) -> Iterator[Entry]:
        """The members as instances of the service ``consul``."""
        for member, is_alive in self.members.items():
            port = Url(member.url).address.port
            service = Service(MEMBERS_SERVICE, MEMBERS_SERVICE, port=port, meta={"version": VERSION})
            node, checks = self.node(member_node(member), is_alive=is_alive, service_id=MEMBERS_SERVICE)
            yield Entry(node, encode_service(service, 1), [], checks)

    def node(
        self,
        node: CatalogNode,
        *,
        is_alive: bool = True,
        region: str | None = None,
        service_id: str | None = None,
        scope: ServiceScope | None = None,
    ) -> tuple[Json, list[Json]]:
        """Encode a node and its own checks. A description in the catalog takes precedence over ``node``.

        ``region``: the remote region that the node is in. A local catalog entry of the same name is then ignored.
        ``service_id``: show only the description and checks that apply to this service. ``scope``: show only the checks
        that apply to a service in this scope.
        """
        entry = None if region else self._entry_of(node.name)
        is_declared = entry is not None and self._nodes is not None and self._nodes.is_declared(entry.name)
        checks = [_serf_health(is_alive=is_alive)] if node.is_agent or is_declared else []
        if entry is not None:
            if service_id is None:
                node = entry.listed
            elif (description := entry.description_for(service_id)) is not None:
                node = description.node
            elif not entry.descriptions:
                node = entry.agent or node
        health = None if region or self._nodes is None else self._nodes.effective(node.name)
        if health is not None:
            applicable = health.checks if service_id is None else health.checks_for(service_id)
            checks += [_node_check(each) for each in applicable if scope is None or applies_within(each, scope)]
            if health.maintenance is not None:
                checks.append(_maintenance("Node", "_node_maintenance", health.maintenance))
        revision = 1 if entry is None else entry.revision
        encoded = encode_node(node, region or self.datacenter, revision)
        if is_declared:  # it has what an agent adds to its node
            encoded["Meta"] = NODE_META | encoded["Meta"]
            encoded["TaggedAddresses"] = node.tagged_addresses or _agent_addresses(node.address)
        if self._nodes is not None and not region and (meta := self._nodes.member_meta(node.name)):
            encoded["Meta"] = encoded["Meta"] | meta
        return encoded, [encode_check(node.name, check, None, revision) for check in checks]

    def registered_nodes(self) -> Iterator[tuple[Json, list[Json]]]:
        """The members, and then the nodes that have a registration of their own. A member may appear twice."""
        for member, is_alive in self.members.items():
            yield self.node(member_node(member), is_alive=is_alive)
        if self._nodes is not None:
            for entry in self._nodes.all():
                yield self.node(entry.listed)

    def registered_node(self, name: str) -> tuple[Json, list[Json]] | None:
        """The element of ``registered_nodes`` with this canonical name."""
        for member, is_alive in self.members.items():
            if canonical(member.node_id) == name:
                return self.node(member_node(member), is_alive=is_alive)
        entry = self._entry_of(name)
        return None if entry is None else self.node(entry.listed)

    def listed_scope(self, name: str) -> Scope:
        """The services to which the node description that ``registered_node`` returns applies. Empty means all."""
        entry = self._entry_of(name)
        scopes = [] if entry is None else [each.scope or () for each in entry.descriptions]
        return scopes[-1] if scopes and all(scopes) else ()

    def _entry_of(self, name: str) -> NodeEntry | None:
        entry = None if self._nodes is None else self._nodes.get(name)
        if entry is not None and entry.name in self._member_nodes:
            return member_entry(entry, self._member_nodes[entry.name])
        return entry

    def gossip_member(self, member: Member) -> Json:
        """An element of ``agent/members``. There is no gossip, but the command line needs the protocol versions."""
        address, is_alive = Url(member.url).address, self.members.get(member, True)
        tags = {"role": "consul", "dc": self.datacenter, "build": f"{VERSION}:", "vsn": "2", "segment": ""}
        return {
            "Name": member.node_id,
            "Addr": address.host,
            "Port": address.port,
            "Tags": {**tags, "id": node_id(member_node(member)), "port": str(address.port)},
            "Status": 1 if is_alive else 4,
            "ProtocolMin": 1,
            "ProtocolMax": 5,
            "ProtocolCur": 2,
            "DelegateMin": 2,
            "DelegateMax": 5,
            "DelegateCur": 4,
        }


class RemoteEncoder(Encoder):
    """Encodes the instances imported from another region for a ``?dc=`` request, without ``@region`` in their ids."""

    def __init__(self, pull_outs: PullOutReads) -> None:
        super().__init__("", {}, None, pull_outs)

    def _describe_import(self, record: Record) -> Registration | None:
        return describe(without_region(record, in_instance_id=True))


def _agent_addresses(address: str) -> dict[str, str]:
    family = "ipv6" if ":" in address else "ipv4"
    return dict.fromkeys(("lan", f"lan_{family}", "wan", f"wan_{family}"), address)


def encode_node(node: CatalogNode, datacenter: str, revision: int) -> Json:
    if node.is_agent:
        addresses = _agent_addresses(node.address)
    else:
        # Java clients fail to parse a whole response in which one node has an empty object here.
        addresses = node.tagged_addresses or dict.fromkeys(("lan", "wan"), node.address)
    return {
        "ID": node_id(node),
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": addresses,
        "Meta": NODE_META if node.is_agent else node.meta,
        **_indexes(revision),
    }


def encode_service(service: Service, revision: int) -> Json:
    encoded: Json = {
        "ID": service.id,
        "Service": service.name,
        "Tags": list(service.tags),
        "Address": service.address,
        "Port": service.port,
        "Meta": service.meta,
        # Consul forbids a passing weight of 0, and nginx rejects it. A critical check hides such an instance instead.
        "Weights": {"Passing": service.weights[0] or 1, "Warning": service.weights[1]},
        "EnableTagOverride": service.enable_tag_override,
        "Proxy": {"MeshGateway": {}, "Expose": {}},
        "Connect": {},
        **_indexes(revision),
    }
    if service.tagged_addresses:
        tagged = service.tagged_addresses.items()
        encoded["TaggedAddresses"] = {name: {"Address": address, "Port": port} for name, (address, port) in tagged}
    if service.locality is not None:
        encoded["Locality"] = {"Region": service.locality[0], "Zone": service.locality[1]}
    return encoded


def _checks(record: Record, registration: Registration, id_prefix: str) -> Iterator[Check]:
    """The checks of a record with their status now, including those that were not added through the Consul API."""
    statuses = () if record.health is None else record.health.checks
    described = {canonical(check.id): check for check in registration.checks if check.status is None}
    yield from (check for check in registration.checks if check.status is not None)
    for number, status in enumerate(statuses, 1):
        check = described.get(canonical(status.name)) or Check(f"{id_prefix}:{number}", status.name or status.type)
        yield Check(check.id, check.name, check.notes, status.type, STATUS_OF[status.verdict], _output(status))


def _node_check(stored: NodeCheck) -> Check:
    check, status = stored.check, stored.status
    if status is None:
        return check
    return Check(check.id, check.name, check.notes, status.type, STATUS_OF[status.verdict], _output(status))


def _output(status: CheckStatus) -> str:
    if status.reason == "expired":
        return "TTL expired"
    if status.reason is None or status.reason == "reported":
        return status.note
    return short_reason_text(status.reason, status.code)


def _maintenance(subject: str, check_id: str, reason: str) -> Check:
    notes = reason or _NO_REASON.format(subject.lower())
    return Check(check_id, f"{subject} Maintenance Mode", notes, "maintenance", "critical", "")


def _pull_out(check_id: str, operations: Sequence[TrafficOperation]) -> Check:
    """The check that shows pull-outs as maintenance mode, with the reason of the latest. A Eureka override has none."""
    latest = max(reversed(operations), key=lambda each: each.by.at_ms, default=None)
    notes = "" if latest is None else latest.by.reason or ""
    return Check(check_id, "Service Maintenance Mode", notes, "maintenance", "critical", f"status: {State.PULLED_OUT}")


def _serf_health(*, is_alive: bool) -> Check:
    status, output = ("passing", "Agent alive and reachable") if is_alive else ("critical", "Agent not reachable")
    return Check("serfHealth", "Serf Health Status", status=status, output=output)


def encode_check(node: str, check: Check, service: Service | None, revision: int) -> Json:
    return {
        "Node": node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": "" if service is None else service.id,
        "ServiceName": "" if service is None else service.name,
        "ServiceTags": () if service is None else service.tags,
        "Type": check.type,
        "Definition": without_secrets(check.definition),  # stored data may have unmasked credentials
        **_indexes(revision),
    }


def _indexes(revision: int) -> Json:
    return {"CreateIndex": revision, "ModifyIndex": revision}

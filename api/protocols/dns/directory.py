"""Maps the names in the DNS zone to services and members.

| name under the zone | resolves to |
|---|---|
| ``orders.service``, ``orders.service.<region>`` | the instances of a service |
| ``orders.service.eu`` | its instances imported from the region ``eu``; the next two forms take a region too |
| ``blue.orders.service`` | its instances with a tag |
| ``_orders._tcp.service``, ``_orders._tcp``, ``_orders._blue`` | its instances, in the form of RFC 2782 |
| ``n1.node.<region>`` | a member of the cluster |
| ``ns`` | this node |
| ``consul.service``, ``db1.node`` | with Consul's API, if no name above matches: see ``consul_names`` |

Names under ``addr`` encode their own address, so ``zone`` resolves them without the node.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from artemis.api.common.endpoints import with_final_dot
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.protocols.dns.consul_names import ConsulNames
from artemis.api.protocols.dns.dotted_names import DottedNames
from artemis.api.protocols.dns.hosts import host_at, host_of_member, txt_data
from artemis.api.protocols.dns.messages import (
    HOSTS_BYTES_MAX,
    SRV_WEIGHT_MAX,
    Host,
    NameQuery,
    NameResult,
    encode_hosts,
)
from artemis.api.service.consul.nodes import MEMBERS_SERVICE
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import Endpoint, Router, RoutingTable, rule_for
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices, weight
from artemis.catalog.roles import PRIMARY_TAG, PRIMARY_TOKEN
from artemis.catalog.services import ServiceView
from artemis.model import Record, canonical
from artemis.traffic.weights import CANARY, integer_weights

VIEW = "dns"
FRESH_MS = 200
FRESH_MS_PER_RECORD = 0.2
"""Extra cache lifetime per instance. A service of 5,000, which takes about 40 ms to read, is cached a second longer."""


class _ServiceName(NamedTuple):
    """A name, split before ``.service``."""

    stem: str
    under_service: bool
    """False if the name has no ``.service`` suffix. ``stem`` is then the whole name."""
    region: str | None = None
    """The imported region that follows ``.service``."""

    def service_id(self, labels: str) -> str:
        """The id in the registry of the service that these labels of the stem name."""
        return labels if self.region is None else f"{labels}@{self.region}"


class NameDirectory:
    """Resolves the DNS process's queries from the applied state, which also works without a quorum."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        skipped: SkippedInstances,
        region: str,
        filters: DiscoveryFilters,
        consul: ConsulNames | None = None,
    ) -> None:
        """``region`` is the label of this cluster in qualified names, in lower case."""
        self._node = node
        self._catalog = CatalogReads(node)
        self._router = Router(filters)
        self._filters = filters
        self._skipped = skipped
        self._consul = consul
        self._dotted_tags: dict[str | None, DottedNames] = {}
        """The index of the tags that contain dots, by imported region. The key None is for the local services."""
        self._service_suffixes = (".service", f".service.{region}")
        self._node_suffix = f".node.{region}"
        self._fixed_names = tuple(f"{name}.{region}" for name in ("service", "node", "addr"))

    async def find(self, lookup: NameQuery) -> NameResult | None:
        """Resolve a name. Returns None if the version that the DNS process has cached is current."""
        status, catalog = self._node.status(), self._catalog
        if not status.ready:
            # SERVFAIL rather than NXDOMAIN, which would make load balancers drop every server.
            return NameResult("unable")
        name, revision = lookup.name, catalog.revision
        for service_id, tag in self._services(name):
            service = catalog.service(service_id)
            if service is not None:
                version = hash((service_id, tag, service.version, self._filters.generation))
                if version == lookup.version:
                    return None
                rule = rule_for(() if tag is None else (tag,), CANARY)
                table = await self._router.table(service.frozen(), rule, Requirement.HOST_AND_PORT)
                records = await self._filters.apply(service.service_id, service.records)
                fresh_ms = FRESH_MS + int(len(records) * FRESH_MS_PER_RECORD)
                hosts, is_volatile = await self._hosts(table, records, tag, with_text=lookup.with_text)
                if hosts:
                    return NameResult("present", revision, version, fresh_ms, encode_hosts(hosts), is_volatile)
                # This result has no version, because whether subdomains exist depends on other services too.
                return await self._find_other(lookup, revision, fresh_ms)
        member_id = status.node_id if name == "ns" else name.removesuffix(self._node_suffix)
        for member in catalog.members.values():
            if member_id != name and canonical(member.node_id) == canonical(member_id):
                return NameResult("present", revision, hosts=encode_hosts([host_of_member(member)]))
        return await self._find_other(lookup, revision, FRESH_MS)

    async def _find_other(self, lookup: NameQuery, revision: int, fresh_ms: int) -> NameResult:
        """Resolve a name that no instance or member has."""
        name, consul = lookup.name, self._consul
        if consul is not None:
            if (MEMBERS_SERVICE, None) in self._services(name) and (members := consul.members()):
                return NameResult("present", revision, 0, fresh_ms, encode_hosts(members))
            if (node := self._node_name(name)) is not None:
                hosts = await consul.node(node, with_text=lookup.with_text)
                if hosts is not None or await consul.any_node_ends_with(node):
                    return NameResult("present", revision, 0, fresh_ms, encode_hosts(hosts or []))
        return NameResult("present" if await self._has_subdomains(name) else "missing", revision, 0, fresh_ms)

    def _node_name(self, name: str) -> str | None:
        """The labels before ``.node`` or ``.node.<region>``, or None if the name has neither suffix."""
        return next((name.removesuffix(each) for each in (self._node_suffix, ".node") if name.endswith(each)), None)

    async def _has_subdomains(self, name: str) -> bool:
        """Whether names below ``name`` exist. If so, ``name`` must not get NXDOMAIN, which tells resolvers that its
        whole subtree is missing (RFC 8020)."""
        catalog = self._catalog
        members = (canonical(member.node_id) + self._node_suffix for member in catalog.members.values())
        if name in ("", "service") or any(f".{each}".endswith(f".{name}") for each in (*self._fixed_names, *members)):
            return True
        if name.removeprefix("service.") in catalog.regions or (name == "node" and self._consul is not None):
            return True
        split = self._split(name)
        stem = split.stem
        if stem.startswith("_") and "._" not in stem:
            return True  # ``_tcp`` or a tag, below which any service may be
        if await self._is_above_dotted_tag(split):
            return True
        # Last case: the name is a suffix of a service id with dots, such as ``orders`` for ``eu.orders``.
        endings = [f".{stem}"] if split.under_service else []
        labels, underscore, _ = stem.rpartition("._")
        if underscore:
            endings.append(f".{labels}")
        wanted = tuple(map(split.service_id, endings))
        async for some in slices(catalog.service_ids(split.region) if wanted else ()):
            if any(each.endswith(wanted) and catalog.service(each) is not None for each in some):
                return True
        return False

    async def _is_above_dotted_tag(self, name: _ServiceName) -> bool:
        """Whether ``name`` is a parent domain of a name whose tag contains dots.

        For the tag ``v1.2``, the stem ``2`` is a parent of ``_orders._v1.2``, and ``2.orders`` of ``v1.2.orders``.
        """
        tags = self._dotted_tags.get(name.region)
        if tags is None:
            for removed in self._dotted_tags.keys() - {None, *self._catalog.regions}:
                del self._dotted_tags[removed]
            tags = self._dotted_tags[name.region] = DottedNames(self._catalog, self._tags_of, name.region)
        if name.under_service:
            for labels, service_id in _splits(name.stem):
                if await tags.any_ends_with(labels, name.service_id(service_id)):
                    return True
        return await tags.any_ends_with(name.stem)

    async def _tags_of(self, service: ServiceView, slicer: Slicer) -> set[str]:
        """The canonical tags of the instances that get traffic."""
        table, tags = await self._router.table(service), set[str]()
        for record in table.service.records:
            if (endpoint := table.endpoint(record)) is not None and endpoint.gets_traffic:
                tags.update(map(canonical, endpoint.tags))
            await slicer.spend(weight(record))
        return tags

    def _split(self, name: str) -> _ServiceName:
        for suffix in self._service_suffixes:
            if name.endswith(suffix):
                return _ServiceName(name.removesuffix(suffix), True)
        stem, found, region = name.rpartition(".service.")
        if found and region in self._catalog.regions:
            return _ServiceName(stem, True, region)
        return _ServiceName(name, False)

    def _services(self, name: str) -> Iterator[tuple[str, str | None]]:
        """Yield the (service id, tag) pairs that ``name`` could mean, best first. Ids and tags may contain dots."""
        split = self._split(name)
        if not split.under_service and not name.startswith("_"):
            return
        yield split.service_id(split.stem), None
        labels, underscore, tag = split.stem.removeprefix("_").rpartition("._")
        if underscore:
            yield split.service_id(labels), None if tag == "tcp" else tag
        for tag, labels in _splits(split.stem):
            yield split.service_id(labels), tag

    async def _hosts(
        self, table: RoutingTable, records: Sequence[Record], tag: str | None, *, with_text: bool
    ) -> tuple[list[Host], bool]:
        """Return the instances that get traffic, as many as fit into a DNS message, and whether the response identifies
        the service's elected primary, by the queried tag or in TXT data."""
        # HAProxy divides SRV weights by 256, so scale the traffic shares to the full 16-bit range to keep precision.
        weights = integer_weights([share.fraction for share in table.shares.values()], SRV_WEIGHT_MAX, reduce=False)
        hosts: list[Host] = []
        size, names_primary = 0, False
        shows_role = with_text or (tag or "").partition("=")[0] in (PRIMARY_TAG, PRIMARY_TOKEN)
        async for some in slices(records, HEAVY_BATCH_SIZE):
            serving = (each for each in some if table.state(each, each.instance).is_serving)
            for endpoint in self._skipped.endpoints(VIEW, serving, table):
                if endpoint.gets_traffic and (tag is None or tag in map(canonical, endpoint.tags)):
                    host = host_at(
                        with_final_dot(endpoint.host, endpoint.instance) if endpoint.is_name else endpoint.host,
                        endpoint.port,
                        endpoint.weight if endpoint.share is None else weights[endpoint.share.fraction],
                        _txt_data(endpoint) if with_text else b"",
                    )
                    size += len(host.address) + len(host.name) + len(host.text)
                    if size > HOSTS_BYTES_MAX:
                        return hosts, names_primary
                    hosts.append(host)
                    names_primary |= shows_role and PRIMARY_TOKEN in endpoint.metadata
        return hosts, names_primary


def _splits(name: str) -> Iterator[tuple[str, str]]:
    """Yield the text before and after each dot, from left to right."""
    return ((name[:position], name[position + 1 :]) for position, each in enumerate(name) if each == ".")


def _txt_data(endpoint: Endpoint) -> bytes:
    return txt_data([f"{key}={value}" for key, value in endpoint.metadata.items()])

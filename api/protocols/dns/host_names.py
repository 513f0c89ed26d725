"""Replaces the host names of instances by their addresses, for the setting ``dns_resolve_hosts``.

Forwarders and proxies do not follow a CNAME or an SRV target that leaves the zone. A host name within the zone is
followed here and never given to the system's resolver, which might ask this server. So is an *alias*: a name
within the zone at which the system's resolver arrives through a search domain or a CNAME.

``SRV`` has a record for each IPv4 address of a name, or for each IPv6 address if it has none, and the instance's weight
is divided among them. Loopback addresses for the member's own name are served only if ``dns_listen`` is on loopback.
The responding member also resolves the names of imported instances, so such a name within the zone must include its
region.

A name without an address is omitted if it is within the zone. Any other is served as an SRV target, and as a CNAME only
if no instance has an IP address. If no instance has an address and a lookup has no result, the response is SERVFAIL.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from math import inf
from time import monotonic
from typing import NamedTuple

import dns.name
from dns.rdatatype import RdataType
from msgspec.structs import replace

from artemis.api.protocols.dns.messages import (
    HOSTS_BYTES_MAX,
    SRV_WEIGHT_MAX,
    Host,
    NameResult,
    decode_hosts,
    encode_hosts,
)
from artemis.api.protocols.dns.node_client import UNAVAILABLE, NodeClient
from artemis.api.protocols.dns.system_resolver import Resolution, SystemResolver
from artemis.api.protocols.dns.zone import Zone
from artemis.traffic.weights import integer_weights

WAIT_S = 1.0
"""How long after the start of a lookup a query still waits for it, if the response would have no address."""
SHORT_WAIT_S = 0.1
"""Replaces ``WAIT_S`` if the response would only be incomplete, or have stale addresses."""
WAITERS_MAX = 200
"""Further queries get what is known, so that they leave room in the UDP server's queue for other names."""
INNER_NAMES_MAX = 64
INNER_HOSTS_MAX = 1_000
"""How many host names within the zone one response follows, and how many of their instances it considers."""

_RESOLVED_TYPES = (RdataType.A, RdataType.AAAA, RdataType.ANY, RdataType.CNAME, RdataType.SRV)


class _Inner(NamedTuple):
    """The node's result for a host name within the zone."""

    hosts: list[Host]
    found: NameResult


class HostNames:
    """Completes the node's results with the addresses of host names."""

    def __init__(self, zone: Zone, node: NodeClient, resolver: SystemResolver) -> None:
        self._zone = zone
        self._node = node
        self._resolver = resolver
        self._waiters = 0

    async def resolve(self, found: NameResult, rdtype: int) -> tuple[NameResult, float]:
        """Return ``found`` with addresses in place of host names, and the monotonic time until which that is valid.

        A host without a known address keeps its name. If no host has an address, and one may still get one, the result
        is ``UNAVAILABLE``: SERVFAIL makes resolvers try another member, and proxies keep their servers.
        """
        hosts = decode_hosts(found.hosts) if rdtype in _RESOLVED_TYPES else []
        if not any(host.name for host in hosts):
            return found, inf
        inner, outer = await self._follow(hosts)
        expires_at = monotonic() + found.fresh_ms / 1000

        addresses = _addresses_by_name(_names_of(hosts), inner, outer)
        if not any(addresses.values()) and not any(host.address for host in hosts):
            is_unknown = any(each.result.addresses is None for each in outer.values())
            if is_unknown or any(each.found.state == "unable" for each in inner.values()):
                return UNAVAILABLE, expires_at
        # Without an address, a name within the zone would be a CNAME that leads nowhere, or back to itself.
        hosts = [host for host in hosts if not self._zone.contains(_name_of(host)) or addresses[_name_of(host)]]
        expanded = _expand(hosts, addresses, is_srv=rdtype == RdataType.SRV)
        is_volatile = found.is_volatile or any(each.found.is_volatile for each in inner.values())
        return replace(found, hosts=encode_hosts(expanded), is_volatile=is_volatile), expires_at

    async def _follow(self, hosts: list[Host]) -> tuple[dict[str, _Inner], dict[str, Resolution]]:
        """Look up all names that ``hosts`` lead to. Return those within the zone, and those outside it."""
        inner: dict[str, _Inner] = {}
        outer: dict[str, Resolution] = {}
        began_at = inf
        pending = hosts
        while True:
            await self._follow_inner_names(pending, inner)
            reached = [*hosts, *(host for each in inner.values() for host in each.hosts)]
            names = [name for name in _names_of(reached) if not self._zone.contains(name) and name not in outer]
            outer |= self._resolver.request(names)
            began_at = min(began_at, monotonic())
            await self._wait(outer.values(), began_at, has_address=any(host.address for host in reached))
            aliases = (alias for each in outer.values() for alias in each.result.aliases)
            pending = [Host(b"", alias) for alias in aliases if alias not in inner]
            if not pending or len(inner) >= INNER_NAMES_MAX:
                return inner, outer

    async def _follow_inner_names(self, hosts: list[Host], inner: dict[str, _Inner]) -> None:
        """Add the host names within the zone to ``inner``, and those that they lead to. Each is visited once."""
        room = INNER_HOSTS_MAX - sum(len(each.hosts) for each in inner.values())
        while True:
            names = [name for name in _names_of(hosts) if self._zone.contains(name) and name not in inner]
            names = names[: INNER_NAMES_MAX - len(inner)]
            if not names:
                return
            hosts = []
            for name, found in zip(names, await asyncio.gather(*map(self._find, names)), strict=True):
                own = decode_hosts(found.hosts)[:room] if room else []
                inner[name] = _Inner(own, found)
                hosts += own
                room -= len(own)

    async def _find(self, host: str) -> NameResult:
        name = dns.name.from_text(host)
        found = self._zone.decode_address_name(name)
        return found or (await self._node.find((self._zone.relative_name(name), False))).found

    async def _wait(self, resolutions: Collection[Resolution], began_at: float, *, has_address: bool) -> None:
        """Wait briefly for the lookups that the response depends on. Routine refreshes and slow names delay nothing."""
        outdated_before = monotonic() - 2 * self._resolver.refresh_s
        awaited = {
            each.lookup: each.started_at
            for each in resolutions
            if each.lookup is not None and not each.was_slow and each.finished_at < outdated_before
        }
        if not awaited or self._waiters >= WAITERS_MAX:
            return
        # A query that follows aliases waits several times, and those waits must not add up.
        started_at = min(max(awaited.values()), began_at)
        self._waiters += 1
        try:
            if (left_s := started_at + SHORT_WAIT_S - monotonic()) > 0:
                await asyncio.wait(awaited, timeout=left_s)
            while not has_address and not any(each.result.addresses for each in resolutions):
                running = [lookup for lookup in awaited if not lookup.done()]
                left_s = started_at + WAIT_S - monotonic()
                if not running or left_s <= 0:
                    break
                await asyncio.wait(running, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._waiters -= 1


def _name_of(host: Host) -> str:
    return host.name.lower()


def _names_of(hosts: list[Host]) -> Iterator[str]:
    """The distinct host names, in the form of ``_name_of``."""
    return iter(dict.fromkeys([_name_of(host) for host in hosts if host.name]))


def _addresses_by_name(
    names: Iterable[str], inner: Mapping[str, _Inner], outer: Mapping[str, Resolution]
) -> dict[str, list[bytes]]:
    """The distinct addresses that each of ``names`` leads to."""
    edges = {name: list(_names_of(each.hosts)) for name, each in inner.items()}
    chosen = _choose_aliases(edges, inner, outer)
    edges |= {name: [alias] for name, alias in chosen.items()}

    def addresses_of(start: str) -> list[bytes]:
        addresses: list[bytes] = []
        for name in _reachable(start, edges):
            if name in inner:
                addresses += [host.address for host in inner[name].hosts if host.address]
            elif name in outer and name not in chosen:
                addresses += outer[name].result.addresses or ()
        return list(dict.fromkeys(addresses))

    # Thousands of names may have the same alias, which is then followed only once.
    targets = {name: chosen.get(name, name) for name in names}
    by_target = {target: addresses_of(target) for target in set(targets.values())}
    return {name: by_target[target] for name, target in targets.items()}


def _choose_aliases(
    inner_edges: Mapping[str, list[str]], inner: Mapping[str, _Inner], outer: Mapping[str, Resolution]
) -> dict[str, str]:
    """For each name that has one, its first alias that exists and does not lead back to the name.

    The other names have their own addresses, which are those of the next search domain.
    """
    aliases = {name: each.result.aliases for name, each in outer.items() if each.result.aliases}
    edges = {**inner_edges, **aliases}
    missing = {name for name, each in inner.items() if each.found.state == "missing"}
    existing = {alias for own in aliases.values() for alias in own} - missing
    reachable = {alias: _reachable(alias, edges) for alias in existing}
    chosen = {}
    for name, own in aliases.items():
        if usable := [alias for alias in own if alias in reachable and name not in reachable[alias]]:
            chosen[name] = usable[0]
    return chosen


def _reachable(start: str, edges: Mapping[str, Collection[str]]) -> Collection[str]:
    """``start`` and all names that it leads to, in a stable order."""
    pending, seen = [start], {start: None}
    while pending:
        new = [name for name in edges.get(pending.pop(), ()) if name not in seen]
        seen.update(dict.fromkeys(new))
        pending += new
    return seen


def _expand(hosts: list[Host], addresses: Mapping[str, list[bytes]], *, is_srv: bool) -> list[Host]:
    """Replace each host by one for each of its addresses, as many as fit into a message.

    The addresses of a host share its weight. Hosts that share an address and a port add up their weights there, because
    a response cannot have a record twice.
    """
    weights: dict[tuple[bytes, str, int], float] = defaultdict(float)
    size, is_divided = 0, False
    for host in hosts:
        own = addresses.get(_name_of(host)) or []
        if is_srv:
            # A proxy makes a server of each record. One without a route for IPv6 would lose a part of the weight.
            own = [each for each in own if len(each) == 4] or own
        is_divided |= len(own) > 1
        targets = [(each, "") for each in own] or [(host.address, host.name.removesuffix("."))]
        for address, name in targets:
            weights[address, name, host.port] += host.weight / len(targets)
        size += sum(map(len, own))
        if size > HOSTS_BYTES_MAX:
            break
    if not is_divided and max(weights.values(), default=0) <= SRV_WEIGHT_MAX:
        return [Host(*target, round(weight)) for target, weight in weights.items()]
    scaled = integer_weights(list(weights.values()), SRV_WEIGHT_MAX, reduce=False)
    return [Host(*target, scaled[weight]) for target, weight in weights.items()]

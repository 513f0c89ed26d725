"""Says what fills a quota: the largest services, key prefixes or sets of ``apply``.

Ranking them takes a pass over all their rows, and not every caller may see the names. So only the status report
includes the ranking; ``/readyz`` and the metrics do not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from msgspec.msgpack import encode
from msgspec.structs import replace

from artemis.api.common.text import shown
from artemis.api.service.clock import WallClock
from artemis.api.service.findings import HealthFinding
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.cluster_limits import quota_warnings
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, chunks, slices
from artemis.apply.ownership import Ownership, record_size
from artemis.registry import Registry
from artemis.traffic.table import Table

NAMES_MAX = 3
CACHE_MS = 30_000
"""How long a ranking is reused, however often the status is requested."""

_WITHOUT_NAME = {"prefixes": "keys without a slash", "services": "pull-outs of machines and zones"}

Ranking = list[tuple[str, int]]
"""Names with what they use of a quota, the largest first."""
Ranker = Callable[[Registry], Awaitable[Ranking]]


class QuotaUsers:
    """Ranks the users of each quota."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock) -> None:
        self._node = node
        self._clock = clock
        self._cache: dict[str, tuple[int, Ranking]] = {}

    async def explain(
        self, findings: Sequence[HealthFinding], key_prefixes: tuple[str, ...], *, is_admin: bool
    ) -> list[HealthFinding]:
        """Add the largest users to the quota findings of the current state.

        The caller may read all services, and the keys below ``key_prefixes``. No route lists the sets of ``apply``, and
        their objects may be keys or teams, so only an administrator gets their names.
        """
        explained: dict[str, str] = {}
        for limit, message in quota_warnings(self._node.registry).items():
            if limit.name not in _RANKINGS:
                continue
            kind, rank = _RANKINGS[limit.name]
            if (kind == "prefixes" and not key_prefixes) or (kind == "sets" and not is_admin):
                continue
            users = []
            for name, amount in await self._ranking(limit.name, rank):
                if kind == "prefixes" and not name.startswith(key_prefixes):
                    users.append("one that you may not read")
                else:
                    users.append(f"{shown(name) if name else _WITHOUT_NAME[kind]} ({amount / limit.limit:.0%})")
            if users:
                explained[message] = f"{message}; largest {kind}: {', '.join(users)}"
        return [replace(each, message=explained.get(each.message, each.message)) for each in findings]

    async def _ranking(self, name: str, rank: Ranker) -> Ranking:
        now_ms = self._clock.now_ms()
        if name not in self._cache or abs(now_ms - self._cache[name][0]) >= CACHE_MS:
            self._cache[name] = now_ms, await rank(self._node.registry)
        return self._cache[name][1]


async def _largest_services(registry: Registry, *, by_bytes: bool) -> Ranking:
    largest: list[tuple[int, str]] = []
    slicer = Slicer()
    for view in registry.frozen_services():
        amount = 0
        for records in chunks(view.all_records, LIGHT_BATCH_SIZE):
            amount += sum(record.size if by_bytes else 1 for record in records if record.source == "own")
            await slicer.spend(len(records))
        largest = sorted([*largest, (amount, view.service_id)], reverse=True)[:NAMES_MAX]
        await slicer.spend()
    return [(name, amount) for amount, name in largest if amount]


async def _most_management_bytes(registry: Registry) -> Ranking:
    traffic, amounts = registry.traffic, Counter[str]()
    routing, counts_deleted = traffic.routing, not traffic.retention.is_active
    tables: list[Table[Any, Any]] = [traffic.operations, routing.groups, routing.rules, routing.logical]
    for table in tables:
        async for keys in slices(list(table), MEDIUM_BATCH_SIZE):
            for key in keys:
                row = table.get(key)
                if row is not None and (counts_deleted or not getattr(row, "deleted", False)):
                    amounts[key.service_id] += len(encode(row))
    return amounts.most_common(NAMES_MAX)


async def _most_logical_instances(registry: Registry) -> Ranking:
    amounts = Counter[str]()
    async for keys in slices(list(registry.traffic.routing.logical)):
        amounts.update(key.service_id for key in keys)
    return amounts.most_common(NAMES_MAX)


async def _largest_sets(registry: Registry) -> Ranking:
    ownership, amounts = registry.part(Ownership), Counter[str]()
    async for refs in slices(list(ownership.owners), MEDIUM_BATCH_SIZE):
        for ref in refs:
            if (name := ownership.owners.get(ref)) is not None:
                amounts[name] += record_size(name, ref)
    return amounts.most_common(NAMES_MAX)


async def _largest_prefixes(registry: Registry, *, by_bytes: bool) -> Ranking:
    largest = []
    for folder, amount in await _largest_folders(registry, "", by_bytes=by_bytes):
        # Teams often share a folder such as config/. If one subfolder accounts for over half of it, name that
        # subfolder.
        inner = await _largest_folders(registry, folder, by_bytes=by_bytes) if folder else []
        is_dominated = inner and inner[0][0] != folder and inner[0][1] > amount / 2
        largest.append(inner[0] if is_dominated else (folder, amount))
    return Counter(dict(largest)).most_common()


async def _largest_folders(registry: Registry, parent: str, *, by_bytes: bool) -> list[tuple[str, int]]:
    """The largest folders directly below ``parent``. Keys outside any subfolder are counted under ``parent``."""
    amounts = Counter[str]()
    folder = parent
    async for names in slices(registry.keys.names.with_prefix(parent)):
        for name in names:
            if (entry := registry.keys.by_name.get(name)) is not None:  # the key may be deleted by now
                folder = name[: name.find("/", len(parent)) + 1] or parent
                amounts[folder] += entry.size if by_bytes else 1
        # The names are sorted, so only the sums of ``parent`` and the current folder can still grow. Dropping the other
        # small sums bounds the work per batch.
        kept = [*dict(amounts.most_common(NAMES_MAX)), parent, folder]
        amounts = Counter({name: amounts[name] for name in kept if name in amounts})
    return amounts.most_common(NAMES_MAX)


_RANKINGS: dict[str, tuple[str, Ranker]] = {
    "instances": ("services", partial(_largest_services, by_bytes=False)),
    "bytes": ("services", partial(_largest_services, by_bytes=True)),
    "keys": ("prefixes", partial(_largest_prefixes, by_bytes=False)),
    "key_bytes": ("prefixes", partial(_largest_prefixes, by_bytes=True)),
    "management_bytes": ("services", _most_management_bytes),
    "logical_instances": ("services", _most_logical_instances),
    "apply_bytes": ("sets", _largest_sets),
}
"""By the name of a limit: what its users are, and how to rank them."""

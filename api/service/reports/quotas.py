"""Says what fills a quota: the largest services or key prefixes.

Ranking them takes a pass over all instances or keys, and not every caller may see the names. So only the status report
includes the ranking; ``/readyz`` and the metrics do not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from artemis.api.service.clock import WallClock
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.health import HealthFinding
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, Slicer, chunks, slices
from artemis.api.service.text import shown
from artemis.registry import Registry

WARNING_SHARE = 0.8
NAMES_MAX = 3
CACHE_MS = 30_000
"""How long a ranking is reused, however often the status is requested."""

Ranking = list[tuple[str, float]]
"""Names with their share of a quota, the largest first."""


def quota_warnings(registry: Registry) -> dict[str, str]:
    """A message for each quota that is nearly used up, by the name of its setting."""
    quota, sessions, locks = registry.quota, registry.sessions, registry.locks
    used = {
        "quota_instances": registry.instance_count / quota.instances,
        "quota_bytes": registry.size_bytes / quota.bytes,
        "quota_keys": len(registry.keys.by_name) / sessions.quota.keys,
        "quota_key_bytes": registry.keys.size_bytes / sessions.quota.key_bytes,
        "quota_sessions": max(len(sessions.by_id), locks.holder_count + locks.waiter_count) / sessions.quota.sessions,
    }
    return {name: f"{share:.0%} of {name} are used" for name, share in used.items() if share >= WARNING_SHARE}


class QuotaUsers:
    """Ranks the users of each quota."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock) -> None:
        self._node = node
        self._clock = clock
        self._cache: dict[str, tuple[int, Ranking]] = {}

    async def explain(self, findings: Sequence[HealthFinding], key_prefixes: tuple[str, ...]) -> list[HealthFinding]:
        """Add the largest users to the quota findings of the current state.

        The caller may read all services, and the keys below ``key_prefixes``.
        """
        explained: dict[str, str] = {}
        for setting, message in quota_warnings(self._node.registry).items():
            if setting == "quota_sessions":
                continue
            of_keys = setting in ("quota_keys", "quota_key_bytes")
            if of_keys and not key_prefixes:
                continue
            users = []
            for name, share in await self._ranking(setting, of_keys=of_keys):
                if of_keys and not name.startswith(key_prefixes):
                    users.append("one that you may not read")
                else:
                    users.append(f"{shown(name) if name else 'keys without a slash'} ({share:.0%})")
            if users:
                explained[message] = f"{message}; largest {'prefixes' if of_keys else 'services'}: {', '.join(users)}"
        return [replace(each, message=explained.get(each.message, each.message)) for each in findings]

    async def _ranking(self, setting: str, *, of_keys: bool) -> Ranking:
        now_ms = self._clock.now_ms()
        if setting not in self._cache or abs(now_ms - self._cache[setting][0]) >= CACHE_MS:
            rank = _largest_prefixes if of_keys else _largest_services
            self._cache[setting] = now_ms, await rank(self._node.registry, by_bytes=setting.endswith("_bytes"))
        return self._cache[setting][1]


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
    limit = registry.quota.bytes if by_bytes else registry.quota.instances
    return [(name, amount / limit) for amount, name in largest if amount]


async def _largest_prefixes(registry: Registry, *, by_bytes: bool) -> Ranking:
    limit = registry.sessions.quota.key_bytes if by_bytes else registry.sessions.quota.keys
    largest = []
    for folder, amount in await _largest_folders(registry, "", by_bytes=by_bytes):
        # Teams often share a folder such as config/. If one subfolder accounts for over half of it, name that
        # subfolder.
        inner = await _largest_folders(registry, folder, by_bytes=by_bytes) if folder else []
        is_dominated = inner and inner[0][0] != folder and inner[0][1] > amount / 2
        largest.append(inner[0] if is_dominated else (folder, amount))
    return [(name, amount / limit) for name, amount in Counter(dict(largest)).most_common()]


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

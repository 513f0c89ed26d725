"""Reports who owns a service, and how much the teams use of their shares."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from math import inf
from typing import Annotated, get_args

from msgspec import Meta, Struct

from artemis.api.common.text import QUOTA_NOUNS, counted, share_text, team_text
from artemis.checks.table import RATE_UNIT
from artemis.outcomes import QuotaName
from artemis.registry import Registry
from artemis.teams.accounts import QUOTAS, Account
from artemis.teams.model import NO_TEAM, Namespace, Owners, Team
from artemis.teams.part import cluster_quotas, cluster_usage

WARNING_RATIO = 0.8
WARNED_TEAMS_MAX = 50
"""Maximum number of teams that get a warning of their own."""


class QuotaUsage(Struct, frozen=True):
    """A team's usage of one quota. `probes` are per second. `nodes` counts Consul nodes, which have no team."""

    quota: QuotaName
    used: float
    cluster_limit: float
    limit: Annotated[float | None, Meta(description="What the team's quota share allows. Absent if it has none.")] = (
        None
    )


def owner_of(registry: Registry, service_id: str) -> str:
    """The team that owns a service (canonical id), or ``NO_TEAM``. Imported services have no team in this cluster."""
    if registry.accounts is None or registry.reserved.region_of(service_id) is not None:
        return NO_TEAM
    return registry.accounts.of_service[service_id].team


def account_of(registry: Registry, name: str) -> Account:
    """The account of an existing team, or of ``NO_TEAM``."""
    if registry.accounts is None:
        return Account(NO_TEAM, None, cluster_usage(registry))
    return registry.accounts.by_team[name]


def usage_of(registry: Registry, name: str) -> list[QuotaUsage]:
    """What an existing team, or ``NO_TEAM``, uses of each quota."""
    account, quotas = account_of(registry, name), cluster_quotas(registry)
    return [
        QuotaUsage(
            quota,
            _in_public_unit(quota, account.used[quota]),
            _in_public_unit(quota, quotas[quota]),
            None if account.share is None else _in_public_unit(quota, account.limits[quota]),
        )
        for quota in _quotas_of(account)
    ]


def used_ratios(account: Account) -> dict[QuotaName, float]:
    """The used part of the account's share of each quota. It is above 1 if the share was lowered below the usage."""
    ratios: dict[QuotaName, float] = {}
    for quota in _quotas_of(account):
        used, limit = account.used[quota], account.limits[quota]
        if limit:
            ratios[quota] = used / limit
        else:
            ratios[quota] = inf if used else 0.0
    return ratios


def share_warning(account: Account) -> str | None:
    """The message about an account whose share is nearly used up, or None."""
    if account.share is None:
        return None
    amounts = []
    for quota, ratio in used_ratios(account).items():
        if ratio >= WARNING_RATIO:
            used, limit = (_in_public_unit(quota, each[quota]) for each in (account.used, account.limits))
            amounts.append(f"{used:,} of {limit:,} {QUOTA_NOUNS[quota]}")
    if not amounts:
        return None
    return (
        f"the share of {team_text(account.team)} ({share_text(account.share)}) is at {', '.join(amounts)};"
        f" writes beyond it are refused; see 'artemis team show {account.team}'"
    )


def gives_names_back(former: Iterable[Team], stored: Sequence[Team]) -> bool:
    """Whether an edit leaves a name without a team. It replaces or deletes ``former``, and puts ``stored``."""
    owners = {namespace: Owners(stored, namespace) for namespace in get_args(Namespace)}
    for team in former:
        for namespace, new in owners.items():
            for names in team.ranges(namespace):
                position = bisect_right(new.bounds, names.start)
                if new.teams[position] == NO_TEAM or new.bounds[position] < names.end:
                    return True
    return False


def share_warnings(registry: Registry, is_visible: Callable[[Team], object] = bool) -> Iterator[str]:
    """Yield the messages about the visible teams whose shares are nearly used up, the fullest first."""
    nearly_full = []
    for team in registry.teams.by_name.values():
        account = account_of(registry, team.name)
        ratio = 0.0 if team.share is None else max(used_ratios(account).values())
        if ratio >= WARNING_RATIO and is_visible(team):
            nearly_full.append((ratio, account))
    nearly_full.sort(key=lambda each: -each[0])
    yield from filter(None, (share_warning(account) for _, account in nearly_full[:WARNED_TEAMS_MAX]))
    if (others := len(nearly_full) - WARNED_TEAMS_MAX) > 0:
        yield f"the shares of {counted(others, 'more team')} are nearly used up; see 'artemis team list'"


def _quotas_of(account: Account) -> list[QuotaName]:
    return [quota for quota in QUOTAS if quota != "nodes" or account.team == NO_TEAM]


def _in_public_unit(quota: QuotaName, amount: int) -> float:
    if quota != "probes":
        return amount
    rate = round(amount / RATE_UNIT, 3)
    return int(rate) if rate.is_integer() else rate

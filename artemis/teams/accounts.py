"""How much of each quota the teams use, and whether a write fits into their shares.

Each team has an *account*, and so do the names without a team. Accounts are derived from the instances, checks and
keys, so snapshots do not store them. The parts that store those update them while ``State.accounts`` is set.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import get_args

from artemis.model import InstanceKey
from artemis.outcomes import FullShare, QuotaName
from artemis.teams.model import NO_TEAM, WHOLE, Owners, Team

QUOTAS: tuple[QuotaName, ...] = get_args(QuotaName)

CACHED_SERVICES_MAX = 50_000
CACHED_CHARACTERS_MAX = 128
"""The account of a longer service id is looked up every time, which bounds the memory of the cache."""

_UNLIMITED = 2**62

Amounts = dict[QuotaName, int]


class Account:
    """What one team uses of each quota, and may use."""

    __slots__ = ("limits", "reserved_bytes", "share", "team", "used")

    def __init__(self, team: str, share: int | None, used: Amounts | None = None) -> None:
        self.team = team
        self.share = share
        self.used: Amounts = dict.fromkeys(QUOTAS, 0) if used is None else used
        self.limits: Amounts = dict.fromkeys(QUOTAS, _UNLIMITED)
        self.reserved_bytes = 0
        """The team's part of ``Catalog.reserved_bytes``, which other writes must leave free."""


class _ServiceAccounts(dict[str, Account]):
    """The account of every canonical service id. It caches the search, which every registration needs twice."""

    def __init__(self, owners: Owners, by_team: Mapping[str, Account]) -> None:
        super().__init__()
        self._owners = owners
        self._by_team = by_team

    def __missing__(self, service_id: str) -> Account:
        account = self._by_team[self._owners.team_of(service_id)]
        if len(service_id) <= CACHED_CHARACTERS_MAX:
            if len(self) >= CACHED_SERVICES_MAX:
                self.clear()
            self[service_id] = account
        return account


class Accounts:
    """The accounts of one set of teams, which are empty at first. A change of the teams makes a new object."""

    def __init__(self, teams: Mapping[str, Team], quotas: Amounts) -> None:
        self.by_team = {NO_TEAM: Account(NO_TEAM, None)} | {name: Account(name, teams[name].share) for name in teams}
        self.unowned = self.by_team[NO_TEAM]
        self.service_owners = Owners(teams.values(), "service")
        """Never modified, so other threads may use it."""
        self.of_service = _ServiceAccounts(self.service_owners, self.by_team)
        key_owners = Owners(teams.values(), "key")
        self._key_bounds = key_owners.bounds
        self._key_accounts = [self.by_team[name] for name in key_owners.teams]
        self.set_quotas(quotas)

    def set_quotas(self, quotas: Amounts) -> None:
        """Compute the limits of all accounts from some or all of the cluster's quotas."""
        for account in self.by_team.values():
            if account.share is not None:
                account.limits |= {name: amount * account.share // WHOLE for name, amount in quotas.items()}

    def of_key(self, key: str) -> Account:
        return self._key_accounts[bisect_right(self._key_bounds, key)]

    def split_keys(self, keys: Sequence[str]) -> Iterator[tuple[Account, slice]]:
        """Split sorted keys into runs with one owner. This takes two searches per run, instead of one per key."""
        bounds, start = self._key_bounds, 0
        while start < len(keys):
            position = bisect_right(bounds, keys[start])
            end = len(keys) if position == len(bounds) else bisect_left(keys, bounds[position], start)
            yield self._key_accounts[position], slice(start, end)
            start = end

    # The fast paths of all writes. Each asks whether the team of every name has room for the whole write, as a pure
    # addition. If not, the caller computes the exact ``Growth``, for which it looks up what the write replaces.

    def have_room_for_instances(self, keys: Iterable[InstanceKey], count: int, size: int) -> bool:
        for key in keys:
            account = self.of_service[key.service_id]
            used, limits = account.used, account.limits
            free_bytes = limits["bytes"] - used["bytes"] - account.reserved_bytes
            if used["instances"] + count > limits["instances"] or size > free_bytes:
                return False
        return True

    def have_room_for_checks(self, keys: Iterable[InstanceKey], count: int, rate: int) -> bool:
        for key in keys:
            account = self.of_service[key.service_id]
            used, limits = account.used, account.limits
            if used["checks"] + count > limits["checks"] or used["probes"] + rate > limits["probes"]:
                return False
        return True

    def have_room_for_keys(self, keys: Iterable[str], count: int, size: int) -> bool:
        for key in keys:
            account = self.of_key(key)
            used, limits = account.used, account.limits
            if used["keys"] + count > limits["keys"] or used["key_bytes"] + size > limits["key_bytes"]:
                return False
        return True


class Growth:
    """The net amounts that a write adds to accounts. They are negative where it frees more than it adds."""

    __slots__ = ("_amounts", "accounts")

    def __init__(self, accounts: Accounts) -> None:
        self.accounts = accounts
        self._amounts: dict[tuple[Account, QuotaName], int] = {}

    def add(self, account: Account, quota: QuotaName, amount: int) -> None:
        if amount and account.share is not None:
            self._amounts[account, quota] = self._amounts.get((account, quota), 0) + amount

    def applied_to(self, account: Account) -> Account:
        """A copy of an account with a share, as it would be after the write."""
        used = {quota: amount + self._amounts.get((account, quota), 0) for quota, amount in account.used.items()}
        after = Account(account.team, account.share, used)
        after.limits = account.limits
        return after

    def refusal(self) -> FullShare | None:
        """The first share that the write would exceed. A total that does not grow passes, even above its limit."""
        return self._first_exceeded(self._amounts.items())

    def admit(self, other: Growth) -> FullShare | None:
        """Add the growth of a further write, unless that exceeds a share. Then return the refusal instead."""
        totals = {key: self._amounts.get(key, 0) + amount for key, amount in other._amounts.items()}
        refusal = self._first_exceeded(totals.items())
        if refusal is None:
            self._amounts |= totals
        return refusal

    @staticmethod
    def _first_exceeded(amounts: Iterable[tuple[tuple[Account, QuotaName], int]]) -> FullShare | None:
        for (account, quota), amount in amounts:
            reserved = account.reserved_bytes if quota == "bytes" else 0
            if amount > 0 and account.used[quota] + reserved + amount > account.limits[quota]:
                return FullShare(account.team, quota, account.share or 0, account.limits[quota])
        return None

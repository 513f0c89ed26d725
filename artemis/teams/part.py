"""The teams as replicated state, and the count of what they use when they change."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter
from zlib import crc32

import msgspec

from artemis import formats
from artemis.catalog.part import Catalog
from artemis.checks.part import HealthChecks, check_quotas
from artemis.checks.table import probe_rate_of
from artemis.coordination.sessions import Sessions
from artemis.keys.part import Keys
from artemis.outcomes import Overlap, RefusalReason, Stored
from artemis.part import Command, Part, Plan, Section, SectionReader, State
from artemis.teams import model
from artemis.teams.accounts import QUOTAS, Accounts, Amounts
from artemis.teams.model import NO_TEAM, Namespace, Owners, Team, first_overlap

_NAMESPACES: tuple[Namespace, ...] = ("service", "key")
_size_of = attrgetter("size")


class EditTeams(Command, frozen=True, tag=201):
    """A transaction step: delete teams, then store ``puts``. A transaction may have one such step.

    Refusals: ``Overlap``, ``team-quota`` or ``invalid``. No instance or key changes, even above a share. The outcome is
    ``Stored``, which says whether any of the teams existed.
    """

    since_format = formats.TEAMS
    puts: tuple[Team, ...] = ()
    deletions: tuple[str, ...] = ()

    def fans_out(self) -> bool:
        return True

    def work(self) -> int:
        return len(self.puts) + len(self.deletions)


class Teams(Part):
    """The part that holds the teams, and replaces ``State.accounts`` when they change."""

    name = "teams"
    since_format = formats.TEAMS
    steps = (EditTeams,)

    def __init__(self, state: State) -> None:
        self.by_name: Mapping[str, Team] = {}
        """Sorted by name, and never modified. It has ``NO_TEAM`` only while that has a share."""
        self.name_count = 0
        self.checksum = 0

    # Transactions

    def plan(self, step: EditTeams, plan: Plan, state: State) -> RefusalReason | None:
        if plan.new_accounts is not None or not all(team.is_valid() for team in step.puts):
            return "invalid"
        teams = self._edited(step)
        name_count = sum([team.name_count for team in teams.values()])
        if len(teams) - (NO_TEAM in teams) > model.TEAMS_MAX or name_count > model.NAMES_MAX:
            return "team-quota"
        for namespace in _NAMESPACES:
            if overlap := first_overlap(teams.values(), namespace):
                outer, inner = overlap
                return Overlap(namespace, outer.team, outer.start, inner.team, inner.start)
        plan.new_accounts = partial(self.accounts_for, teams, state)
        return None

    def perform(self, step: EditTeams, state: State) -> Stored:
        existed = any(name in self.by_name for name in chain(step.deletions, (team.name for team in step.puts)))
        teams = self._edited(step)
        if teams != self.by_name:
            self._replace_all(teams, state)
            state.next_revision()  # so that a read at another member can wait for the change
        return Stored(state.revision, existed)

    def _edited(self, step: EditTeams) -> dict[str, Team]:
        teams = dict(self.by_name)
        for name in step.deletions:
            teams.pop(name, None)
        teams |= {team.name: team for team in step.puts}
        return {name: teams[name] for name in sorted(teams) if teams[name] != Team(NO_TEAM)}

    def _replace_all(self, teams: Mapping[str, Team], state: State) -> None:
        state.accounts = state.part(HealthChecks).table.accounts = self.accounts_for(teams, state) if teams else None
        self.by_name = teams
        self.name_count = sum([team.name_count for team in teams.values()])
        self.checksum = crc32(msgspec.msgpack.encode(list(teams.values()))) if teams else 0

    # Counting

    def accounts_for(self, teams: Mapping[str, Team], state: State) -> Accounts:
        """The accounts that the present instances, checks and keys would have under ``teams``. Changes nothing.

        Only the teams with new names are counted. What no team uses belongs to ``NO_TEAM``.
        """
        accounts, former_accounts = Accounts(teams, cluster_quotas(state)), state.accounts
        changed: list[Team] = []
        for name, team in teams.items():
            if name == NO_TEAM:
                continue
            if former_accounts is not None and _has_same_names(team, self.by_name.get(name)):
                accounts.by_team[name].used = former_accounts.by_team[name].used.copy()
            else:
                changed.append(team)
        _count_services(changed, accounts, state)
        _count_keys(changed, accounts, state)
        owned = [account.used for account in accounts.by_team.values() if account is not accounts.unowned]
        totals = cluster_usage(state)
        accounts.unowned.used = {quota: totals[quota] - sum([used[quota] for used in owned]) for quota in QUOTAS}
        for key, size in state.part(Catalog).reserved_bytes.items():
            accounts.of_service[key.service_id].reserved_bytes += size
        return accounts

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {"teams": self.checksum}

    def freeze(self, state: State) -> Section:
        return Section([len(self.by_name), *self.by_name.values()])

    def restore(self, reader: SectionReader, state: State) -> None:
        # All that the teams use is in earlier sections, and has been restored.
        teams = [reader.row(Team) for _ in range(reader.row(int))]
        self._replace_all({team.name: team for team in teams}, state)


def cluster_quotas(state: State) -> Amounts:
    """The quotas that teams have shares of."""
    return state.part(Catalog).quota.shared() | check_quotas() | state.part(Sessions).quota.shared()


def cluster_usage(state: State) -> Amounts:
    """What all names together use of each quota."""
    catalog, checks, keys = state.part(Catalog), state.part(HealthChecks).table, state.part(Keys)
    return {
        "instances": catalog.own_count,
        "bytes": catalog.own_bytes,
        "nodes": catalog.node_count,
        "checks": len(checks.by_id),
        "probes": checks.probe_rate,
        "keys": len(keys.by_name),
        "key_bytes": keys.size_bytes,
    }


def _has_same_names(team: Team, former: Team | None) -> bool:
    return former is not None and msgspec.structs.replace(former, share=team.share) == team


def _count_services(teams: Sequence[Team], accounts: Accounts, state: State) -> None:
    """Add the instances and checks of ``teams`` to their accounts. This visits services, but not their instances."""
    owners = Owners(teams, "service")
    if not owners.bounds:
        return
    counts, sizes = state.part(Catalog).own_usage_by_range(owners.bounds)
    for (_, name), count, size in zip(owners.starts(), counts, sizes, strict=True):
        used = accounts.by_team[name].used
        used["instances"] += count
        used["bytes"] += size
    for check in state.part(HealthChecks).table.by_id.values():
        if (name := owners.team_of(check.key.service_id)) != NO_TEAM:
            used = accounts.by_team[name].used
            used["checks"] += 1
            used["probes"] += probe_rate_of(check.definition)


def _count_keys(teams: Sequence[Team], accounts: Accounts, state: State) -> None:
    """Add the keys of ``teams`` to their accounts."""
    keys, owners = state.part(Keys), Owners(teams, "key")
    for prefix, name in owners.starts():
        names, used = keys.names.with_prefix(prefix), accounts.by_team[name].used
        used["keys"] += len(names)
        used["key_bytes"] += sum(map(_size_of, map(keys.by_name.__getitem__, names)))

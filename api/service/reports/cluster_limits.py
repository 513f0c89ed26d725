"""How full each cluster-wide limit is that refuses writes. Every figure comes from a counter."""

from __future__ import annotations

from typing import NamedTuple

from artemis.access import issuers, tokens
from artemis.api.service.traffic import edit_limits
from artemis.apply import ownership
from artemis.checks.part import check_quotas
from artemis.checks.table import RATE_UNIT
from artemis.coordination import primaries
from artemis.regions import commands as regions
from artemis.registry import Registry
from artemis.teams import model as teams
from artemis.traffic import part as traffic

WARNING_SHARE = 0.8


class ClusterLimit(NamedTuple):
    """One limit and its usage."""

    name: str
    """The label of its metrics."""
    used: float
    limit: float
    subject: str
    """What a finding calls it: its setting, or else what it counts."""

    @property
    def share(self) -> float:
        return self.used / self.limit


def cluster_limits(registry: Registry) -> list[ClusterLimit]:
    """All limits, first those that have a setting."""
    quota, coordination, locks = registry.quota, registry.sessions.quota, registry.locks
    sessions = max(len(registry.sessions.by_id), locks.holder_count + locks.waiter_count)
    checks, most_checks, sets = registry.checks.table, check_quotas(), registry.part(ownership.Ownership)
    by_team = registry.teams.by_name
    return [
        ClusterLimit("instances", registry.instance_count, quota.instances, "quota_instances"),
        ClusterLimit("bytes", registry.size_bytes, quota.bytes, "quota_bytes"),
        ClusterLimit("keys", len(registry.keys.by_name), coordination.keys, "quota_keys"),
        ClusterLimit("key_bytes", registry.keys.size_bytes, coordination.key_bytes, "quota_key_bytes"),
        ClusterLimit("sessions", sessions, coordination.sessions, "quota_sessions"),
        _counting("nodes", registry.consul_nodes.count, quota.instances, "Consul nodes"),
        _counting("checks", len(checks.by_id), most_checks["checks"], "health checks"),
        _counting("probes", checks.probe_rate / RATE_UNIT, most_checks["probes"] // RATE_UNIT, "probes per second"),
        _counting(
            "management_bytes",
            registry.traffic.used_bytes,
            traffic.SIZE_BYTES_MAX,
            "bytes for pull-outs, groups and route rules",
        ),
        _counting(
            "logical_instances", len(registry.traffic.routing.logical), edit_limits.LOGICAL_MAX, "logical instances"
        ),
        _counting("apply_bytes", sets.size_bytes, ownership.OWNERSHIP_BYTES_MAX, "bytes for the records of apply"),
        _counting(
            "apply_note_bytes",
            sets.notes_bytes,
            ownership.NOTES_BYTES_MAX,
            "bytes for the shared objects and variables of apply",
        ),
        _counting("elections", len(registry.primaries.elections), primaries.ELECTIONS_MAX, "elections"),
        _counting("failover_policies", len(registry.failover.policies), regions.POLICIES_MAX, "failover policies"),
        _counting("imports", len(registry.imports.by_name), regions.IMPORTS_MAX, "imported regions"),
        _counting("tokens", len(registry.access.tokens), tokens.TOKENS_MAX, "tokens"),
        _counting("issuers", len(registry.issuers.by_name), issuers.ISSUERS_MAX, "issuers"),
        _counting("teams", len(by_team) - (teams.NO_TEAM in by_team), teams.TEAMS_MAX, "teams"),
        _counting("team_names", registry.teams.name_count, teams.NAMES_MAX, "service ids and prefixes of teams"),
    ]


def _counting(name: str, used: float, limit: int, noun: str) -> ClusterLimit:
    return ClusterLimit(name, used, limit, f"the {limit} {noun}")


def quota_warnings(registry: Registry) -> dict[ClusterLimit, str]:
    """A message for each limit that is nearly used up."""
    full = (each for each in cluster_limits(registry) if each.share >= WARNING_SHARE)
    return {each: f"{each.share:.0%} of {each.subject} are used" for each in full}

"""No cluster-wide limit fills up unseen, and a finding names what fills it to those who may know."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial
from random import Random

import pytest
from prometheus_client.parser import text_string_to_metric_families

from artemis.access import issuers, tokens
from artemis.access.issuers import Issuer, PutIssuer
from artemis.access.tokens import PutToken, Token
from artemis.api.service.reports import quotas
from artemis.api.service.reports.cluster_limits import cluster_limits, quota_warnings
from artemis.api.service.traffic import edit_limits
from artemis.apply import ownership
from artemis.apply.ownership import ObjectRef, SetEntry, UpdateSet
from artemis.catalog.commands import Quota, SetQuota
from artemis.checks import part as health
from artemis.checks.definitions import CheckDefinition
from artemis.consul.model import EditNode, NodeCheck
from artemis.consul.registrations import CatalogNode, Check
from artemis.coordination import primaries
from artemis.coordination.commands import SetCoordinationQuota, SetElection
from artemis.coordination.model import CoordinationQuota
from artemis.keys.model import PutKey, WriteKeys
from artemis.outcomes import Refused
from artemis.regions import commands as regions
from artemis.regions import failover
from artemis.regions.commands import PutImport, SetFailover
from artemis.teams import model as teams
from artemis.teams.model import Team
from artemis.teams.part import EditTeams
from artemis.traffic import part as management
from artemis.traffic.edits import Begin, PutLogical
from artemis.traffic.model import Target
from artemis.transactions import Transaction
from tests.support.life_cycles import ARTEMIS, manage, together
from tests.support.paths import ROOT
from tests.support.regions import LINK
from tests.support.replica import Replica, instance
from tests.support.secured_api import Secured


def limited(command):
    secured = Secured()
    asyncio.run(secured.site.node.propose(command, timeout_ms=1_000))
    return secured


def messages(caller):
    return [each["message"] for each in caller.get("status/report")["findings"] if each["code"] == "quota"]


def test_the_largest_services_are_named_by_count_and_by_size():
    secured = limited(SetQuota(Quota(instances=10, bytes=12_000)))
    secured.admin.register("many", *"abcdefg")
    assert messages(secured.admin) == []
    secured.admin.register("heavy", "a", metadata={"text": "x" * 9_500})
    by_count, by_size = messages(secured.admin)
    assert by_count == "80% of quota_instances are used; largest services: 'many' (70%), 'heavy' (10%)"
    assert "quota_bytes are used; largest services: 'heavy'" in by_size
    public = secured.site.ask("/readyz?verbose", method="GET").text
    assert "heavy" not in public


def test_a_prefix_is_named_only_to_those_who_may_read_all_of_it():
    secured = limited(SetCoordinationQuota(CoordinationQuota(keys=10)))
    for key in (*(f"config/shop/{number}" for number in range(5)), "config/x", "pay/a", "pay/b", "flat"):
        secured.admin.put(key)
    used, hidden = "90% of quota_keys are used", "one that you may not read"
    assert messages(secured.admin) == [
        f"{used}; largest prefixes: 'config/shop/' (50%), 'pay/' (20%), keys without a slash (10%)"
    ]
    team = secured.caller("pay", "read", read_keys=["pay/", "config/shop/1"])
    assert messages(team) == [f"{used}; largest prefixes: {hidden}, 'pay/' (20%), {hidden}"]
    assert messages(secured.caller("reader", "read")) == [used]

    secured.admin.put("pay/c")
    secured.site.now_ms += quotas.CACHE_MS
    assert "'pay/' (30%)" in messages(team)[0]


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(10))
def test_folders_are_summed_across_slices(seed, monkeypatch):
    rng, replica = Random(seed), Replica()
    keys = sorted({"".join(rng.choices("ab-z//", k=rng.randint(1, 6))) for _ in range(200)})
    replica.propose(Transaction((), (WriteKeys(tuple(PutKey(key, b"") for key in keys)),)))
    monkeypatch.setattr(quotas, "slices", partial(quotas.slices, batch_size=rng.randint(1, 9)))
    expected = Counter(key[: key.find("/") + 1] for key in keys)
    found = asyncio.run(quotas._largest_folders(replica.registry, "", by_bytes=False))
    assert [count for _, count in found] == [count for _, count in expected.most_common(3)]
    assert dict(found).items() <= expected.items()


def with_node_check(number):
    check = NodeCheck(Check("c"), definition=CheckDefinition(type="tcp", address="10.0.0.1:80", interval_ms=1_000))
    return together(EditNode(f"node-{number}", agent=CatalogNode(f"node-{number}", "10.0.0.1"), checks=(check,)))


def with_set(number):
    ref = ObjectRef("key", name=f"k{number:03}")
    entry = SetEntry(ref, "own", (("value", "VARIABLE"),))
    return together(WriteKeys((PutKey(ref.name, b""),)), UpdateSet("secret-set", (entry,)))


def with_team(number):
    return together(EditTeams((Team(f"t{number}", services=(f"s{number}-",)),)))


def with_policy(number):
    return together(PutImport("eu", LINK)) if number == 0 else SetFailover(f"s{number}", ("eu",), None, ARTEMIS)


LIMITS = {
    "nodes": (None, 10, with_node_check),
    "checks": ((health, "CLUSTER_CHECKS_MAX"), 10, with_node_check),
    "probes": ((health, "CLUSTER_PROBES_PER_SECOND_MAX"), 10, with_node_check),
    "management_bytes": (
        (management, "SIZE_BYTES_MAX"),
        10_000,
        lambda number: manage(Begin(Target("instance", "lab", "large", name=f"i{number}"), "pull-out")),
    ),
    "apply_bytes": ((ownership, "OWNERSHIP_BYTES_MAX"), 2_000, with_set),
    "apply_note_bytes": ((ownership, "NOTES_BYTES_MAX"), 2_000, with_set),
    "elections": ((primaries, "ELECTIONS_MAX"), 10, lambda number: SetElection(f"s{number}", True)),
    "failover_policies": ((regions, "POLICIES_MAX"), 10, with_policy),
    "imports": (None, regions.IMPORTS_MAX, lambda number: PutImport(f"r{number}", LINK)),
    "tokens": ((tokens, "TOKENS_MAX"), 10, lambda number: PutToken(Token(f"t{number}", b"%d" % number, "read"))),
    "issuers": ((issuers, "ISSUERS_MAX"), 10, lambda number: PutIssuer(Issuer(f"i{number}", "u", (), "", None, ()))),
    "teams": ((teams, "TEAMS_MAX"), 10, with_team),
    "team_names": ((teams, "NAMES_MAX"), 10, with_team),
}


def fill(monkeypatch, quota):
    """Write until the state machine refuses. Returns the application, and the findings before each write."""
    constant, limit, command = LIMITS[quota]
    if constant is not None:
        monkeypatch.setattr(*constant, limit)
    if quota == "failover_policies":
        monkeypatch.setattr(failover, "POLICIES_MAX", limit)
    secured, seen = limited(SetQuota(Quota(instances=10 if quota == "nodes" else 1_000))), []
    for number in range(500):
        seen.append(len(quota_warnings(secured.site.node.registry)))
        if isinstance(asyncio.run(secured.site.node.propose(command(number), timeout_ms=1_000)), Refused):
            return secured, seen
    raise AssertionError("no write was refused")


@pytest.mark.parametrize("quota", LIMITS)
def test_a_finding_and_the_metrics_warn_before_a_limit_refuses_writes(monkeypatch, quota):
    secured, seen = fill(monkeypatch, quota)
    assert (seen[1], seen[-2:]) == (0, [1, 1])
    limit = LIMITS[quota][1]
    (message,) = messages(secured.admin)
    assert f"% of the {limit} " in message
    samples = {
        each.name: each.value
        for family in text_string_to_metric_families(
            secured.site.ask("/metrics", method="GET", **secured.admin.headers).text
        )
        for each in family.samples
        if each.labels == {"quota": quota}
    }
    assert 0.9 * limit < samples["artemis_quota_used"] <= samples["artemis_quota_limit"] == limit


def test_every_limit_without_a_setting_is_filled_by_a_test_and_explained_in_the_manual():
    names = [each.name for each in cluster_limits(Replica().registry)]
    assert {each.name for each in cluster_limits(Replica().registry) if each.subject[:6] != "quota_"} == {
        *LIMITS,
        "logical_instances",
    }
    manual = (ROOT / "docs/sizing.md").read_text()
    assert [name for name in names if f"`{name}`" not in manual] == []


def test_the_limit_of_logical_instances_names_the_largest_services(monkeypatch):
    monkeypatch.setattr(edit_limits, "LOGICAL_MAX", 10)
    edits = [PutLogical(instance("many" if number else "one", f"i{number}"), None) for number in range(8)]
    assert messages(limited(manage(*edits)).admin) == [
        "80% of the 10 logical instances are used; largest services: 'many' (70%), 'one' (10%)"
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("quota", "name", "right"), [("management_bytes", "large", "read"), ("apply_bytes", "secret-set", "admin")]
)
def test_a_user_of_a_limit_is_named_only_to_those_who_may_list_it(monkeypatch, quota, name, right):
    secured, _ = fill(monkeypatch, quota)
    callers = {
        "admin": secured.admin,
        "read": secured.caller("reader", "read"),
        "limited": secured.caller("limited", "read", read_services=["other"]),
    }
    told = {who for who, caller in callers.items() if name in str(caller.get("status/report"))}
    assert told == {"admin", right}
    for path in "/readyz?verbose", "/metrics":
        assert name not in secured.site.ask(path, method="GET", **secured.admin.headers).text.replace("largest", "")

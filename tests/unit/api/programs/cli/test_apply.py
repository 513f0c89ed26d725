"""What ``artemis apply`` and ``artemis export`` do to a cluster, as its clients see it."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

from artemis import snapshot
from artemis.api.service.apply import export, set_plan
from artemis.apply import ownership
from artemis.catalog.commands import Quota, SetQuota
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.errors import Unavailable
from artemis.keys.model import PutKey, WriteKeys
from artemis.transactions import Transaction
from tests.support.applying import Site, instance, rule, write
from tests.support.http import ADMIN, NOW_MS
from tests.support.linked_node import at
from tests.support.paths import ROOT

SAMPLES = ROOT / "configs" / "apply"
TEAM = Path("team")
ANN = {"by": "ann", "reason": "a test"}
TTL_CHECK = {"type": "ttl", "ttl_ms": 60_000}
ALL_KINDS = {
    "instances": [instance("db-1", group_id="stable"), instance("db-2", group_id="next")],
    "rules": [rule(stable=90, next=10)],
    "primaries": [{"service_id": "db"}],
    "failover": [{"service_id": "db", "regions": ["eu"], "min_up": 3}],
    "keys": [{"key": "db/limit", "value": "50"}, {"key": "db/binary", "value_base64": "AP8=", "flags": 2**64 - 1}],
}
KEPT = {"instances": [instance("kept")]}


@pytest.fixture
def new_site(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    return lambda: Site(monkeypatch, capsys, "eu")


@pytest.fixture
def site(new_site):
    return new_site()


def register(site, *instances, **fields):
    site.post("registry/register", instances=[{"region_id": "lab", "zone_id": "", **it, **fields} for it in instances])


def test_all_kinds_take_effect_in_one_entry_and_only_once(site):
    site.add(at("eu", "db", 7))
    write(TEAM, **ALL_KINDS)
    entries = len(site.cluster.log)
    assert "set team: 7 to create, 0 unchanged" in site.run("apply -f team --dry-run", code=1)
    assert len(site.cluster.log) == entries
    assert "set team: 7 created, 0 unchanged" in site.run("apply -f team")
    assert len(site.cluster.log) == entries + 1

    found = site.lookup("db")
    assert list(found) == ["db-1", "db-2", "db-7@eu"]
    assert (found["db-1"]["ip"], found["db-1"]["port"], found["db-1"]["region_id"]) == ("127.0.0.1", 5004, "lab")
    assert found["db-1"]["metadata"]["tags"] == "primary"
    assert site.shares("db") == {"stable": 90, "next": 10}
    assert site.keys() == {"db/limit": b"50", "db/binary": b"\0\xff"}
    site.assert_matches("-f team --set team --prune")


@pytest.mark.slow
def test_the_samples_apply(site):
    assert "9 created" in site.run(f"apply -f {shlex.quote(str(SAMPLES))}")
    assert site.shares("orders-payments") == {"stable": 90, "next": 10}
    assert site.keys()["config/orders/greeting"] == "Grüße, 世界\n".encode()
    site.assert_matches(f"-f {shlex.quote(str(SAMPLES))} --prune")


@pytest.mark.slow
def test_the_difference_shows_each_field(site):
    before = {"instances": [instance(zone_id="a"), instance("old")], "rules": [rule(default=90, next=10)]}
    write(TEAM, set="team", **before, keys=[{"key": "conf", "value": "a=1\nb=2\n"}])
    site.run("apply -f team")
    after = {"instances": [instance(tags=["x\x1b"], checks=[TTL_CHECK])], "rules": [rule(default=50, next=50)]}
    write(TEAM, set="team", **after, keys=[{"key": "conf", "value": "a=1\nb=3\n"}, {"key": "new", "value": ""}])
    site.run("apply -f team --prune --dry-run", code=1)
    assert [line.rstrip() for line in site.stdout.splitlines()] == [
        "~ instance db/db-1",
        r"    tags: (not set) -> x\x1b",
        "    checks[0].type: (not set) -> ttl",
        "    checks[0].ttl_ms: (not set) -> 60000",
        "    zone_id: a -> (not set)",
        "~ rule db/canary",
        "    weight of default: 90 -> 50",
        "    weight of next: 10 -> 50",
        "~ key conf",
        "    value:",
        "       a=1",
        "      -b=2",
        "      +b=3",
        "",
        "+ key new",
        '    value: ""',
        "- instance db/old",
        "set team: 1 to create, 3 to update, 1 to delete, 0 unchanged",
    ]
    site.run("apply -f team --prune --json")
    assert [each["action"] for each in json.loads(site.stdout)["changes"]] == [*["update"] * 3, "create", "delete"]
    site.assert_matches("-f team --prune")


@pytest.mark.slow
def test_verdicts_and_drains_outlast_an_apply(site):
    write(TEAM, instances=[instance(checks=[TTL_CHECK]), instance("drained")])
    site.run("apply -f team")
    assert list(site.lookup("db")) == ["drained"]
    site.post("checks/report", region_id="lab", service_id="db", instance_id="db-1", verdict="passing")
    site.post("pull-out", instance={"service_id": "db", "instance_id": "drained"}, **ANN)
    site.assert_matches("-f team")
    write(TEAM, instances=[instance(checks=[TTL_CHECK], zone_id="b"), instance("drained", zone_id="b")])
    assert "2 updated" in site.run("apply -f team")
    assert list(site.lookup("db")) == ["db-1"]


def test_an_apply_does_not_end_the_rollback_of_a_canary(site):
    second_zone = instance("db-3", group_id="next", zone_id="b")
    write(TEAM, **{**ALL_KINDS, "instances": [*ALL_KINDS["instances"], second_zone]})
    site.run("apply -f team")
    site.post("rules/rollback", service_id="db", rule="canary", group_id="next", **ANN)
    assert site.run("apply -f team").count("'next' was rolled back; it stays out") == 1
    assert list(site.lookup("db")) == ["db-1"]


def roll_back_next(site, name="canary", **weights):
    write(TEAM, instances=ALL_KINDS["instances"], rules=[rule(name=name, **weights)])
    site.run("apply -f team")
    site.post("rules/rollback", service_id="db", rule=name, group_id="next", **ANN)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["canary", "colors"])
@pytest.mark.parametrize("percent", [10, 100])
def test_an_apply_gives_a_rolled_back_group_no_share_in_a_new_zone(site, name, percent):
    roll_back_next(site, name, stable=100 - percent, next=percent)
    assert "'next' was rolled back" in site.run("apply -f team")
    register(site, instance("db-3", group_id="next", zone_id="b"))
    assert site.shares("db") == {"stable": 100, "next": 0}
    site.assert_matches("-f team")

    site.post("bring-back", group={"service_id": "db", "all_zones": True, "group_id": "next"}, **ANN)
    assert "rolled back" not in site.run("apply -f team")
    assert site.shares("db") == {"stable": 100 - percent, "next": percent}


def test_an_apply_changes_the_other_groups_of_a_rule_after_a_rollback(site):
    roll_back_next(site, stable=90, next=10)
    register(site, instance("db-3", group_id="next", zone_id="b"), instance("db-4", group_id="old"))
    write(TEAM, rules=[rule(stable=60, old=20, next=20)])
    site.run("apply -f team")
    assert site.shares("db") == {"stable": 75, "old": 25, "next": 0}


def test_an_apply_gives_no_share_to_a_group_that_another_rule_has_rolled_back(site):
    write(TEAM, instances=ALL_KINDS["instances"], rules=[rule(name="colors", stable=90, next=10)])
    site.run("apply -f team")
    site.post("rules/rollback", service_id="db", rule="canary", group_id="next", **ANN)
    register(site, instance("db-3", group_id="next", zone_id="b"))
    assert "'next' was rolled back" in site.run("apply -f team")
    assert list(site.lookup("db")) == ["db-1"]


@pytest.mark.slow
def test_a_prune_keeps_a_rolled_back_group_out_of_its_new_zone(site):
    roll_back_next(site, stable=90, next=10)
    write(TEAM, instances=ALL_KINDS["instances"], rules=[rule(stable=80, next=0)])
    site.run("apply -f team --adopt")
    register(site, instance("db-3", group_id="next", zone_id="b"))
    write(TEAM, instances=ALL_KINDS["instances"])
    assert "1 deleted" in site.run("apply -f team --set team --prune --yes")
    assert list(site.lookup("db")) == ["db-1"]


@pytest.mark.slow
@pytest.mark.parametrize("percent", [20, 0])
def test_an_apply_discards_staged_weights_only_if_it_changes_the_rule(site, percent):
    write(TEAM, instances=ALL_KINDS["instances"], rules=[rule(stable=90, next=10)])
    site.run("apply -f team")
    site.post(
        "rules/set", service_id="db", rule="canary", canary={"group_id": "next", "percent": 50}, stage=True, **ANN
    )
    assert "staged" not in site.run("apply -f team")
    write(TEAM, instances=ALL_KINDS["instances"], rules=[rule(stable=100 - percent, next=percent)])
    assert "discards the staged weights" in site.run("apply -f team")
    assert site.shares("db") == {"stable": 100 - percent, "next": percent}


@pytest.mark.slow
def test_a_rollback_outlasts_the_deletion_of_its_rule_and_an_apply(site):
    roll_back_next(site, stable=90, next=10)
    site.post("rules/delete", service_id="db", rule="canary", **ANN)
    register(site, instance("db-3", group_id="next", zone_id="b"))
    write(TEAM, rules=[rule(next=100)])
    assert "every group with a weight was rolled back" in site.refused("apply -f team")
    write(TEAM, rules=[rule(stable=90, next=10)])
    site.run("apply -f team")
    assert site.shares("db") == {"stable": 100, "next": 0}


def test_an_apply_keeps_a_canary_that_an_operator_has_resumed_in_one_zone(site):
    register(site, instance("db-3", group_id="next", zone_id="b"))
    roll_back_next(site, stable=90, next=10)
    site.run("rule set db canary stable=90 next@b=10 --by ann --reason fixed")
    site.run("apply -f team")
    assert (sorted(site.lookup("db")), site.shares("db")) == (["db-1", "db-3"], {"stable": 90, "next": 10})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["canary", "colors"])
def test_a_rule_matches_while_its_groups_grow_and_shrink(site, name):
    def member(number, group, zone):
        return instance(f"i{number}", group_id=group, zone_id=zone, lease_ttl_ms=60_000)

    register(site, member(1, "blue", "a"), member(2, "blue", "a"), member(3, "blue", "b"), member(4, "green", "a"))
    write(TEAM, rules=[rule(name=name, blue=70, green=30)])
    site.run("apply -f team")
    register(site, member(5, "blue", "b"), member(6, "blue", "b"))
    site.assert_matches("-f team")
    register(site, member(7, "green", "b"))
    assert site.shares("db") == {"blue": 70, "green": 30}
    site.assert_matches("-f team")
    write(TEAM, rules=[rule(name=name, blue=69, green=31)])
    assert "1 updated" in site.run("apply -f team")
    write(TEAM, rules=[rule(name=name, green=1)])
    site.run("apply -f team")
    assert site.shares("db") == {"blue": 0, "green": 100}
    site.assert_matches("-f team")


def test_a_rule_of_the_previous_release_becomes_by_name_with_its_next_apply(site):
    site.use_log_format(PREVIOUS_FORMAT)
    register(site, instance("b1", group_id="blue", zone_id="a"), instance("g1", group_id="green", zone_id="a"))
    write(TEAM, rules=[rule(name="colors", blue=70, green=30)])
    site.run("apply -f team")
    site.assert_matches("-f team")
    site.finish_upgrade()
    assert "1 updated" in site.run("apply -f team")
    register(site, instance("g2", group_id="green", zone_id="b"))
    site.assert_matches("-f team")
    assert "zone_id" not in site.run("export").partition("rules:")[2]


def test_a_canary_may_come_before_its_instances(site):
    write(TEAM, rules=[rule(stable=3, next=1)])
    assert "no instance is in group 'next'" in site.run("apply -f team")
    register(site, instance("a", group_id="stable"), instance("b", group_id="next"), zone_id="z")
    assert site.shares("db") == {"stable": 75, "next": 25}
    site.assert_matches("-f team")


# What the cluster refuses


@pytest.mark.slow
def test_all_that_the_cluster_refuses_is_reported_with_its_line(site):
    session = site.post("sessions/create", name="app")["session"]["id"]
    site.post("keys/put", key="held", value="", session=session)
    TEAM.mkdir()
    (TEAM / "a.yaml").write_text(
        "instances:\n"
        "  - {service_id: fine, instance_id: a, url: 'tcp://127.0.0.1:1'}\n"
        "  - service_id: db\n"
        "    instance_id: a\n"
        "    url: tcp://127.0.0.1:1\n"
        "    checks:\n"
        "      - type: tcp\n"
        "        address: 192.0.2.1:5432\n"
        "  - {service_id: db@eu, instance_id: a, url: 'tcp://127.0.0.1:1'}\n"
        f"  - {{service_id: db, instance_id: big, url: '{'x' * 70_000}'}}\n"
        "  - {service_id: fine, instance_id: a, region_id: lab, url: 'tcp://127.0.0.1:1'}\n"
        "failover:\n"
        "  - service_id: db\n"
        "    regions: [mars]\n"
        "keys:\n"
        "  - {key: held, value: x}\n"
    )
    expected = [
        "team/a.yaml:8: instances[1].checks[0].address: 192.0.2.1 ",
        "team/a.yaml:9: instances[2]: 'db@eu' is reserved",
        "team/a.yaml:10: instances[3]: must not exceed quota_instance_bytes",
        "team/a.yaml:11: instances[4]: instance fine/a is defined twice",
        "team/a.yaml:14: failover[0].regions: 'mars' is not imported",
        "team/a.yaml:16: keys[0].key: belongs to a session",
        "artemis: error: 6 errors; nothing was changed",
    ]
    for flags in "", "--dry-run":
        lines = site.refused(f"apply -f team {flags}").splitlines()
        assert [line[: len(start)] for line, start in zip(lines, expected, strict=True)] == expected


def test_quotas_apply_to_the_whole_set_before_its_first_transaction(site, monkeypatch):
    monkeypatch.setattr(set_plan, "WORK_MAX", 8)
    write(TEAM, instances=[instance(f"i{number}") for number in range(5)])
    site.commit(SetQuota(Quota(instances=4)))
    assert "quota_instances = 4" in site.refused("apply -f team")
    site.commit(SetQuota(Quota()))
    monkeypatch.setattr(ownership, "SET_OBJECTS_MAX", 4)
    assert "a set may own" in site.refused("apply -f team --dry-run")


def test_an_instance_of_consul_is_neither_replaced_nor_exported(site):
    body = {"Node": "n", "Address": "127.0.0.2", "Service": {"ID": "db-1", "Service": "db", "Port": 1}}
    assert site.api.send("PUT", "/v1/catalog/register", body=body, headers=ADMIN).is_success
    write(TEAM, instances=[instance()])
    assert "through the API of consul" in site.refused("apply -f team")
    assert "Left out instance db/db-1" in site.run("export")
    assert site.stdout == ""


@pytest.mark.slow
def test_a_limited_token_applies_only_its_own_services_and_keys(site):
    write(Path("other"), instances=[instance(service_id="billing")], keys=[{"key": "billing/x", "value": ""}])
    site.run("apply -f other")
    secret = site.post("tokens/create", id="team", right="operate", services=["db"], write_keys=["db/"])["token"]
    site.credentials = {"authorization": f"Bearer {secret}"}
    write(TEAM, **ALL_KINDS)
    assert "7 created" in site.run("apply -f team")
    exported = site.run("export")
    assert ("billing" in exported, "Left out any keys that this token may not read" in exported) == (False, True)

    foreign = {name: [{**rows[0], "service_id": "web"}] for name, rows in ALL_KINDS.items() if name != "keys"}
    foreign["failover"].append({"service_id": "*", "regions": ["eu"]})
    write(TEAM, "foreign.json", **foreign, keys=[{"key": "web/x", "value": ""}])
    assert site.refused("apply -f team", code=4).count("token team may not") == 6
    assert "cannot prune instance billing/db-1" in site.run("apply -f team/set.json --set other --prune-all --adopt", 4)
    assert list(site.lookup("billing")) == ["db-1"]


@pytest.mark.slow
def test_a_limited_token_neither_joins_nor_lists_the_set_of_another_team(site):
    write(Path("other"), keys=[{"key": "billing/merger", "value": ""}], instances=[instance(service_id="billing")])
    site.run("apply -f other")
    site.run("apply -f other --set hidden --adopt")
    write(Path("other"), instances=[instance(service_id="billing")])
    site.run("apply -f other --adopt")
    secret = site.post("tokens/create", id="team", right="operate", services=["db"], write_keys=["db/"])["token"]
    site.credentials = {"authorization": f"Bearer {secret}"}
    write(TEAM, **KEPT)
    assert "choose another name than 'other'" in site.refused("apply -f team --set other", code=4)
    printed = site.refused("apply -f team --set hidden", code=4)
    site.run("apply -f team")
    printed += site.refused("apply -f team --set hidden --adopt", code=4)
    printed += site.run("apply -f team --set hidden") + site.refused("apply -f team --set hidden --prune", code=4)
    assert "merger" not in printed

    secret = site.post("tokens/create", id="app", right="none", write_keys=["db/"])["token"]
    site.credentials = {"authorization": f"Bearer {secret}"}
    write(TEAM)
    assert "billing" not in site.run("apply -f team --set other") + site.run("apply -f team --set other --prune-all", 4)


def test_a_token_for_keys_applies_only_keys(site):
    secret = site.post("tokens/create", id="app", right="register", write_keys=["db/"])["token"]
    site.credentials = {"authorization": f"Bearer {secret}"}
    write(TEAM, **ALL_KINDS)
    assert site.refused("apply -f team", code=4).count("requires the operate permission") == 5
    write(TEAM, keys=ALL_KINDS["keys"])
    assert "2 created" in site.run("apply -f team")


# Pruning


@pytest.mark.slow
def test_prune_deletes_what_the_set_has_created(site):
    site.add(at("eu", "db", 7))
    write(TEAM, set="team", **ALL_KINDS)
    site.run("apply -f team")
    write(TEAM, set="team", **KEPT)
    assert "no longer define 7 objects" in site.run("apply -f team")
    assert sorted(site.lookup("db")) == ["db-1", "db-2", "db-7@eu", "kept"]
    assert "7 deleted" in site.run("apply -f team --prune --yes")
    assert {name: each.get("metadata") for name, each in site.lookup("db").items()} == {"kept": None}
    assert (site.keys(), site.get("traffic")["rules"], site.get("failover")["services"]) == ({}, [], [])
    assert list(site.lookup("db@eu")) == ["db-7@eu"]
    site.assert_matches("-f team --prune")


def test_prune_keeps_what_existed_before_or_belongs_to_another_set(site):
    register(site, instance("equal"), instance("updated"), permanent=True, status="up", ip="127.0.0.1", port=5005)
    write(Path("other"), instances=[instance("shared")])
    site.run("apply -f other")
    write(TEAM, set="team", instances=[instance(name) for name in ("equal", "updated", "shared", "own")])
    assert "1 created, 1 updated, 2 unchanged" in site.run("apply -f team")
    write(TEAM, set="team", **KEPT)
    assert "1 deleted" in site.run("apply -f team --prune")
    assert sorted(site.lookup("db")) == ["equal", "kept", "shared", "updated"]


@pytest.mark.slow
def test_prune_keeps_what_someone_has_replaced(site):
    write(TEAM, set="team", **ALL_KINDS)
    site.run("apply -f team")
    register(site, instance("db-1"), lease_ttl_ms=60_000)
    register(site, instance("db-2", group_id="next"), permanent=True)
    site.post("rules/set", service_id="db", rule="canary", groups=rule(stable=1, next=1)["groups"], **ANN)
    site.post("failover", service_id="db", regions=["eu"], min_up=2)
    site.post("keys/put", key="db/limit", value="NTA=")
    site.post("keys/delete", key="db/binary")
    write(TEAM, set="team", **KEPT)
    printed = site.run("apply -f team --prune")
    assert ("1 deleted" in printed, printed.count("was changed since the last apply")) == (True, 5)
    assert (sorted(site.lookup("db")), site.keys()) == (["db-1", "db-2", "kept"], {"db/limit": b"50"})
    assert len(site.get("traffic")["rules"]) == len(site.get("failover")["services"]) == 1
    assert len(site.node.registry.part(ownership.Ownership).owners) == 1


def test_an_object_stays_in_its_set_when_the_files_follow_a_manual_change(site):
    write(TEAM, set="team", keys=[{"key": "a", "value": "1"}])
    site.run("apply -f team")
    site.post("keys/put", key="a", value="Mg==")
    write(TEAM, set="team", keys=[{"key": "a", "value": "2"}])
    revision = site.revision
    assert "no changes" in site.run("apply -f team")
    assert site.revision == revision
    write(TEAM, set="team", keys=[{"key": "b", "value": "2"}])
    site.run("apply -f team --prune")
    assert list(site.keys()) == ["b"]


@pytest.mark.slow
def test_only_adoption_moves_an_object_to_another_set(site):
    write(Path("other"), instances=[instance(), instance("b")])
    site.run("apply -f other")
    write(TEAM, instances=[instance(zone_id="z"), instance("b")])
    assert "belongs to the set 'other'" in site.refused("apply -f team")
    assert "1 updated, 1 adopted" in site.run("apply -f team --adopt")
    write(Path("other"))
    site.assert_matches("-f other --set other --prune")
    assert "2 deleted" in site.run("apply -f other --set team --prune-all")


@pytest.mark.slow
def test_the_wrong_directory_prunes_nothing(site):
    write(TEAM, **ALL_KINDS)
    site.run("apply -f team")
    Path("empty").mkdir()
    write(Path("blank"))
    write(Path("unrelated"), instances=[instance(service_id="web")])
    for directory, text in (
        ("taem", "No such file"),
        ("empty", "has no TOML"),
        ("blank", "--prune-all"),
        ("unrelated", ""),
    ):
        assert text in site.refused(f"apply -f {directory} --set team --prune")
    site.refused("apply -f taem --set team --prune-all")
    (TEAM / "truncated.yaml").touch()
    assert "team/truncated.yaml: is empty" in site.refused("apply -f team --set team --prune")
    (TEAM / "truncated.yaml").unlink()
    assert "must not be empty" in site.run("apply -f '' --set team --prune", code=2)
    assert "requires the name of the set" in site.run("apply -f team --prune", code=2)
    assert "7 deleted" in site.run("apply -f empty --set team --prune-all")
    assert site.node.registry.part(ownership.Ownership).size_bytes == 0


@pytest.mark.slow
def test_a_restored_backup_knows_its_sets(site):
    write(TEAM, set="team", **ALL_KINDS)
    site.run("apply -f team")
    restored = snapshot.decode(b"".join(snapshot.encode(site.node.registry.freeze())))
    assert restored.state_digest() == site.node.registry.state_digest()
    restored.start_new_cluster(NOW_MS)
    site.cluster.restore(restored, NOW_MS)
    site.assert_matches("-f team --prune")
    write(TEAM, set="team", **KEPT)
    assert "7 deleted" in site.run("apply -f team --prune --yes")


# Interruptions and concurrency


@pytest.mark.slow
def test_a_large_set_takes_several_transactions(site):
    write(TEAM, keys=[{"key": f"k{number}", "value": "x" * 400_000} for number in range(4)])
    entries = len(site.cluster.log)
    assert "4 created, 0 unchanged" in site.run("apply -f team")
    assert (len(site.cluster.log), len(site.keys())) == (entries + 2, 4)


@pytest.mark.slow
@pytest.mark.parametrize("lost_responses", [False, True])
def test_the_transactions_of_a_large_set_do_not_each_plan_all_of_it(site, monkeypatch, lost_responses):
    def note(request):
        sizes.append(sum(map(len, json.loads(request.content)["objects"].values())))
        if lost_responses and len(sizes) == 4:
            site.node.loses_answers = 1

    write(TEAM, set="team", keys=[{"key": "gone", "value": ""}])
    site.run("apply -f team")
    monkeypatch.setattr(set_plan, "WORK_MAX", 8)
    monkeypatch.setattr("artemis.api.programs.cli.apply.run.STALLED_ROUNDS_MAX", 1)
    monkeypatch.setenv("PASSWORD", "hunter2")
    keys = [{"key": f"k{number}", "value": {"env": "PASSWORD"} if number == 17 else ""} for number in range(20)]
    instances = [instance(f"i{number}", group_id=f"g{number % 2}", zone_id=f"z{number % 3}") for number in range(20)]
    write(TEAM, set="team", instances=instances, rules=[rule(name="colors", g0=3, g1=1)], keys=keys)
    site.before_request, sizes = note, []
    printed = site.run("apply -f team --prune")
    assert ("41 created, 1 deleted, 0 unchanged" in printed, "hunter2" in printed) == (True, False)
    assert [size for size in sizes if size > 4] == [41] * 3  # the dry run, the first request and the last
    assert (site.shares("db"), len(site.keys())) == ({"g0": 75, "g1": 25}, 20)
    site.assert_matches("-f team --prune")


def test_an_error_in_a_later_transaction_names_its_definition(site, monkeypatch):
    def take_last_key(_):
        if site.keys():
            site.commit(Transaction((), (WriteKeys((PutKey("k9", b"theirs"),)), theirs)))

    theirs = ownership.SetOwner("other", (ownership.ObjectRef("key", name="k9"),))
    monkeypatch.setattr(set_plan, "WORK_MAX", 8)
    write(TEAM, keys=[{"key": f"k{number}", "value": ""} for number in range(10)])
    site.before_request = take_last_key
    assert "keys[9]: key k9 belongs to the set 'other'" in site.run("apply -f team", code=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "code", "text"),
    [("no leader", 3, "2 changes had been made; run"), ("cut off", 5, "and more may have been"), ("Ctrl-C", 5, "more")],
)
def test_an_interrupted_apply_says_how_far_it_got_and_can_be_finished(site, monkeypatch, fault, code, text):
    async def lost(*_, **__):
        raise Unavailable("no quorum", definite=False)

    def fail_after_first_write(_):
        if site.keys() and fault == "Ctrl-C":
            raise KeyboardInterrupt
        if site.keys() and fault == "no leader":
            site.cluster.leader_id = None
        elif site.keys():
            site.node.propose = lost

    monkeypatch.setattr(set_plan, "WORK_MAX", 8)
    write(TEAM, set="team", keys=[{"key": f"k{number}", "value": ""} for number in range(5)])
    site.before_request, propose = fail_after_first_write, site.node.propose
    assert text in site.run("apply -f team", code)
    assert [line for line in site.stdout.splitlines() if line[0] == "+"] == [
        f"+ key {name}" for name in sorted(site.keys())
    ]
    site.before_request, site.cluster.leader_id, site.node.propose = lambda _: None, "n1", propose
    assert "3 created, 2 unchanged" in site.run("apply -f team")
    write(TEAM, set="team")
    assert "5 deleted" in site.run("apply -f team --prune-all")


def test_changes_are_reported_although_their_response_was_lost(site):
    write(TEAM, **ALL_KINDS)
    site.node.loses_answers = 1
    assert "7 created, 0 unchanged" in site.run("apply -f team")


def race(site, other_write):
    """Let another write reach the log just before the next proposal."""
    propose = site.node.propose

    async def overtaken(*arguments, **options):
        site.node.propose = propose
        site.commit(other_write)
        return await propose(*arguments, **options)

    site.node.propose = overtaken


def test_a_write_that_overtakes_a_prune_is_kept(site):
    write(TEAM, set="team", keys=[{"key": "a", "value": "1"}])
    site.run("apply -f team")
    race(site, Transaction((), (WriteKeys((PutKey("a", b"theirs"),)),)))
    write(TEAM, set="team")
    assert "no changes" in site.run("apply -f team --prune-all")
    assert site.keys() == {"a": b"theirs"}


def test_concurrent_applies_of_a_set_are_not_mixed(site):
    def keys(a, b):
        write(TEAM, keys=[{"key": "a", "value": a}, {"key": "b", "value": b}])

    keys("old", "old")
    site.run("apply -f team")
    owned = ownership.SetOwner("team", (ownership.ObjectRef("key", name="b"),))
    race(site, Transaction((), (WriteKeys((PutKey("b", b"theirs"),)), owned)))
    keys("ours", "old")
    assert "2 updated" in site.run("apply -f team")
    assert site.keys() == {"a": b"ours", "b": b"old"}


# Export


def fill(site):
    """Objects as other tools make them."""
    metadata = {"tags": "a,b", "camelCase": "1.10", "no": "no", "a.b": "x\r\ny", "": "\x85\u2028", "tilde": "~"}
    checks = [{"type": "http", "url": "/health", "interval_ms": 1_000, "timeout_ms": 500, "initial": "passing"}]
    register(site, instance("full", group_id="blue", zone_id="a", metadata=metadata, checks=checks), permanent=True)
    bare = {"service_id": "DB", "instance_id": "Bare", "group_id": "green", "zone_id": "b", "url": "tcp://db.test:none"}
    register(site, bare, {**bare, "instance_id": "odd", "group_id": "blue", "port": 7}, permanent=True, region_id="")
    register(site, instance("leased", "web"), lease_ttl_ms=60_000)
    site.add(at("eu", "db", 7))
    site.post("rules/set", service_id="db", rule="canary", canary={"group_id": "green", "percent": 12.5}, **ANN)
    site.post("rules/set", service_id="db", rule="colors", groups=rule(blue=3, green=1)["groups"], **ANN)
    site.post("primaries/enable", service_id="db")
    site.post("failover", service_id="*", regions=["eu"], always=True)
    for key, value in {
        "text": "YQogYgoK",
        "binary": "AP8=",
        "crlf": "YQ0KYg==",
        "empty": "",
        "null": "bnVsbA==",
    }.items():
        site.post("keys/put", key=key, value=value, flags=len(key))
    site.post("keys/put", key="owned", value="", session=site.post("sessions/create", name="app")["session"]["id"])


@pytest.mark.parametrize("format_name", ["toml", "yaml", "json"])
def test_an_export_matches_its_cluster_and_reproduces_it(new_site, monkeypatch, format_name):
    def seen(site):
        own = {name: each for name, each in site.lookup("db").items() if "@" not in name}
        for each in own.values():
            each["metadata"] = {name: text for name, text in each.get("metadata", {}).items() if "primary" not in name}
            each["metadata"]["tags"] = each["metadata"].get("tags", "").replace("primary", "").strip(",")
        filled = {name: {field: value for field, value in each.items() if value} for name, each in own.items()}
        return filled, site.shares("db"), {name: value for name, value in site.keys().items() if name != "owned"}

    monkeypatch.setattr(export, "PAGE_ROWS_MAX", 1)
    site, empty = new_site(), new_site()
    fill(site)
    assert "wrote 12 objects" in site.run(f"export out --format {format_name}")
    revision = site.revision
    assert "no changes" in site.run("apply -f out")  # it only records that the set defines these objects
    assert site.revision == revision
    site.assert_matches("-f out")
    assert "already has definitions" in site.run("export out", code=2)

    assert "12 created" in empty.run("apply -f out")
    assert seen(empty) == seen(site)
    assert empty.run(f"export --format {format_name}") == site.run(f"export --format {format_name}")


def test_an_export_can_be_limited(site):
    fill(site)
    site.run("export --json --keys te --keys text --set mine")
    assert json.loads(site.stdout) == {"set": "mine", "keys": [{"key": "text", "value": "a\n b\n\n", "flags": 4}]}
    site.run("export --json --service D")
    assert list(json.loads(site.stdout)) == ["instances", "rules", "primaries"]


@pytest.mark.slow
def test_the_secrets_of_checks_never_leave_the_cluster(new_site, monkeypatch):
    def stored_checks(site):
        return [check.definition for check in site.node.registry.checks.table.by_id.values()]

    site, empty = new_site(), new_site()
    check = {"type": "http", "url": "http://ann:s3cret@127.0.0.1:1/?key=s3cret", "headers": {"X-Key": "s3cret"}}
    write(TEAM, instances=[instance(checks=[check])])
    assert "s3cret" not in site.run("apply -f team") + site.run("export --json")
    exported = json.loads(site.stdout)
    write(Path("out"), **exported)
    assert "no changes" in site.run("apply -f out --force")
    assert "instances[0].checks[0].url: the variable CHECK_DB_DB_1_1_URL_" in empty.refused("apply -f out")

    (references,) = exported["instances"][0]["checks"]
    for moved in {"url": "http://127.0.0.2:1/"}, {"tls_skip_verify": True}:
        write(TEAM, instances=[instance(checks=[references | moved])])
        assert "has no such value to keep" in site.refused("apply -f team")

    (original,) = stored_checks(site)
    monkeypatch.setenv(references["url"]["env"], original.url)
    for name, value in original.headers:
        monkeypatch.setenv(references["headers"][name]["env"], value)
    assert "s3cret" not in empty.run("apply -f out")
    assert stored_checks(empty) == [original]


@pytest.mark.slow
def test_a_key_from_the_environment_is_not_printed(site, monkeypatch):
    write(TEAM, keys=[{"key": "password", "value": {"env": "DB_PASSWORD"}}])
    monkeypatch.setenv("DB_PASSWORD", "")
    assert "DB_PASSWORD is not set" in site.refused("apply -f team")
    for value in "s3cret", "s3cret too":
        monkeypatch.setenv("DB_PASSWORD", value)
        assert "s3cret" not in site.run("apply -f team --dry-run --json", code=1) + site.run("apply -f team")
    monkeypatch.delenv("DB_PASSWORD")
    assert "the value in the cluster stays" in site.run("apply -f team --force")
    assert site.keys() == {"password": b"s3cret too"}


def test_an_export_leaves_out_the_receipts_of_the_bridge(site):
    for key in "_bridge/consul/1", "_bridge/consul/2", "config/a":
        site.post("keys/put", key=key, value="")
    assert site.run("export --json").count("Left out the bridge's receipts") == 1
    assert json.loads(site.stdout) == {"keys": [{"key": "config/a", "value": ""}]}


@pytest.mark.parametrize(
    ("fields", "text"),
    [({"ip": "127.0.0.1:80"}, "without scheme, brackets or port"), ({"status": "healthy"}, "Did you mean 'up'?")],
)
def test_an_apply_warns_of_values_that_clients_cannot_use(site, fields, text):
    write(TEAM, instances=[instance(**fields)])
    assert text in site.run("apply -f team --dry-run", code=1)
    assert text in site.run("apply -f team")


LINES = [f"setting_{number} = {number}" for number in range(1, 301)]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (LINES, [*LINES[:99], "changed", *LINES[100:]], ["line 100: setting_100 = 100 -> line 100: changed"]),
        (LINES, ["first", *LINES[:-1]], ["line 300: setting_300 = 300 -> line 1: first"]),
        (LINES, [*LINES, "more"], ["(no such lines) -> line 301: more"]),
        (LINES, [LINES[1], LINES[0], *LINES[2:]], ["-line 1: setting_1 = 1", "+line 1: setting_2 = 2"]),
        (LINES, [line.upper() for line in LINES], ["+line 1: SETTING_1 = 1", "more lines"]),
        (["a" * 3_000 + "old" + "z" * 3_000], ["a" * 3_000 + "new" + "z" * 3_000], ["aaoldzz", "aanewzz"]),
    ],
)
def test_the_difference_of_a_long_value_shows_what_has_changed(site, old, new, expected):
    write(TEAM, keys=[{"key": "conf", "value": "\n".join(old)}])
    site.run("apply -f team")
    write(TEAM, keys=[{"key": "conf", "value": "\n".join(new)}])
    printed = site.run("apply -f team --dry-run", code=1)
    assert [text for text in expected if text not in printed] == []
    assert len(printed) < 6_000

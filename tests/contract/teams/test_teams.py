"""Teams through the API, the commands, the console and the metrics, and their shares on every path that writes."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from itertools import count
from pathlib import Path
from random import Random

import pytest

from artemis.api.common.teams.validation import parse_share
from artemis.api.common.text import share_text
from artemis.api.service.teams import usage
from artemis.catalog.commands import Quota, SetQuota
from artemis.cluster import backup
from artemis.consul import part as nodes
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.teams import model
from artemis.teams.part import EditTeams
from artemis.transactions import Transaction
from tests.support.applying import Site, write
from tests.support.console import Console, assert_command_exists
from tests.support.http import ADMIN, NOW_MS, camel_instance, snake_instance
from tests.support.linked_node import at
from tests.support.prometheus import service_series
from tests.support.regions import put
from tests.support.sample_writes import eureka

SHOP = "team set shop --service shop- --exact-service cart --keys config/shop/"
FULL = "the share of team 'shop' is full"


@pytest.fixture
def site(monkeypatch, capsys, tmp_path):
    """10 % of this cluster are 2 instances, 10,000 bytes of instances, 2 keys and 100 bytes of keys."""
    monkeypatch.chdir(tmp_path)
    site = Site(monkeypatch, capsys, "eu")
    site.commit(SetQuota(Quota(instances=20, bytes=100_000)))
    site.commit(SetCoordinationQuota(CoordinationQuota(keys=20, key_bytes=1_000)))
    site.run(f"{SHOP} --share 10%")
    return site


def send(site, method, path, body=None, **options):
    return site.api.send(method, path, body=body, headers=site.credentials, **options)


def register(site, service, *names, **fields):
    instances = [snake_instance(service, name, region_id="lab", **fields) for name in names]
    return send(site, "POST", "/api/registry/register", {"instances": instances})


def put_key(site, key, value=b"v"):
    return send(site, "POST", "/api/keys/put", {"key": key, "value": b64encode(value).decode()})


def is_applied(response):
    return response.is_success and "x-artemis-outcome" not in response.headers


def consul_service(name, service_id):
    return {"Name": name, "ID": service_id, "Port": 80, "Check": {"TTL": "60s"}}


def use_token(site, right="read", **fields):
    name = f"t{len(site.node.registry.tokens)}"
    site.credentials = {
        "authorization": f"Bearer {site.post('tokens/create', id=name, right=right, **fields)['token']}"
    }


def findings(site):
    report = send(site, "GET", "/api/status/report").json()
    return [each["message"] for each in report["findings"] if each["code"] == "team-share"]


def table(site, line):
    site.run(line)
    return [row.split() for row in site.stdout.splitlines()]


# Refusals

GROWING_WRITES = {
    "snake": ("POST", "/api/registry/register", {"instances": [snake_instance("shop-new", "x", region_id="lab")]}),
    "java": (
        "POST",
        "/artemis/api/registry/register.json",
        {"instances": [camel_instance(service_id="SHOP-new", region_id="lab")]},
    ),
    "eureka": ("POST", "/eureka/apps/CART", {"instance": {**eureka("x")["instance"], "app": "CART"}}),
    "agent": ("PUT", "/v1/agent/service/register", consul_service("cart", "x")),
    "catalog": (
        "PUT",
        "/v1/catalog/register",
        {"Node": "n", "Address": "127.0.0.1", "Service": {"Service": "cart", "ID": "x"}},
    ),
    "key": ("POST", "/api/keys/put", {"key": "config/shop/x", "value": ""}),
    "transaction": (
        "POST",
        "/api/keys/transaction",
        {"operations": [{"op": "put", "key": name, "value": ""} for name in ("other", "config/shop/x")]},
    ),
    "consul key": ("PUT", "/v1/kv/config/shop/x", None),
    "consul transaction": (
        "PUT",
        "/v1/txn",
        [{"KV": {"Verb": "set", "Key": name}} for name in ("other", "config/shop/x")],
    ),
}


@pytest.mark.parametrize("name", GROWING_WRITES)
def test_a_full_share_responds_like_a_full_quota_and_names_the_team(site, name):
    def refusal():
        revision = site.revision
        response = send(site, *GROWING_WRITES[name])
        assert site.revision == revision
        content = response.json() if response.text.startswith("{") else {}
        status = content.get("response_status") or content.get("responseStatus") or {}
        code = content.get("code"), status.get("error_code"), status.get("errorCode")
        return (response.status_code, response.headers["x-artemis-outcome"], code), response.text

    register(site, "cart", "a", "b")
    put_key(site, "config/shop/a"), put_key(site, "config/shop/b")
    of_share, text = refusal()
    assert FULL in text
    site.run("team set shop --share none")
    site.commit(SetQuota(Quota(instances=2)))
    site.commit(SetCoordinationQuota(CoordinationQuota(keys=2)))
    assert refusal()[0] == of_share
    site.commit(SetQuota(Quota()))
    site.commit(SetCoordinationQuota(CoordinationQuota()))
    assert is_applied(send(site, *GROWING_WRITES[name]))


@pytest.mark.slow
def test_above_a_lowered_share_all_that_does_not_grow_passes_and_nothing_is_evicted(site):
    site.run("team set shop --share 50%")
    register(site, "cart", "a", "b", metadata={"text": "long"})
    send(site, "PUT", "/v1/agent/service/register", consul_service("cart", "c"))
    send(site, *GROWING_WRITES["eureka"])
    put_key(site, "config/shop/a", b"long"), put_key(site, "config/shop/b")
    assert "warning: Now the share of team 'shop' (0%) is at 4 of 0 instances" in site.run("team set shop --share 0%")
    assert len(site.get("instances?service=cart")["instances"]) == 4

    key = {"region_id": "lab", "service_id": "cart", "instance_id": "a"}
    for response in (
        send(site, "POST", "/api/registry/heartbeat", {"instance_keys": [key]}),
        register(site, "cart", "a", metadata={"text": "same"}),
        register(site, "cart", "b"),
        send(site, "PUT", "/v1/agent/check/pass/service:c?note=a+long+note"),
        send(site, "PUT", "/v1/agent/service/register", consul_service("cart", "c")),
        send(site, "PUT", "/eureka/apps/CART/x"),
        send(site, "POST", "/api/pull-out", {"instance": key, "by": "ann", "reason": "test"}),
        put_key(site, "config/shop/a", b"less"),
        send(site, "DELETE", "/v1/kv/config/shop/b"),
        send(site, "POST", "/api/registry/unregister", {"instance_keys": [key]}),
        send(site, "PUT", "/v1/agent/service/deregister/c"),
        register(site, "cart2", "a", "b", "c"),
    ):
        assert is_applied(response), (response.request, response.text)
    assert FULL in register(site, "cart", "b", metadata={"more": "bytes"}).text

    assert "its instances and keys stay" in site.run("team delete shop")
    assert (len(site.get("instances?service=cart")["instances"]), list(site.keys())) == (2, ["config/shop/a"])
    assert site.node.registry.accounts is None


@pytest.mark.parametrize("before", ["STARTING", "UP", "DOWN"])
def test_a_new_status_passes_a_full_share_in_every_protocol(site, before):
    def report(status, number, **changed):
        sent = {**eureka("e")["instance"], "app": "CART", "status": status, "lastDirtyTimestamp": NOW_MS + number}
        check = {"CheckID": "c", "Status": "passing" if status == "UP" else "critical", "Output": status * number}
        on_node = {"Node": "n", "Address": "127.0.0.1"}
        service = {"Service": "shop-db", "ID": "db", "Meta": changed.get("metadata", {})}
        return [
            is_applied(response)
            for response in (
                register(site, "shop-a", "a", status=status, **changed),
                send(site, "POST", "/eureka/apps/CART", {"instance": sent | changed}),
                send(
                    site,
                    "PUT",
                    "/v1/catalog/register",
                    {**on_node, "Service": service, "Check": {**check, "ServiceID": "db"}},
                ),
                send(
                    site,
                    "PUT",
                    "/v1/catalog/register",
                    {**on_node, "Check": {**check, "CheckID": "node", "Notes": "x" * 5_000 * bool(changed)}},
                ),
            )
        ]

    site.run("team set shop --share none")
    assert report(before, 1) == [True] * 4
    site.run("team set shop --share 0%"), site.run("team set - --share 0%")
    after = "DOWN" if before == "UP" else "UP"
    assert report(after, 20) == [True] * 4
    assert report(before, 30, metadata={"more": "data" * 100}) == [False] * 4
    assert is_applied(send(site, "PUT", f"/eureka/apps/CART/e?lastDirtyTimestamp={NOW_MS + 20}"))
    assert is_applied(send(site, "PUT", "/eureka/apps/CART/e/status?value=OUT_OF_SERVICE"))


@pytest.mark.slow
@pytest.mark.parametrize("override", [None, "OUT_OF_SERVICE", "DOWN"])
@pytest.mark.parametrize("before", ["UP", "DOWN", "OUT_OF_SERVICE"])
def test_a_eureka_client_reports_any_status_above_a_lowered_share(site, before, override):
    timestamps = count(NOW_MS)

    def report(status, **changed):
        sent = {**eureka("e")["instance"], "app": "CART", "status": status, "lastDirtyTimestamp": next(timestamps)}
        return send(site, "POST", "/eureka/apps/CART", {"instance": sent | changed})

    assert is_applied(report(before))
    site.run("team set shop --share 0%")
    if override is not None:
        assert is_applied(send(site, "PUT", f"/eureka/apps/CART/e/status?value={override}"))
    for status in ("OUT_OF_SERVICE", "UP", "OUT_OF_SERVICE", "DOWN", "STARTING", "UP"):
        assert report(status).status_code == 204, status
        # The heartbeat of a client whose registration was refused gets 404, and its lease expires.
        assert is_applied(send(site, "PUT", f"/eureka/apps/CART/e?lastDirtyTimestamp={next(timestamps) - 1}"))
    for changed in ({"metadata": {"more": "data"}}, {"vipAddress": "cart," * 20}, {"instanceId": "new"}):
        assert FULL in report("OUT_OF_SERVICE", **changed).text
    site.commit(SetQuota(Quota(bytes=1)))
    assert [is_applied(report(status)) for status in ("DOWN", "OUT_OF_SERVICE")] == [False, False]


def test_only_the_one_receipt_of_a_batch_of_copies_passes_a_full_share(site):
    def write_keys(*names):
        operations = [{"op": "put", "key": name, "value": ""} for name in names]
        return is_applied(send(site, "POST", "/api/keys/transaction", {"operations": operations}))

    site.run("team set - --share 0%")
    assert not write_keys("_bridge/a")
    assert not write_keys("config/shop/a", "_bridge/a", "_bridge/b")
    assert write_keys("config/shop/a", "_bridge/a")


def test_an_undo_and_a_restore_of_keys_need_room(site):
    put_key(site, "config/shop/a"), put_key(site, "config/shop/b")
    before = site.revision
    site.post("keys/delete", prefix="config/")
    deletion = site.revision
    site.run("team set shop --share 5%")
    for path, body in ("undo", {"revision": deletion}), ("restore", {"prefix": "config/", "revision": before}):
        response = send(site, "POST", f"/api/keys/{path}", body)
        assert (response.status_code, response.json()["code"], FULL in response.text) == (409, "quota", True)
    site.run("team set shop --share 10%")
    site.post("keys/undo", revision=deletion)
    assert len(site.keys()) == 2


def test_names_without_a_team_can_have_a_share_which_covers_consuls_nodes_but_no_imports(site):
    site.run("team set - --share 10%")
    site.batch("eu", put(*(at("eu", name, number) for name in ("cart", "shop-a", "x") for number in range(3))))
    assert is_applied(register(site, "sohp-typo", "a", "b"))
    assert "the share of the names without a team is full" in register(site, "sohp-typo", "c").text
    created = [send(site, "PUT", "/v1/catalog/register", {"Node": name, "Address": "127.0.0.1"}) for name in "abc"]
    assert list(map(is_applied, created)) == [True, True, False]
    assert "Consul nodes, which is 2 (10% of the quota)" in created[2].text
    assert is_applied(register(site, "cart", "a", "b"))
    assert [each.get("team") for each in site.get("services?from=eu")["services"]] == [None] * 3


@pytest.mark.parametrize("exact_moves_max", [0, 1_000])
def test_a_longer_address_of_a_node_is_paid_by_the_teams_of_its_services(site, monkeypatch, exact_moves_max):
    def describe(address, service):
        return send(site, "PUT", "/v1/catalog/register", {"Node": "n", "Address": address, "Service": service})

    monkeypatch.setattr(nodes, "EXACT_MOVES_MAX", exact_moves_max)
    assert is_applied(describe("short.test", {"Service": "cart"}))
    site.run("team set shop --share 0%")
    assert is_applied(describe("short.test", {"Service": "pay"}))
    assert FULL in describe("much-longer.test", {"Service": "pay"}).text


def mirror(site, *services, **fields):
    changes = [
        {**snake_instance(service, f"m{number}", region_id="lab"), "lease_ttl_ms": 60_000, **fields}
        for number, service in enumerate(services)
    ]
    return [each.get("error") for each in site.post("mirror/write", changes=changes)["results"]]


def test_a_batch_of_a_mirror_loses_only_what_does_not_fit(site):
    errors = mirror(site, "cart", "pay", "shop-a", "shop-b", "pay")
    assert [error and FULL in error for error in errors] == [None, None, None, True, None]
    assert site.node.registry.instance_count == 4
    assert mirror(site, "cart", "pay", "shop-a") == [None] * 3


def test_a_mirror_chooses_again_if_another_write_takes_the_room(site):
    propose = site.node.propose

    async def overtaken(*arguments, **options):
        site.node.propose = propose
        site.commit(Transaction((), (EditTeams((model.Team("shop", (), ("cart",), share=0),)),)))
        return await propose(*arguments, **options)

    site.node.propose = overtaken
    assert [bool(error) for error in mirror(site, "cart", "pay")] == [True, False]


# Managing teams


def test_the_list_shows_the_fuller_quota_of_each_column(site):
    site.run("team set pay --exact-service PAY")
    register(
        site,
        "shop-a",
        "a",
        checks=[{"type": "tcp", "interval_ms": 1_000, "timeout_ms": 500}] * 3,
        ip="127.0.0.1",
        port=1,
    )
    register(site, "other", "a", "b")
    put_key(site, "config/shop/a", b"v" * 77)
    assert table(site, "team list") == [
        ["TEAM", "SHARE", "INSTANCES", "BYTES", "CHECKS", "KEYS"],
        ["pay", "-", "0.0%", "0.0%", "0.0%", "0.0%"],
        ["shop", "10%", "5.0%", "0.1%", "0.1%", "9.0%"],
        ["-", "-", "10.0%", "0.1%", "0.0%", "0.0%"],
    ]
    shown = table(site, "team show shop")
    assert ["services:", "shop-*,", "cart"] in shown
    assert ["probes", "3", "300", "3000", "1.0%"] in shown
    assert "no team 'nobody'" in site.run("team show nobody", 1)


def test_set_drops_a_part_of_the_definition_only_with_force(site):
    assert "services: shop-*, cart; keys: config/shop/*; share: 12.5%" in site.run("team set SHOP --share 12.5%")
    before = site.node.registry.teams.by_name
    printed = site.run("team set shop --service 'shop-*'", 1)
    assert "would lose the service 'cart', the keys 'config/shop/*', its share of 12.5%" in printed
    assert site.node.registry.teams.by_name == before
    site.run("team set shop --service shop- --service ca* --keys config/ --share none")
    site.run("team set shop --service 'shop-*' --force")
    assert site.node.registry.teams.by_name == {"shop": model.Team("shop", ("shop-",))}


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("pay --service shop-x*", 1, "'shop-' of team 'shop' overlaps 'shop-x' of team 'pay'"),
        ("pay --service CA*", 1, "'ca' of team 'pay' overlaps 'cart' of team 'shop'"),
        ("pay --exact-service cart", 1, "a service can have only one team"),
        ("pay --keys config/", 1, "a key can have only one team"),
        ("pay --share 10%", 1, "there is no team 'pay'"),
        ("pay", 2, "give --service"),
        ("pay --service ''", 2, "must not be empty"),
        ("pay --service '*'", 2, "services[0]: must not be empty"),
        ("pay --service a,b*", 2, "not a pattern or a list"),
        ("pay --exact-service 'a*'", 2, "not a pattern or a list"),
        ("pay --keys ' a/'", 2, "a space"),
        ("'a b' --service a*", 2, "name: must be"),
        ("- --service a*", 2, "can only have a share"),
        *((f"shop --share={text}", 2, "share: must be") for text in ("0.1", "101%", "-1%", "nan%", "0.00001%", "")),
    ],
)
def test_a_bad_definition_is_refused_with_its_cause(site, arguments, code, message):
    before = site.node.registry.teams.by_name
    assert message in site.run(f"team set {arguments}", code)
    assert site.node.registry.teams.by_name == before


def test_every_share_is_printed_as_it_can_be_typed():
    for share in (0, 1, 10_000, 100_000, model.WHOLE, *Random(1).sample(range(model.WHOLE), 1_000)):
        assert parse_share(share_text(share)) == share


def test_teams_and_their_names_are_bounded(site, monkeypatch):
    monkeypatch.setattr(model, "TEAMS_MAX", 2)
    monkeypatch.setattr(model, "NAMES_MAX", 5)
    assert "delete some first" in site.run("team set a --service a* --service b* --service d*", 1)
    site.run("team set a --service a*")
    site.run("team set - --share 1%")
    assert "delete some first" in site.run("team set b --service b*", 1)


def test_a_backup_holds_the_teams(site):
    register(site, "cart", "a", "b")
    registry = site.node.registry
    found = backup.decode(b"".join(backup.encode(backup.Label("c", "n1", "v", NOW_MS), registry.freeze()))).registry
    assert backup.digest(found) == backup.digest(registry)
    site.run("team delete shop")
    assert backup.digest(found) != backup.digest(registry)
    found.start_new_cluster(NOW_MS)
    site.cluster.restore(found, NOW_MS)
    assert FULL in register(site, "cart", "c").text


# Permissions


@pytest.mark.slow
def test_only_an_admin_changes_teams(site):
    use_token(site, "operate")
    site.run(f"{SHOP} --share 100%", 4)
    site.run("team delete shop", 4)
    assert [row[0] for row in table(site, "team list")] == ["TEAM", "shop", "-"]
    site.credentials = ADMIN
    use_token(site, "operate", services=["web-"], read_keys=[""])
    assert "shop" not in site.run("export")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        ({"read_services": ["shop-"]}, {"shop": ["shop-"]}),
        ({"read_services": ["shop-a"]}, {"shop": ["shop-"]}),
        ({"read_services": ["s", "c"], "read_keys": ["config/shop/a"]}, {"shop": ["shop-", "cart", "config/shop/"]}),
        ({"read_services": ["cart2", "shop_"]}, {}),
        ({"read_services": ["x"], "read_keys": ["pay/"]}, {"pay": ["pay/"]}),
        ({}, {"shop": ["shop-", "cart"], "pay": ["pay"], "-": []}),
    ],
)
def test_a_token_sees_only_the_teams_and_names_that_it_may_read(site, limit, expected):
    register(site, "cart", "a"), register(site, "pay", "a"), register(site, "other", "a")
    for line in ("pay --service pay* --keys pay/", "shop", "-"):
        site.run(f"team set {line} --share 0%")
    use_token(site, **limit)
    site.run("team list --json")
    rows = json.loads(site.stdout)["teams"]
    assert {row["name"]: row["services"] + row["exact_services"] + row["keys"] for row in rows} == expected
    assert len(findings(site)) == len(expected)
    series = service_series(send(site, "GET", "/metrics/services"))
    assert {labels[1] for labels in series if labels[0] == "artemis_team_share_used"} == set(expected)
    exported = site.run("export")
    assert [name for name in ("shop", "pay") if name in exported] == [name for name in expected if name != "-"]


# Owners and warnings


def test_a_finding_and_a_series_come_at_80_percent(site):
    put_key(site, "config/shop/a", b"v" * 66)
    assert findings(site) == []
    put_key(site, "config/shop/a", b"v" * 67)
    (message,) = findings(site)
    assert message.startswith("the share of team 'shop' (10%) is at 80 of 100 bytes of keys;")
    assert "80 of 100 bytes of keys" in site.run("why cart x")
    assert "shop" not in site.api.get("/readyz?verbose").text
    assert 'code="team-share"' in send(site, "GET", "/metrics").text
    series = service_series(send(site, "GET", "/metrics/services"))
    assert series["artemis_team_share_used", "shop", "key_bytes"] == 0.8


def test_the_findings_are_bounded_and_the_fullest_come_first(site, monkeypatch):
    monkeypatch.setattr(usage, "WARNED_TEAMS_MAX", 1)
    register(site, "cart", "a", "b"), register(site, "z", "a", "b")
    site.run("team set z --service z* --share 5%")
    assert [message[:25] for message in findings(site)] == ["the share of team 'z' (5%", "the shares of 1 more team"]


@pytest.mark.slow
def test_lists_descriptions_and_metrics_name_the_owner(site):
    register(site, "Cart", "a"), register(site, "cart2", "b")
    assert [(row[0], row[-1]) for row in table(site, "services")] == [
        ("SERVICE", "TEAM"),
        ("Cart", "shop"),
        ("cart2", "-"),
    ]
    for command in ("services", "instances", "find 10"):
        assert [row[0] for row in table(site, f"{command} --team Shop")[1:]] == ["Cart"]
        assert [row[0] for row in table(site, f"{command} --team -")[1:]] == ["cart2"]
    site.run("instances cart2 --team shop", 1)
    assert "team: shop" in site.run("describe cart")
    assert "team: shop" in site.run("describe cart a")
    assert "team" not in site.run("describe cart2") + site.run("describe cart2 b")
    series = service_series(send(site, "GET", "/metrics/services?required=shop-gone"))
    assert [labels[1:] for labels in series if labels[0] == "owner"] == [("shop-gone", "shop"), ("cart", "shop")]

    site.wait(600_000)
    assert [row[0] for row in table(site, "lost --team shop")[1:]] == ["cart"]
    site.run("team delete shop")
    assert "team" not in send(site, "GET", "/metrics/services").text


@pytest.mark.slow
def test_the_console_shows_the_owner_and_filters_by_it():
    console = Console()
    console.register("cart"), console.register("pay")
    assert "team" not in console.source("services").lower()
    edit = Transaction((), (EditTeams((model.Team("shop", ("cart",)),)),))
    asyncio.run(console.node.propose(edit, timeout_ms=1_000))
    assert "Owned by team shop" in console.get("service", id="cart").text
    filtered = console.get(console.get("services").link("team=shop"))
    assert filtered.rows("Service", "Team") == [("cart", "shop")]
    assert assert_command_exists(filtered)["team"] == "shop"


# Definitions in files


def apply(site, flags="", code=0, **sections):
    write(Path("files"), set="platform", **sections)
    return site.run(f"apply -f files {flags}", code)


@pytest.mark.slow
def test_apply_creates_changes_exports_and_prunes_teams(site):
    teams = [{"name": "Pay", "services": ["pay-", "Bill"], "share": "2.50%"}, {"name": "-", "share": "50%"}]
    assert "2 created" in apply(site, teams=teams)
    site.assert_matches("-f files")
    site.run("export out")
    assert "3 unchanged" in site.run("apply -f out --dry-run")
    assert "teams" not in site.run("export --service pay")
    assert "share: 2.5% -> 3%" in apply(site, teams=[{**teams[0], "share": "3%"}, teams[1]])
    assert "1 deleted" in apply(site, "--prune", teams=[teams[1]])
    assert list(site.node.registry.teams.by_name) == ["-", "shop"]


@pytest.mark.slow
def test_apply_moves_names_between_teams_and_refuses_an_overlap(site):
    apply(site, teams=[{"name": "a", "services": ["a"]}, {"name": "b", "services": ["b"]}])
    assert "2 updated" in apply(site, teams=[{"name": "a", "services": ["b"]}, {"name": "b", "services": ["a"]}])
    assert "1 deleted" in apply(site, "--prune", teams=[{"name": "a", "services": ["a", "b"]}])
    assert "overlaps" in apply(site, "--dry-run", 2, teams=[{"name": "a", "services": ["shop"]}])
    assert "teams[0].share" in apply(site, code=2, teams=[{"name": "a", "services": ["a"], "share": "10"}])


@pytest.mark.slow
def test_the_shares_that_an_apply_defines_decide_on_its_other_objects(site):
    keys = [{"key": f"pay/{number}", "value": ""} for number in range(3)]
    for flags in ("--dry-run", ""):
        printed = apply(site, flags, 2, keys=keys, teams=[{"name": "pay", "keys": ["pay/"], "share": "10%"}])
        assert "the share of team 'pay' is full" in printed
    assert (site.keys(), list(site.node.registry.teams.by_name)) == ({}, ["shop"])
    apply(site, teams=[{"name": "pay", "keys": ["pay/"], "share": "0%"}])
    apply(site, keys=keys, teams=[{"name": "pay", "keys": ["pay/"], "share": "15%"}])
    assert len(site.keys()) == 3


UNOWNED_FULL = "the share of the names without a team (10%) is at"


@pytest.mark.slow
@pytest.mark.parametrize("unowned_share", ["10%", "100%", "none"])
@pytest.mark.parametrize("command", ["team set", "apply", "apply --dry-run"])
@pytest.mark.parametrize(
    ("services", "keys", "gives_back"),
    [
        (["pay-"], [], True),
        ([], ["pay/"], True),
        (["pay-b"], ["pay/"], True),
        (["pay"], ["pay"], False),
        (["pay-", "bill"], ["pay/"], False),
    ],
)
def test_giving_names_back_warns_of_the_unowned_share(site, services, keys, gives_back, command, unowned_share):
    apply(site, teams=[{"name": "pay", "services": ["pay-"], "keys": ["pay/"]}])
    register(site, "pay-a", "a", "b", "c"), put_key(site, "pay/a"), put_key(site, "pay/b")
    if not gives_back:
        register(site, "other", "a", "b")  # the share is full, but not through this change
    site.run(f"team set - --share {unowned_share}")
    if command == "team set":
        flags = [f"--service {each}*" for each in services] + [f"--keys {each}*" for each in keys]
        printed = site.run(f"team set pay {' '.join(flags)} --force")
    else:
        flag = command.removeprefix("apply")
        printed = apply(site, flag, 1 if flag else 0, teams=[{"name": "pay", "services": services, "keys": keys}])
    assert printed.count("the share of") == printed.count(UNOWNED_FULL) == (gives_back and unowned_share == "10%")
    assert "share of" not in site.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("heirs", "keeps_keys", "warns"),
    [([], True, True), ([], False, False), ([{"name": "bill", "keys": ["pay/"]}], True, False)],
)
def test_pruning_a_team_warns_if_its_keys_then_fill_the_unowned_share(site, heirs, keeps_keys, warns):
    keys = [{"key": f"pay/{number}", "value": ""} for number in range(3)]
    unowned = {"name": "-", "share": "10%"}
    apply(site, keys=keys, teams=[{"name": "pay", "keys": ["pay/"]}, unowned])
    printed = apply(site, "--prune --yes", keys=keys if keeps_keys else [], teams=[unowned, *heirs])
    assert (UNOWNED_FULL in printed, bool(findings(site))) == (warns, warns)


@pytest.mark.slow
def test_apply_needs_admin_only_to_change_a_team(site):
    team = {"name": "pay", "services": ["pay"], "share": "10%"}
    apply(site, teams=[team])
    use_token(site, "operate", write_keys=[""])
    assert "1 created, 1 unchanged" in apply(site, teams=[team], keys=[{"key": "a", "value": ""}])
    assert "requires the admin permission" in apply(site, code=4, teams=[{**team, "share": "99%"}])
    assert "requires the admin permission" in apply(site, "--prune-all", 4, keys=[{"key": "a", "value": ""}])
    site.credentials = ADMIN
    assert "1 deleted" in apply(site, "--prune-all", keys=[{"key": "a", "value": ""}])


@pytest.mark.slow
def test_apply_takes_more_teams_than_one_transaction(site):
    teams = [{"name": f"t{number}", "services": [f"t{number}-"], "share": "1%"} for number in range(1_500)]
    assert "1500 created" in apply(site, teams=teams)
    assert len(table(site, "team list")) == 1 + 1_502
    assert "1500 deleted" in apply(site, "--prune-all")

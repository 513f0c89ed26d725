"""Taking instances out of traffic, the history, and why an instance is not there."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.programs.cli import tools
from artemis.api.programs.cli.commands import history, listeners, traffic
from artemis.api.protocols.admin import reports, watchers
from artemis.api.protocols.admin import traffic as traffic_routes
from artemis.part import StateLimits
from artemis.traffic import sweep
from tests.support.http import NOW_MS, Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.traffic import ANN, done, listed

SETTINGS = HttpSettings(region_id="lab")


def order(service_id: str = "orders", name: str = "a", **changed: Any) -> dict[str, Any]:
    return snake_instance(service_id, name, **{"region_id": "lab", "ip": "10.0.0.1", "lease_ttl_ms": 5_000, **changed})


def cluster_of(*instances: dict[str, Any]) -> tuple[LoopbackCluster, Api]:
    cluster = LoopbackCluster("n1", "n2")
    api = Api(cluster["n1"], SETTINGS)
    for instance in instances:
        done(api.post("/api/registry/register", {"instances": [instance]}).json())
    return cluster, api


@pytest.mark.parametrize(
    ("target", "summary", "left"),
    [
        ({"instance": {"service_id": "Orders", "instance_id": "A"}}, "1 of 4 instances of orders", ["b", "c", "d"]),
        (
            {"machine": {"ip": "10.0.0.1"}},
            "1 of 1 instances of billing, 2 of 4 instances of orders",
            ["c", "d"],
        ),
        ({"zone": {"service_id": "orders", "zone_id": "zone2"}}, "2 of 4 instances of orders", ["a", "b"]),
        (
            {"group": {"service_id": "orders", "zone_id": "zone2", "group_id": "blue"}},
            "1 of 4 instances of orders",
            ["a", "b", "c"],
        ),
        ({"machine": {"ip": "10.0.0.1", "region_id": "other"}}, "no registered instance", ["a", "b", "c", "d"]),
    ],
)
def test_each_target_goes_out_and_returns(target: dict[str, Any], summary: str, left: list[str]) -> None:
    cluster, api = cluster_of(
        order(name="a"),
        order(name="b"),
        order(name="c", zone_id="zone2", ip="10.0.0.2"),
        order(name="d", zone_id="zone2", ip="10.0.0.2", group_id="Blue"),
        order("billing"),
    )
    entries, target = len(cluster.log), {**target, "strict": summary != "no registered instance"}
    told = done(api.post("/api/pull-out", {**target, **ANN, "dry_run": True}).json())
    assert told["summary"] == summary
    assert (len(cluster.log), listed(api)) == (entries, ["a", "b", "c", "d"])
    assert done(api.post("/api/pull-out", {**target, **ANN}).json()) == told
    assert len(cluster.log) == entries + 1
    assert listed(Api(cluster["n2"])) == left
    in_traffic = [each["in_traffic"] for each in told["services"] if each["service_id"] == "orders"]
    assert in_traffic in ([], [len(left)])
    told = done(api.post("/api/bring-back", {**target, **ANN, "dry_run": True}).json())
    assert listed(api) == left
    assert [(each["by"], each["reason"]) for each in told.pop("existing")] == [(ANN["by"], ANN["reason"])]
    assert done(api.post("/api/bring-back", {**target, **ANN}).json()) == told
    assert listed(api) == ["a", "b", "c", "d"]


def test_an_instance_that_is_out_twice_stays_out_and_the_answer_says_so() -> None:
    _, api = cluster_of(order())
    machine, instance = {"machine": {"ip": "10.0.0.1"}}, {"instance": {"service_id": "orders", "instance_id": "a"}}
    for target in (machine, instance):
        done(api.post("/api/pull-out", {**target, **ANN}).json())
    for dry_run in (True, False):
        (service,) = done(api.post("/api/bring-back", {**instance, **ANN, "dry_run": dry_run}).json())["services"]
        assert service.items() >= {"service_id": "orders", "instances": 1, "registered": 1, "in_traffic": 0}.items()
    assert reasons(api, "service=orders&instance=a") == ["pulled-out"]


@pytest.mark.parametrize("limit", [{"until": NOW_MS + 60_000}, {"duration_ms": 60_000}])
def test_an_operation_ends_at_its_time(limit: dict[str, int]) -> None:
    cluster, api = cluster_of(order(lease_ttl_ms=600_000))
    body = {"instance": {"service_id": "orders", "instance_id": "a"}, **ANN, **limit}
    done(api.post("/api/pull-out", body).json())
    cluster.advance(59_999)
    assert listed(api) == []
    cluster.advance(1)
    assert listed(api) == ["a"]


MACHINE = {"machine": {"ip": "10.0.0.1"}}


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({**MACHINE, "by": "ann"}, "body: object missing required field `reason`"),
        ({**MACHINE, **ANN, "dryrun": True}, "body: object contains unknown field `dryrun`; the fields are instance, "),
        ({"machine": {"ip": 7}, **ANN}, "machine.ip: expected `str`, got `int`"),
        ({"machine": {"host": "a"}, **ANN}, "machine: object contains unknown field `host`; the fields are ip, "),
        (ANN, "body: must have exactly one of instance, machine, zone, group, not 0"),
        ({**MACHINE, "zone": {"service_id": "a", "zone_id": "b"}, **ANN}, "body: must have exactly one of "),
        ({**MACHINE, **ANN, "until": NOW_MS}, "until: must be a time within the next 366 days, in milliseconds, not "),
        ({**MACHINE, **ANN, "until": NOW_MS + 1, "duration_ms": 1}, "body: must have either until or duration_ms"),
        ([], "body: expected `object`, got `array`"),
    ],
)
def test_a_wrong_order_changes_nothing_and_names_the_field(body: Any, message: str) -> None:
    cluster, api = cluster_of()
    entries = len(cluster.log)
    answer = api.post("/api/pull-out", body)
    assert answer.status_code == 400
    assert answer.headers["x-artemis-outcome"] == "not-applied"
    assert answer.json()["message"].startswith(message)
    assert len(cluster.log) == entries


def test_a_retry_is_one_order_and_a_lost_answer_says_that_it_may_have_happened() -> None:
    cluster, api = cluster_of(order())
    cluster["n1"].loses_answers = 1
    body = {**MACHINE, **ANN}
    answer = api.post("/api/pull-out", body, x_artemis_request_id="r1")
    assert answer.headers["x-artemis-outcome"] == "unknown"
    assert "may have happened" in answer.json()["response_status"]["error_message"]
    done(api.post("/api/pull-out", body, x_artemis_request_id="r1").json())
    assert len(cluster["n1"].registry.traffic.log) == 1
    answer = api.post("/api/bring-back", body, x_artemis_request_id="r1")
    assert answer.json()["response_status"]["status"] == "fail"
    assert listed(api) == []


def test_only_watches_that_know_reloads_get_them() -> None:
    cluster, api = cluster_of(order(group_id="blue"))
    since = cluster["n1"].registry.revision
    group = {"service_id": "orders", "zone_id": "zone1", "group_id": "blue"}
    done(api.post("/api/pull-out", {"group": group, **ANN}).json())
    path = f"/api/watch?since={since}&wait=0"
    for headers, expected in (({}, ["delete"]), ({"x_artemis_reloads": "true"}, ["reload", "delete"])):
        changes = done(api.get(path, **headers).json())["changes"]
        assert [change["change_type"] for change in changes] == expected


def test_the_history_has_who_did_what_when_and_from_where() -> None:
    cluster, api = cluster_of(order(), order(name="b"), order("billing", ip="10.0.0.9"))
    cluster.advance(1_000)
    done(api.post("/api/pull-out", {**MACHINE, **ANN}).json())
    done(api.post("/api/registry/register", {"instances": [order(ip="10.0.0.2")]}).json())
    cluster.advance(4_200)
    events = done(api.get("/api/history?service=Orders").json())["events"]
    assert [(each["event"], each.get("instance_id"), each["at"] - NOW_MS) for each in events] == [
        ("expired", "b", 5_200),
        ("brought-back", "a", 1_000),
        ("pulled-out", "b", 1_000),
        ("pulled-out", "a", 1_000),
        ("registered", "b", 0),
        ("registered", "a", 0),
        ("pull-out", None, 0),
    ]
    assert events[-1] == {
        "at": NOW_MS,
        "event": "pull-out",
        "target": "machine",
        "ip": "10.0.0.1",
        "region_id": "lab",
        "by": "ann",
        "reason": "its disk fails",
        "address": "127.0.0.1",
    }
    assert events[1]["address"] == "127.0.0.1"
    only = done(api.get(f"/api/history?service=orders&instance=b&since={NOW_MS + 1_000}&limit=1").json())
    assert [(each["event"], each["instance_id"]) for each in only["events"]] == [("expired", "b")]
    assert len(done(api.get("/api/history").json())["events"]) == 9


def test_a_new_member_has_the_last_removals_and_says_since_when_it_has_all() -> None:
    cluster = LoopbackCluster(limits=StateLimits(changes_max=2))
    api = Api(cluster["n1"], SETTINGS)
    for name in "abc":
        api.post("/api/registry/register", {"instances": [order(name=name)]})
        api.post("/api/registry/unregister", {"instances": [order(name=name)]})
    found = done(api.get("/api/history").json())
    assert (found["complete_since"], len(found["events"])) == (0, 6)
    found = done(Api(cluster["n1"], SETTINGS).get("/api/history").json())
    assert (found["complete_since"], found["gaps"]) == (NOW_MS, [{"since": 0, "until": NOW_MS}])
    assert [(each["event"], each["instance_id"]) for each in found["events"]] == [
        ("unregistered", "c"),
        ("registered", "c"),
        ("unregistered", "b"),
        ("unregistered", "a"),
    ]


def test_new_weights_of_a_route_rule_count_after_their_release() -> None:
    cluster, api = cluster_of()
    place = {"serviceId": "Orders", "regionId": "lab", "zoneId": "zone1", "appId": "app", "status": "active"}
    rule = {"serviceId": "Orders", "name": "canary", "strategy": "weighted-round-robin", "status": "active"}
    groups = [{**place, "name": "blue", "weight": 30}, {**place, "name": "green", "weight": 10}]
    body = {"operation": "create", "operatorId": "ann", "token": "t", "routeRule": rule, "groups": groups}
    made = api.post("/api/management/group/create-route-rule.json", body).json()
    assert made["responseStatus"]["status"] == "success"

    def weights(rule: dict[str, Any]) -> list[tuple[Any, ...]]:
        return [(each["share"], each.get("weight"), each.get("new_weight")) for each in rule["groups"]]

    def shown(query: str = "") -> Any:
        return done(api.get(f"/api/traffic{query}").json())

    release = {"service_id": "orders", "rule": "Canary", **ANN}
    before, after = [(0.5, None, 30), (0.5, None, 10)], [(0.75, 30, None), (0.25, 10, None)]
    assert weights(done(api.post("/api/release", {**release, "dry_run": True}).json())["rule"]) == before
    assert weights(shown("?service=ORDERS")["rules"][0]) == before
    assert (shown("?service=other")["rules"], shown("?service=other")["rules_total"]) == ([], 0)
    for _ in range(2):
        assert weights(done(api.post("/api/release", release).json())["rule"]) == after
    assert weights(shown()["rules"][0]) == after
    log = api.post("/api/management/log/route-rule-group-logs.json", {}).json()["logs"]
    assert [(row["operation"], row["reason"]) for row in log[-2:]] == [("release", ANN["reason"])] * 2
    refused = api.post("/api/release", {**release, "rule": "other"}).json()["response_status"]
    assert refused["error_message"] == "rule: 'orders' has no route rule named 'other'. Known: 'canary'."
    cluster["n1"].cut_off = True
    assert api.post("/api/release", release).json()["response_status"]["error_code"] == "service-unavailable"


def test_what_is_out_is_listed_with_who_wanted_it_and_until_when() -> None:
    _, api = cluster_of(order())
    until = NOW_MS + 60_000
    done(api.post("/api/pull-out", {"machine": {"ip": "10.0.0.1"}, "until": until, **ANN}).json())
    zone = {"service_id": "orders", "zone_id": "zone1", "region_id": ""}
    done(api.post("/api/pull-out", {"zone": zone, **ANN}).json())
    other, machine = done(api.get("/api/traffic").json())["out"]
    assert machine["orders"] == [{**ANN, "at": NOW_MS, "until": until}]
    assert (machine["target"], machine["region_id"], machine["ip"]) == ("machine", "lab", "10.0.0.1")
    assert other == {"target": "zone", **zone, "region_id": "lab", "orders": [{**ANN, "at": NOW_MS}]}
    assert done(api.get("/api/traffic?service=billing").json())["out"] == [machine]
    for target in ({"machine": {"ip": "10.0.0.1"}}, {"zone": zone}):
        done(api.post("/api/bring-back", {**target, **ANN}).json())
    assert done(api.get("/api/traffic").json())["out"] == []


@pytest.mark.parametrize(
    ("command", "told"),
    [
        ("traffic", "These are 2 of 3 targets out of traffic, the newest. --all lists the others."),
        ("history --limit {most}", "These are the newest 2 events. There are older ones."),
        ("why --ip 10.0.0.1", "There are more. Name one INSTANCE of a SERVICE."),
        ("listeners", "These are 2 of 3 clients."),
    ],
)
def test_a_list_that_is_cut_says_so(
    command: str, told: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    _, api = cluster_of(*(order(name=name) for name in "abc"))
    for name in "abc":
        pull_out(api, "orders", name, "lab")
        api.app.state.deps.layer.feed.subscribe(0, None, None)

    def read(path: str, **query: object) -> object:
        given = {name: value for name, value in query.items() if value is not None}
        return done(api.get(f"/api/{path}?{urlencode(given)}").json())

    for module in (history, listeners, traffic):
        monkeypatch.setattr(module, "read", read)
    for most, hint in ((2, f"{told}\n"), (100, "")):
        for module, bound in ((traffic_routes, "ROWS_MAX"), (watchers, "ROWS_MAX"), (reports, "FINDINGS_MAX")):
            monkeypatch.setattr(module, bound, most)
        assert tools.main(command.format(most=most).split()) == 0
        assert capsys.readouterr().err.partition("For older events")[0] == hint


def reasons(api: Api, query: str) -> list[str]:
    return [each["code"] for each in done(api.get(f"/api/why?{query}").json())["reasons"]]


@pytest.mark.parametrize(
    ("query", "code", "text"),
    [
        ("service=orders&instance=a", "listed", "It is listed at 10.0.0.1:8080, and last renewed its lease at 2023-"),
        ("service=orders&instance=zz9", "never-seen", "No instance 'zz9' of 'orders' has registered."),
        ("service=order&instance=a", "other-spelling", "No service named 'order'. Did you mean 'orders'?"),
        ("service=orders&instance=canary_1", "other-spelling", "No instance of orders named 'canary_1'. Did you"),
        (
            "service=orders&instance=gone",
            "expired",
            "Its lease expired at 2023-11-14 22:13:25 UTC, because it was last",
        ),
        (
            "service=orders&instance=left",
            "unregistered",
            "It was unregistered at 2023-11-14 22:13:20 UTC by 127.0.0.1.",
        ),
        ("service=orders&instance=moved", "replaced", "It is listed, but not by the process at 10.0.0.5:8080: another"),
        ("service=orders&instance=out", "pulled-out", "Its machine 10.0.0.6 was pulled out by ann at 2023-11-14 22:13"),
        ("service=orders&instance=down", "not-up", "Its status is 'down'"),
        ("service=orders&instance=a&region=dc2", "other-region", "It is in region 'lab', not 'dc2'."),
        ("service=orders&instance=a&zone=zone2", "other-zone", "It is in zone 'zone1', not 'zone2'."),
        ("ip=10.0.0.1", "listed", "It is listed at 10.0.0.1:8080"),
        ("ip=10.0.0.5", "replaced", "It was at 10.0.0.5. Since then it has registered at 10.0.0.55:8080."),
        ("ip=10.0.0.8", "expired", "Its lease expired at "),
        ("ip=10.0.0.99", "never-seen", "No instance has registered with the address 10.0.0.99."),
    ],
)
def test_why_names_the_reason(query: str, code: str, text: str) -> None:
    cluster, api = cluster_of(
        order(lease_ttl_ms=60_000),
        order(name="canary-1", ip="10.0.0.4", lease_ttl_ms=60_000),
        order(name="gone", ip="10.0.0.8"),
        order(name="left", ip="10.0.0.9"),
        order(name="moved", ip="10.0.0.5", lease_ttl_ms=60_000),
        order(name="moved", ip="10.0.0.55", lease_ttl_ms=60_000),
        order(name="out", ip="10.0.0.6", lease_ttl_ms=60_000),
        order(name="down", ip="10.0.0.7", status="down", lease_ttl_ms=60_000),
    )
    api.post("/api/registry/unregister", {"instances": [order(name="left")]})
    done(api.post("/api/pull-out", {"machine": {"ip": "10.0.0.6"}, **ANN, "strict": False}).json())
    cluster.advance(5_200)
    found = done(api.get(f"/api/why?{query}").json())["reasons"]
    assert found[0]["code"] == code
    assert found[0]["text"].startswith(text)


def test_why_says_what_waits_for_an_instance_that_is_not_registered() -> None:
    _, api = cluster_of()
    pull_out(api, "orders", "a", "lab")
    done(api.post("/api/pull-out", {"machine": {"ip": "10.0.0.6"}, **ANN, "strict": False}).json())
    for query, what in (("service=Orders&instance=A", "The instance"), ("ip=10.0.0.6", "The machine 10.0.0.6")):
        unknown, out = done(api.get(f"/api/why?{query}").json())["reasons"]
        assert (unknown["code"], out["code"]) == ("never-seen", "pulled-out")
        assert out["text"].startswith(f"{what} was pulled out by ann at ")


def test_why_tells_instances_that_protection_holds() -> None:
    instances = [order(name=f"i{number}") for number in range(60)]
    cluster, api = cluster_of()
    api.post("/api/registry/register", {"instances": instances})
    cluster.advance(1)
    api.post("/api/registry/heartbeat", {"instances": instances})
    cluster.advance(5_200)
    (found,) = done(api.get("/api/why?service=orders&instance=i7").json())["reasons"]
    assert found["code"] == "held"
    assert found["text"].startswith("It is listed, but silent since 2023-11-14 ")


@pytest.mark.parametrize(
    "query", ["", "ip=1.2.3.4&instance=a", "ip=1.2.3.4&service=a&instance=b", "ip=1.2.3.4&service=a"]
)
def test_why_needs_an_instance_or_a_machine(query: str) -> None:
    answer = Api(LoopbackCluster()["n1"]).get(f"/api/why?{query}")
    assert answer.status_code == 400
    assert answer.json()["message"] == "query: must have either service, instance or both, or else ip"


def test_the_list_of_services_counts_what_clients_find() -> None:
    _, api = cluster_of(
        order(lease_ttl_ms=60_000),
        order(name="b", zone_id="zone2", ip="10.0.0.2", lease_ttl_ms=60_000),
        order(name="c", status="down", ip="10.0.0.3", lease_ttl_ms=60_000),
        order("Billing", lease_ttl_ms=60_000),
    )
    done(api.post("/api/pull-out", {"machine": {"ip": "10.0.0.2"}, **ANN}).json())
    orders = {"service_id": "orders", "registered": 3, "in_traffic": 2, "up": 1, "zones": ["zone1", "zone2"]}
    billing = {"service_id": "Billing", "registered": 1, "in_traffic": 1, "up": 1, "zones": ["zone1"]}
    assert done(api.get("/api/services").json()) == {"services": [billing, orders]}
    assert done(api.get("/api/services?text=RDE").json()) == {"services": [orders]}
    assert done(api.get("/api/services?trouble=true").json()) == {"services": [orders]}


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("service=ORDERS", ["orders/a", "orders/b"]),
        ("service=orders&instance=B", ["orders/b"]),
        ("service=nobody", []),
        ("text=10.0.0.1", ["billing/a", "orders/a", "orders/b"]),
        ("text=10.0.0.1:", ["billing/a", "orders/a"]),
        ("text=HOST-7", ["orders/b"]),
        ("", ["billing/a", "orders/a", "orders/b"]),
    ],
)
def test_instances_are_found_by_service_id_address_and_machine(query: str, found: list[str]) -> None:
    _, api = cluster_of(order(name="b", ip="10.0.0.11", machine_name="host-7"), order(), order("billing"))
    for limit in (1, 2, 100):
        rows: list[str] = []
        after: str | None = "[]"
        while after is not None:
            page = done(api.get(f"/api/instances?limit={limit}&after={after}&{query}").json())
            rows += [f"{row['service_id']}/{row['instance_id']}" for row in page["instances"]]
            assert len(page["instances"]) <= limit
            after = page.get("next")
        assert rows == found


def test_an_instance_is_listed_with_its_lease_and_what_hides_it() -> None:
    cluster, api = cluster_of(order(metadata={"weightOf": "7"}))
    cluster.advance(1_000)
    done(api.post("/api/pull-out", {**MACHINE, **ANN}).json())
    (row,) = done(api.get("/api/instances").json())["instances"]
    assert row["metadata"] == {"weightOf": "7"}
    assert (row["in_traffic"], row["held"], row["lease_ttl_ms"], row["lease_left_ms"]) == (False, False, 5_000, 4_000)
    assert row["renewed_at"] == row["registered_at"] == NOW_MS


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("services?limit=0", "limit: must be 1 to 1000, not '0'"),
        ("services?after=x", "after: must be the next value of a previous response"),
        ("services?service=a", "'service': is unknown; the parameters are text, "),
        ("services?trouble=yes", "trouble: must be true or false, not 'yes'"),
        ("instances?instance=a", "service: is required with instance"),
    ],
)
def test_a_wrong_question_for_a_list_names_the_parameter(path: str, message: str) -> None:
    answer = Api(LoopbackCluster()["n1"]).get(f"/api/{path}")
    assert answer.status_code == 400
    assert answer.json()["message"].startswith(message)


@pytest.mark.parametrize("place", [{"region_id": ""}, {}])
def test_an_instance_without_a_region_is_pulled_out_with_that_of_the_region_of_the_node(place) -> None:
    _, api = cluster_of(order(), order(region_id=""))
    instance = {"service_id": "orders", "instance_id": "a", **place}
    (service,) = done(api.post("/api/pull-out", {"instance": instance, **ANN}).json())["services"]
    assert (service["registered"], service["in_traffic"]) == (2, 0)


def test_a_large_order_succeeds_only_when_look_ups_show_all_of_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 2)
    cluster, api = cluster_of(*(order(name=name) for name in "abcd"))
    machine = {"machine": {"ip": "10.0.0.1"}, **ANN}
    done(api.post("/api/pull-out", machine).json())
    assert listed(api) == []
    cluster.sweeps = False
    late = api.post("/api/bring-back?timeout-ms=20", machine)
    assert (late.headers["x-artemis-outcome"], listed(api)) == ("unknown", ["a"])
    assert "the change is stored" in late.text


def test_long_reasons_shorten_the_list_of_what_is_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(traffic_routes, "ROWS_BYTES_MAX", 1_500)
    _, api = cluster_of()
    for ip in "123":
        done(api.post("/api/pull-out", {"machine": {"ip": ip}, **ANN, "reason": "x" * 1_000, "strict": False}).json())
    found = api.get("/api/traffic").json()
    assert ([each["ip"] for each in found["out"]], found["truncated"]) == (["3", "2"], True)

"""The console's lists: columns, filters, sorting, machines, route rules and history."""

import pytest

from tests.support.console import HOSTILE, Console
from tests.support.http import snake_instance


@pytest.fixture
def shop():
    """``orders`` has a healthy, a pulled-out, a down and a failing instance. ``billing`` shares a machine with it."""
    console = Console()

    def add(service, name, host, version, tags, group="stable", **fields):
        place = {"ip": f"10.0.0.{host}", "url": f"http://10.0.0.{host}:80/", "machine_name": f"host-{host}"}
        metadata = {"version": version, "tags": tags}
        console.register(service, name, **place, zone_id=f"z{host % 2}", group_id=group, metadata=metadata, **fields)

    add("orders", "a", 10, "2.10.0", "http,beta", "canary")
    add("orders", "b", 9, "2.9.1", "http")
    add("orders", "c", 100, "2.9.1", "grpc", status="down")
    add("orders", "d", 2, "1.0", "grpc", checks=[{"type": "ttl", "ttl_ms": 60_000}])
    add("billing", "e", 10, "7", "grpc")
    console.api.post(
        "/api/checks/report", {"region_id": "lab", "service_id": "orders", "instance_id": "d", "verdict": "failing"}
    )
    console.operate("pull-out", instance={"service_id": "orders", "instance_id": "b"})
    return console


@pytest.mark.parametrize("page", ["service?id=orders", "find?text=10.0.0"])
def test_columns_tell_a_canary_from_the_others(shop, page):
    rows = shop.get(page).rows("Instance", "Group", "Version", "Tags")
    assert {("a", "canary", "2.10.0", "http beta"), ("b", "stable", "2.9.1", "http")} <= set(rows)


@pytest.mark.slow
def test_each_state_has_its_own_mark(shop):
    assert shop.get("service", id="orders").states() == ["healthy", "out", "down", "failing"]
    assert shop.get("services").column("Problems and pull-outs") == ["", "1 down 1 failing 1 pulled out"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "instances", "services"),
    [
        ("group=canary", "a", ["orders"]),
        ("tag=grpc", "ecd", ["billing", "orders"]),
        ("tag=http&tag=beta", "a", ["orders"]),
        ("metadata=version%3D2.9.1", "bc", ["orders"]),
        ("metadata=version%3D7&tag=&group=&health=", "e", ["billing"]),
        ("health=healthy", "ea", ["billing", "orders"]),
        ("health=unhealthy", "cd", ["orders"]),
        ("health=pulled-out", "b", ["orders"]),
        ("health=failing", "d", ["orders"]),
        ("health=down", "c", ["orders"]),
        ("zone=z1&tag=grpc", "", []),
    ],
)
def test_lists_are_filtered(shop, query, instances, services):
    page = shop.get(f"find?{query}")
    assert page.column("Instance") == list(instances)
    as_json = shop.api.get(f"/ui/{page.link('api/')}").json()["instances"]
    assert [row["instance_id"] for row in as_json] == list(instances)
    assert shop.get(f"services?{query}").column("Service") == services
    assert shop.get(f"service?id=orders&{query}").rows("Instance") == [(name,) for name in instances if name != "e"]


def test_a_click_on_a_tag_adds_a_filter_and_keeps_the_others(shop):
    page = shop.get("service?id=orders&tag=http&sort=-version")
    assert page.link("tag=beta") == "service?id=orders&tag=http&sort=-version&tag=beta"
    assert "--tag=http" in page.text


def test_a_wrong_filter_is_named_and_stays_text(shop):
    assert "health: must be one of" in shop.get("find", status=400, health="fine").text
    assert "sort: must be one of" in shop.get("find", status=400, sort="colour").text
    page = shop.get("find", **dict.fromkeys(("text", "tag", "group", "zone", "metadata", "machine"), HOSTILE))
    assert [attributes.get("value") for _, attributes in page.found].count(HOSTILE) == 6


@pytest.mark.parametrize(
    ("sort", "order"),
    [
        ("version", "dbcae"),
        ("-version", "eacbd"),
        ("address", "dbeac"),
        ("machine", "dbeac"),
        ("group", "aebcd"),
        ("health", "cdbea"),
        ("-instance", "edcba"),
    ],
)
def test_instances_are_sorted_with_numbers_by_value(shop, sort, order):
    assert shop.get("find", sort=sort).column("Instance") == list(order)


def test_a_heading_sorts_and_then_reverses(shop):
    ascending = shop.get(shop.get("services").link("sort=health"))
    assert ascending.column("Service") == ["orders", "billing"]
    assert [each["aria-sort"] for _, each in ascending.found if "aria-sort" in each] == ["ascending"]
    assert shop.get(ascending.link("sort=-health")).column("Service") == ["billing", "orders"]


@pytest.mark.slow
def test_sorting_spans_all_pages():
    console = Console()
    instances = [snake_instance(f"s{n % 3}", f"i{n}", metadata={"version": f"1.{n}"}) for n in range(103)]
    console.api.post("/api/registry/register", {"instances": [*instances, snake_instance("s0", "no-version")]})
    first = console.get("find", sort="-version")
    versions = first.column("Version") + console.get(first.link("after=")).column("Version")
    assert versions == [*(f"1.{n}" for n in reversed(range(103))), ""]


@pytest.mark.slow
def test_machines_are_listed_and_pulled_out(shop):
    page = shop.get("machines")
    assert page.rows("Address", "Name", "Up", "Services") == [
        ("10.0.0.2", "host-2", "0 of 1", "orders"),
        ("10.0.0.9", "host-9", "0 of 1", "orders"),
        ("10.0.0.10", "host-10", "2 of 2", "orders, billing"),
        ("10.0.0.100", "host-100", "0 of 1", "orders"),
    ]
    assert shop.get("machines", sort="-up").column("Address")[0] == "10.0.0.10"
    assert shop.get("find?machine=10.0.0.10").column("Instance") == ["e", "a"]
    assert "Pull out machine 10.0.0.9 ?" in shop.get(page.link("pull-out?ip=10.0.0.9")).text
    shop.operate("pull-out", machine={"ip": "10.0.0.9"})
    out = shop.get("machines", text="host-9")
    assert (out.column("Address"), out.link("ip=")) == (["10.0.0.9"], "bring-back?ip=10.0.0.9&region=lab")


@pytest.mark.slow
def test_a_service_page_shows_its_route_rule_with_the_real_shares(shop):
    shop.register(name="f", group_id="stable", zone_id="z0")
    groups = [{"group_id": name, "zone_id": "z0", "weight": weight} for name, weight in (("stable", 9), ("canary", 1))]
    shop.operate("rules/set", service_id="orders", rule="next", groups=groups)
    columns = "Group", "Available", "Share of requests"
    assert set(shop.get("service", id="orders").rows(*columns)) == {("stable", "1", "90%"), ("canary", "1", "10%")}
    assert shop.get("service", id="billing").rows(*columns) == []
    shop.operate("pull-out", instance={"service_id": "orders", "instance_id": "a"})
    page = shop.get("service", id="orders")
    assert set(page.rows(*columns)) == {("stable", "1", "100%"), ("canary", "0", "0%")}
    assert "10% configured, but no instance is available" in page.text


@pytest.mark.parametrize("page", ["", "history", "service?id=orders"])
def test_one_action_is_one_row_of_the_history(page):
    console = Console()
    for name in "abc":
        console.register(name=name, group_id=name)
    console.operate("pull-out", machine={"ip": "10.0.0.1"})
    console.operate("bring-back", machine={"ip": "10.0.0.1"})
    console.operate("rules/set", service_id="orders", rule="r", groups=[{"group_id": n, "weight": 1} for n in "abc"])
    rows = console.get(page).rows("Event", "Subject")
    assert sorted(row for row in rows if row[0] not in ("registered", "leader found")) == [
        ("brought back", "machine 10.0.0.1 3 instances"),
        ("pulled out", "machine 10.0.0.1 3 instances"),
        ("weights changed", "rule r"),
    ]

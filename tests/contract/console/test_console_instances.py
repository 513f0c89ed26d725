"""The console's page of an instance, its list of checks, and how it shows warnings and routing."""

import pytest

from artemis.api.service.findings import HealthFinding
from tests.support.console import HOSTILE, Console
from tests.support.http import ADMIN, snake_instance

TTL = {"type": "ttl", "name": "ready", "ttl_ms": 60_000}


def checked(console, name, verdict, note="", service="orders", region="lab"):
    console.register(service, name, checks=[TTL], region_id=region)
    key = {"region_id": region, "service_id": service, "instance_id": name}
    console.api.post("/api/checks/report", {**key, "verdict": verdict, "note": note})


def marks(page):
    return [
        each["class"].removeprefix("state ") for _, each in page.found if each.get("class", "").startswith("state ")
    ]


def test_an_instance_shows_its_state_and_why_its_checks_metadata_and_history():
    console = Console()
    console.register(checks=[TTL], metadata={"owner": "team-7", "pager": None})
    key = {"region_id": "lab", "service_id": "orders", "instance_id": "a"}
    console.api.post("/api/checks/report", {**key, "verdict": "failing", "note": "disk full"})
    page = console.get(console.get("service", id="orders").link("instance?"))
    for text in ("failing Clients do not get it.", "Its check ttl ready has been failing", "owner team-7 pager null"):
        assert text in page.text
    assert page.rows("Check", "Verdict", "Last result", "Runs") == [
        ("ttl ready", "failing", "reported by the instance: disk full", "TTL 1m")
    ]
    assert "registered" in page.column("Event")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a/../b?c=d&e#f", "größe 😀", HOSTILE])
def test_the_actions_of_an_instance_return_to_its_page(name):
    console = Console()
    console.register(name, name)
    console.register(name, "other", ip="10.0.0.2")
    page = console.get(console.get("find", machine="10.0.0.1").link("instance?"))
    assert f"{name} up Clients get it." in page.text
    page = console.confirm("pull-out", console.get(page.link("pull-out?")))
    assert f"{name} pulled out Clients do not get it. The instance was pulled out by ann" in page.text
    page = console.confirm("bring-back", console.get(page.link("bring-back?")))
    page = console.confirm("unregister", console.get(page.link("unregister?")))
    assert "It is not registered. It was unregistered at" in page.text
    assert set(page.column("Event")) == {"registered", "pulled out", "brought back", "unregistered"}


@pytest.mark.slow
def test_the_same_id_in_two_regions_has_two_pages():
    console = Console(any_zone=True)
    checked(console, "a", "passing")
    checked(console, "a", "failing", "far away", region="west")
    choice = console.get("instance", service="orders", instance="a")
    assert "registered in several regions" in choice.text
    here, there = (console.get(choice.link(f"instance=a&region={region}")) for region in ("lab", "west"))
    assert (marks(here), marks(there)) == (["healthy"] * 2, ["failing"] * 2)
    assert ("far away" in here.text, "far away" in there.text) == (False, True)
    console.confirm("unregister", console.get(there.link("unregister?")))
    assert marks(console.get("instance", service="orders", instance="a")) == ["healthy"] * 2


@pytest.mark.slow
def test_an_instance_without_a_region_keeps_its_reasons_and_history():
    console = Console()
    console.register(region_id="", checks=[TTL])
    console.operate("pull-out", instance={"service_id": "orders", "instance_id": "a"})
    for link in {link for link in console.get("history").links() if link.startswith("instance?")}:
        page = console.get(link)
        assert "was pulled out by ann" in page.text
        assert (page.column("Check"), "pulled out" in page.column("Event")) == (["ttl ready"], True)


def test_a_misspelled_instance_gets_the_nearest_match():
    console = Console()
    console.register(name="orders-1")
    assert "Did you mean 'orders-1'?" in console.get("instance", service="orders", instance="order-1").text
    console.get("instance", status=404, service="orders")


@pytest.mark.parametrize("status", ["warning", "pulled-out", "held"])
def test_a_registered_status_cannot_pose_as_a_state(status):
    console = Console()
    console.register(status=status)
    page = console.get("service", id="orders")
    assert page.states() == ["down"]
    assert not [link for link in page.links() if link.startswith("bring-back")]


@pytest.mark.slow
def test_a_warning_is_shown_as_a_warning_on_every_page():
    console = Console()
    checked(console, "a", "warning", "disk at 91%")
    console.register("billing", ip="10.0.0.2")
    lists = ("services", "machines", "find", "service?id=orders")
    for path in ("", "checks", "instance?service=orders&instance=a", *lists):
        assert "warns" in marks(console.get(path)), path
    for path in lists:
        page = console.get(f"{path}{'&' if '?' in path else '?'}trouble=true")
        assert set(marks(page)) == {"warns"}, path
        assert "billing" not in page.text
    assert "1 service has warnings." in console.get().text
    assert console.get("find", sort="health").rows("Service", "State") == [
        ("orders", "warning Why?"),
        ("billing", "up"),
    ]
    assert console.get("services", sort="health").column("Service") == ["orders", "billing"]
    assert [each["class"] for tag, each in console.get("why", service="orders").found if tag == "li"].count("warns")
    # Programs see the instance as before.
    assert console.api.get("/api/services?trouble=true").json()["services"] == []
    assert console.api.get("/api/instances?service=orders").json()["instances"][0]["state"] == "up"


def test_the_overview_shows_the_warnings_of_the_node(monkeypatch):
    console = Console()
    found = [HealthFinding("capacity", "warning", "too many clients")]
    monkeypatch.setattr("artemis.api.protocols.common.deployment.Deployment.collect_job_findings", lambda _: found)
    assert ' class="warning">too many clients</p>' in console.source("")


def test_checks_are_listed_worst_first_with_counts_and_search():
    console = Console()
    checked(console, "a", "passing")
    checked(console, "b", "warning", "Disk at 91%")
    console.register(name="c", checks=[TTL])
    checked(console, "d", "failing", "disk full", service="search")
    page = console.get("checks")
    assert page.column("Verdict") == ["failing", "starting", "warning", "passing"]
    assert "All 4 Failing 1 Held 0 Starting 1 Warning 1 Passing 1" in page.text
    found = console.get("checks", text="DISK")
    assert found.column("Instance") == ["d", "b"]
    warning = console.get(found.link("verdict=warning"))
    assert warning.column("Instance") == ["b"]
    assert "All 2 Failing 1 Held 0 Starting 0 Warning 1 Passing 0" in warning.text
    assert console.get("checks", text="sear").column("Instance") == ["d"]
    assert [row["instance_id"] for row in console.api.get("/api/checks").json()["checks"]] == list("abcd")
    for query in ("sort=age", "after=x"):
        assert console.api.get(f"/api/checks?{query}").status_code == 400


@pytest.mark.slow
def test_a_failure_is_on_the_first_page_of_many_checks():
    console = Console()
    passing = [{**TTL, "initial": "passing"}]
    many = [snake_instance("a", f"i{number:03}", checks=passing) for number in range(120)]
    console.api.post("/api/registry/register", {"instances": many})
    checked(console, "last", "failing", service="z")
    first = console.get("checks")
    assert "All 121 Failing 1" in first.text
    assert len(first.column("Instance")) == 100
    names = first.column("Instance") + console.get(first.link("after=")).column("Instance")
    assert names == ["last", *(f"i{number:03}" for number in range(120))]


def test_the_header_names_the_region_and_groups_the_pages():
    console = Console()
    page = console.get("services")
    assert "region lab , node n1" in page.text
    groups = [each["aria-label"] for _, each in page.found if each.get("role") == "group"]
    assert groups == ["Health", "Catalog", "Routing", "Coordination", "Cluster"]


@pytest.mark.slow
def test_the_list_of_services_marks_canaries_and_primaries():
    console = Console()
    console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    for group in ("stable", "next"):
        console.register(name=group, group_id=group)
    console.register("db", "DB-1")
    console.register("plain")
    canary = {"service_id": "orders", "rule": "canary"}
    console.operate("rules/set", **canary, canary={"group_id": "next", "percent": 10})
    page = console.confirm("enable-primary", console.get(console.get("service", id="db").link("enable-primary")))
    assert "The primary is DB-1 ; the cluster chooses it." in page.text
    for query in ("", "?sort=service"):
        assert console.get(f"services{query}").column("Routing") == ["primary DB-1", "canary", ""]
    console.operate("pull-out", instance={"service_id": "db", "instance_id": "db-1"})
    console.operate("rules/set", **canary, canary={"group_id": "next", "percent": 100})
    assert console.get("services").column("Routing") == ["no primary", "", ""]
    console.confirm("disable-primary", console.get(page.link("disable-primary")))
    assert console.get("services").column("Routing") == ["", "", ""]

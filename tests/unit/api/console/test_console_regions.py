"""Other regions in the console and in the reports behind it, on two linked clusters in virtual time."""

import asyncio

import httpx
import pytest

from tests.support.console import HOSTILE, Elements
from tests.support.http import snake_instance
from tests.support.linked_regions import World


@pytest.fixture
def us(monkeypatch):
    """``us`` imports ``eu``. Its own instance of ``orders`` is down, so the service has failed over."""

    async def without_thread(function, *arguments):  # virtual time cannot wait for a thread
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", without_thread)
    with World() as world:
        eu, us = world.region("eu"), world.region("us", allowed_hosts=("node.test",))
        eu.register(*(snake_instance(service, "db-1", region_id="eu") for service in ("orders", "stock", HOSTILE)))
        us.register(snake_instance("orders", "db-1", region_id="us", status="down"))
        world.link(eu, us)
        world.invitation(us, eu, "billing")
        us.failover("orders", "eu", by="ann", reason=HOSTILE)
        world.until(lambda: "db-1@eu" in us.ids("orders"))
        yield us


def page(region, path):
    response = region.get(f"/ui/{path}")
    assert response.status_code == 200, response.text
    return Elements(response.text)


def reasons(region, query):
    return [reason["code"] for reason in region.get(f"/api/why?{query}").json()["reasons"]]


def test_links_and_failovers_are_shown(us):
    regions = page(us, "regions")
    assert regions.rows("Region", "State", "Instances", "Last error on n1") == [
        ("eu", "current", "3 max. 100,000", "none")
    ]
    assert regions.rows("To region", "Services") == [("eu", "billing*")]
    ((service, in_use, policy, reason),) = regions.rows("Service", "Regions in use", "Policy", "Reason")
    assert (service, in_use.split()[0], policy, reason) == (
        "orders",
        "eu",
        "fail over to region eu when no instance is up",
        HOSTILE,
    )
    assert "1 service in failover : orders to region eu." in page(us, "").text

    orders = page(us, "service?id=orders")
    assert "In failover: clients also get the instances of region eu" in orders.text
    assert orders.rows("Instance", "State") == [("db-1@eu", "up"), ("db-1", "down Why?")]
    assert "failover began" in orders.column("Event")
    assert page(us, orders.link("pull-out?service=orders%40eu")).rows("Instances affected") == [("1 of 1",)]
    assert reasons(us, "service=orders") == ["failover", "service", "not-up"]


@pytest.mark.slow
def test_imported_services_are_listed_apart_and_are_read_only(us):
    assert page(us, "services").column("Service") == ["orders"]
    imported = page(us, page(us, "regions").link("from=eu"))
    assert imported.column("Service") == [f"{HOSTILE}@eu", "orders@eu", "stock@eu"]
    stock = page(us, imported.link("id=stock"))
    assert "The only instance is up." in stock.text
    assert stock.rows("Instance", "Renewed (UTC)") == [("db-1@eu", "imported from eu")]
    assert stock.rows("Event", "Subject") == [("registered", "db-1@eu")]
    assert not [link for link in stock.links() if link.startswith("unregister")]
    assert reasons(us, "service=stock@eu&instance=db-1@eu") == ["listed"]
    assert reasons(us, "service=stok@eu") == ["other-spelling"]
    assert "'ap' is not an imported region" in Elements(us.get("/ui/services?from=ap").text).text


def test_the_list_marks_a_failover_and_an_imported_instance_has_a_page(us):
    assert page(us, "services").column("Routing") == ["failover to eu"]
    for service in ("orders", "stock@eu"):
        instance = page(us, page(us, f"service?id={service}").link("instance=db-1%40eu"))
        assert "up Clients get it." in instance.text
        assert "is imported from eu" in instance.text
        assert not [link for link in instance.links() if link.startswith(("unregister", "canary", "probe"))]
        assert page(us, instance.link("pull-out?")).rows("Instances affected") == [("1 of 1",)]
    assert not [link for link in page(us, "service?id=stock@eu").links() if link.startswith(("canary", "enable"))]


@pytest.mark.slow
def test_a_stale_link_is_named_wherever_it_matters(us):
    async def refuse(_request):
        return httpx.Response(401)

    us.register(snake_instance("local", "a", region_id="us"))
    us.world.intercept = refuse
    us.world.until(lambda: us.link("eu")["state"] == "stale", seconds=60, step_s=5)
    for path in ("", "services?from=eu", "service?id=orders", "service?id=stock@eu"):
        assert "The link to region eu is stale." in page(us, path).text, path
    assert "stale" not in page(us, "service?id=local").text
    ((state, error),) = page(us, "regions").rows("State", "Last error on n1")
    assert state == "stale"
    assert us.link("eu")["errors"][0]["message"] in error
    assert page(us, "service?id=stock@eu").column("State") == ["stale Why?"]
    assert reasons(us, "service=stock@eu&instance=db-1@eu") == ["link", "held"]
    assert page(us, "").column("Problems and pull-outs") == ["1 down 1 held"]


def test_an_unfinished_rotation_is_shown(us):
    us.post("/api/regions/export", {"name": "eu", "rotate": True})
    assert page(us, "regions").rows("To region", "Services") == [("eu (new secret not used yet)", "billing*")]

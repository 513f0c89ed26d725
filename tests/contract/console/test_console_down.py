"""A service that nothing serves is counted by the overview's headline, and says so on its page."""

import pytest

from artemis.api.config.settings import AccessSettings
from artemis.api.console import outages
from artemis.api.service.outages import listing
from tests.support.console import Console, Elements
from tests.support.http import ADMIN, snake_instance

HOUR_MS = 3_600_000


def unregister(console, service, **headers):
    key = {"region_id": "lab", "service_id": service, "instance_id": "a"}
    assert console.api.post("/api/registry/unregister", {"instance_keys": [key]}, **headers).is_success


def crash(console, service):
    unregister(console, service, x_artemis_crash="3")


def drain(console, service, name="a"):
    console.operate("pull-out", instance={"service_id": service, "instance_id": name})


def crash_beside_a_drained_instance(console, service):
    console.register(service, "b", lease_ttl_ms=HOUR_MS)
    drain(console, service, "b")
    crash(console, service)


def expire(console, service):
    console.register(service, lease_ttl_ms=5_000)
    console.cluster.advance(6_000)


def fail(console, service):
    console.register(service, status="down", lease_ttl_ms=HOUR_MS)


def fail_and_expire(console, service):
    console.register(service, status="down", lease_ttl_ms=5_000)
    console.cluster.advance(6_000)


CAUSES = {
    crash: "a , crashed with exit status 3",
    crash_beside_a_drained_instance: "a , crashed with exit status 3",
    expire: "a , expired",
    fail: "status up → down",
    fail_and_expire: "UTC, its last instance, a , expired",
    drain: "a , was pulled out by ann (testing)",
}


def text_between(console, page, start, end):
    """A part of a page. Each call has its own address, because equal requests may share a rendering."""
    console.requests = getattr(console, "requests", 0) + 1
    source = console.source(f"{page}&uncached={console.requests}")
    return Elements(source.partition(start)[2].partition(">")[2].partition(end)[0]).text.strip()


def headline(console):
    return text_between(console, "?", "<h1", "</h1>")


def notice(console, service):
    return text_between(console, f"service?id={service}", '<p id="down"', "</p>")


def test_every_cause_is_counted_before_lesser_problems_and_explained(monkeypatch):
    monkeypatch.setattr(listing, "ONGOING_PER_PAGE", 2)
    monkeypatch.setattr(outages, "OVERVIEW_OUTAGES", 2)
    console = Console()
    console.register("degraded", lease_ttl_ms=HOUR_MS)
    console.register("degraded", "b", status="down", lease_ttl_ms=HOUR_MS)
    console.register("job")
    unregister(console, "job")
    assert headline(console) == "All members are healthy. 1 service has problems."
    assert notice(console, "degraded") == notice(console, "unknown") == ""
    assert "a , was unregistered" in notice(console, "job")

    for cause, why in CAUSES.items():
        console.register(cause.__name__, lease_ttl_ms=HOUR_MS)
        cause(console, cause.__name__)
        text = notice(console, cause.__name__)
        assert text.startswith("This service is down since 22:13:"), text
        assert why in text
    assert headline(console) == "All members are healthy. 6 services have ongoing outages. 1 more has problems."
    console.node.disconnected.add("n2")
    assert headline(console) == "n2 is unreachable. 6 services have ongoing outages. 1 more has problems."
    console.node.disconnected.clear()

    console.confirm("dismiss", console.get(console.get("service", id="crash").link("dismiss?")))
    assert "The outage was dismissed" in notice(console, "crash")
    console.register("expire")
    assert notice(console, "expire") == ""
    assert headline(console) == "All members are healthy. 4 services have ongoing outages. 1 more has problems."


def test_whatever_pages_is_counted_although_it_is_orderly_or_dismissed():
    console = Console()
    for name in "restarted", "dismissed":
        console.register(name)
    unregister(console, "restarted")
    console.register("restarted", status="starting")
    console.register("dismissed", status="down")
    console.api.post("/api/lost-services/dismiss", {"service_ids": ["dismissed"]}).raise_for_status()
    assert console.api.get("/api/outages?undismissed=true").json()["outages"] == []
    assert headline(console) == "All members are healthy. 2 services have ongoing outages."


@pytest.mark.slow
def test_losses_and_interruptions_need_no_history():
    console = Console()
    console.api.app.state.deps.layer.recorder._store = None
    for cause, why in ((crash, "crashed"), (crash_beside_a_drained_instance, "crashed"), (expire, "expired")):
        console.register(cause.__name__, lease_ttl_ms=HOUR_MS)
        cause(console, cause.__name__)
        assert f"UTC: its last instance, a , {why}." in notice(console, cause.__name__)
    assert headline(console) == "All members are healthy. 3 services have ongoing outages."


@pytest.mark.slow
def test_the_count_has_only_the_services_that_the_token_may_read():
    console = Console(access=AccessSettings(mode="enforce"))
    instances = [snake_instance(name, "a", region_id="lab", lease_ttl_ms=5_000) for name in ("orders", "secret")]
    console.api.post("/api/registry/register", {"instances": instances}, **ADMIN)
    console.cluster.advance(6_000)
    console.log_in_to_read("orders")
    assert headline(console) == "All members are healthy. 1 service has an ongoing outage."

"""Every view of two linked clusters agrees with the traffic rules. ``make agreement`` runs this for longer."""

import re
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from artemis.api import protocols
from artemis.api.http.routing import walk
from tests.agreement.machine import AgreementMachine
from tests.agreement.owners import OWNERS
from tests.agreement.rules import Instance
from tests.agreement.scenario import Scenario
from tests.agreement.tour import tour

NOT_VIEWS = {
    "the cluster itself": (
        r"/api/(cluster|status)/.*|/api/(hosts|issuers|regions|snapshot|teams|tokens|whoami)"
        r"|/(health|livez|readyz|metrics|openapi(\.html)?)",
        r"/v1/(status/.*|catalog/datacenters|agent/(self|members))",
    ),
    "locks and keys": (r"/api/(sessions|locks|keys)(/.*)?", r"/v1/(kv|session)/.*"),
    "what was registered or has happened, without a verdict": (
        r"/api/(checks|history(/availability)?|outages|lost-services|apply/definitions)",
        r"/v1/agent/(checks|services|service/\{name\})",
    ),
    "counts, which tests/property/test_service_counts.py compares with the lists": (r"/metrics/services",),
    "the tables of the Java server's management API": (r"/api/management/(?!services$).*",),
    "read by the other cluster, whose views show the result": (r"/api/export",),
    "the console, which reads the reports": (r"/ui(/.*)?", r""),
    "always refused": (r"/v1/\{name\}",),
}
"""Patterns of the routes that tell nobody where to send requests, by reason."""
PACKAGES = {
    "admin",
    "artemis",
    "common",
    "consul",
    "coordination",
    "dialects",
    "dns",
    "eureka",
    "openapi",
    "views",
    "watch",
    "xds",
}
"""The protocols that this test knows. A new one may have no HTTP routes, like DNS."""


def without_aliases(path):
    """One spelling for the paths at which a route is served."""
    path = re.sub(r"^/artemis|\.json$|/$", "", path)
    return path.replace("/eureka/v2/", "/eureka/").replace("/websocket/discovery/", "/ws/discovery/")


def views_left_out(routes, requested):
    """The routes that read, but were neither requested nor declared to be no view."""
    requested = set(map(without_aliases, requested))
    exempt = "|".join(pattern for patterns in NOT_VIEWS.values() for pattern in patterns)
    reads = {without_aliases(path) for path, route in routes if not route.operation.writes}
    return sorted(
        path
        for path in reads
        if not re.fullmatch(exempt, path)
        and not any(re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", path), each) for each in requested)
    )


@pytest.mark.slow
def test_all_views_agree_during_a_tour_of_the_features():
    with Scenario(observed=["us"]) as scenario:
        tour(scenario)
        assert all(f"kind={kind!r}" in "".join(scenario.steps) for kind in OWNERS)


@pytest.mark.slow
def test_all_views_agree_after_generated_steps(monkeypatch):
    monkeypatch.setattr(AgreementMachine, "observed", ["us"])
    limits = {"max_examples": 4, "stateful_step_count": 20, "suppress_health_check": list(HealthCheck)}
    run_state_machine_as_test(AgreementMachine, settings=settings(**limits, phases=[Phase.generate], database=None))


@pytest.mark.slow
def test_bring_back_does_not_elect_an_instance_in_maintenance():
    with Scenario(observed=["us"], only=["primary_token", "java_lookup"]) as scenario:
        scenario.register(Instance("consul-agent", "us", "orders", 1))
        scenario.drain(("us", "orders", 1))
        scenario.pull_out(("us", "orders", 1), "instance")
        scenario.toggle_election("us", "orders")
        scenario.bring_back("us", ("instance", "orders", "orders-1"))
        scenario.drain(("us", "orders", 1))
        assert scenario.rules["us"].primaries == {"orders": "orders-1"}


@pytest.mark.slow
def test_a_query_does_not_wake_because_many_others_are_compared():
    """One change moves the index of more queries than there are digests computed at once."""
    with Scenario(observed=["eu"], only=[]) as scenario:
        site, loop, target = scenario.sites["eu"], scenario.world.loop, "/v1/health/service/orders?dc=us"
        scenario.register(Instance("permanent", "us", "orders", 1))
        index = int(loop.run_until_complete(site.send("GET", target)).headers[b"x-consul-index"])
        tags = [*(f"unused-{number}" for number in range(100)), "green"]
        queries = {tag: loop.create_task(site.send("GET", f"{target}&index={index}&tag={tag}")) for tag in tags}
        scenario.toggle_link("eu")
        scenario.register(Instance("permanent", "us", "orders", 2, tag="green"))
        scenario.toggle_link("eu")
        assert [tag for tag, query in queries.items() if not query.cancel()] == ["green"]


@pytest.mark.slow
def test_a_primary_whose_copy_is_pulled_out_is_hidden_or_critical_in_the_importer():
    with Scenario(only=["primary_token", "consul_primary", "dns_tags"]) as scenario:
        scenario.register(Instance("snake", "us", "stock", 1))
        scenario.campaign(("us", "stock", 1))
        scenario.pull_out(("us", "stock", 1), "copy")
        assert scenario.rules["us"].primaries == {"stock": "stock-1"}


@pytest.mark.slow
def test_protection_holds_a_new_lease_after_its_first_heartbeat():
    with Scenario(observed=["us"], only=["prometheus_all", "held_marks"]) as scenario:
        scenario.register(Instance("snake", "us", "orders", 1))
        scenario.fall_silent(("us", "orders", 1))
        scenario.register(Instance("eureka", "us", "orders", 2))
        scenario.change(("us", "orders", 2), "port", 81)
        scenario.fall_silent(("us", "orders", 2))
        assert [row.state for row in scenario.rules["us"].own("orders")] == ["held", "held"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["permanent", "consul-agent"])
def test_protection_holds_no_check_that_expires_on_a_failing_node(kind):
    with Scenario(observed=["us"], only=["java_lookup", "held_marks"]) as scenario:
        scenario.register(*(Instance(kind, "us", "stock", number) for number in (1, 2)))
        scenario.fall_silent(("us", "stock", 2))
        for number in (1, 2):
            scenario.set_node("us", number, "critical")
            scenario.fall_silent(("us", "stock", number))
            scenario.set_node("us", number, "passing")
        assert [row.state for row in scenario.rules["us"].own("stock")] == ["failing", "held"]


def test_the_client_follows_a_failover_instance_into_a_group_of_the_rule():
    with Scenario(observed=["us"], only=["PythonClient"]) as scenario:
        scenario.register(
            Instance("snake", "us", "orders", 1),
            Instance("snake", "us", "orders", 2, group="next", is_up=False),
            Instance("snake", "eu", "orders", 1, group="beta"),
        )
        scenario.set_failover("us", "orders", 3)
        scenario.set_canary("us", "orders", "next", 100)
        scenario.change(("eu", "orders", 1), "group", "default")
        assert len(scenario.rules["us"].own("orders")) == 2


def test_an_instance_outside_the_rule_gets_the_requests_if_all_within_it_are_down():
    with Scenario(observed=["us"], only=["traffic_report", "traefik", "why", "PythonClient"]) as scenario:
        scenario.register(Instance("snake", "us", "orders", 1, is_up=False))
        scenario.set_canary("us", "orders", "next", 10)
        scenario.register(Instance("snake", "us", "orders", 2, group="beta"))
        assert [row.share for row in scenario.rules["us"].table("orders")] == [0, 1]


def test_every_view_takes_part():
    """Add a new view to ``views.py`` or ``followers.py``. Add any other new read to ``NOT_VIEWS``."""
    with Scenario(observed=["us"]) as scenario:
        scenario.register(*(Instance("consul-agent", "us", "orders", number) for number in (1, 2)))
        site = scenario.sites["us"]
        routes = list(walk(site.region.app.routes))
        assert views_left_out(routes, site.paths) == []
        new_view = "/api/discovery/nginx", dict(routes)["/api/discovery/traefik"]
        assert views_left_out([*routes, new_view], site.paths) == ["/api/discovery/nginx"]
    assert {path.parent.name for path in Path(protocols.__file__).parent.glob("*/__init__.py")} == PACKAGES

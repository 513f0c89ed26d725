"""The agreement test finds planted bugs. Each replaces one expression in a function of the product."""

import pytest

from tests.agreement.scenario import Scenario
from tests.agreement.tour import tour
from tests.differential.harness import Difference
from tests.support.planting import plant

pytestmark = pytest.mark.tools

BUGS = {
    "a failing instance is served": (
        ("api.service.discovery.routing:RoutingTable.state", "health.failing", "False"),
        "prometheus_all",
    ),
    "a held instance counts as available": (
        ("api.service.discovery.routing:RoutingTable.state", "record.lease_id in service.held", "False"),
        "service_report",
    ),
    "a warning does not reach the reports": (
        ("api.service.discovery.routing:RoutingTable.state", "warns(record)", "False"),
        "why",
    ),
    "shares outlive their revision": (
        ("api.service.discovery.routing:Router._cached", "entry[0] != version", "False"),
        "traefik",
    ),
    "the instances of a group get equal shares": (
        ("api.service.discovery.routing:_shares_of", "own_weight(instance)", "1"),
        "envoy",
    ),
    "an omitted instance takes its share along": (
        ("api.service.discovery.routing:_shares_of", "shown.share(*key)", "split.share(*key)"),
        "envoy",
    ),
    "a share of 0 hides nothing": (
        ("api.service.discovery.routing:RoutingTable.excludes", "not share.weight", "False"),
        "java_lookup",
    ),
    "SRV records ignore the canary": (
        ("api.protocols.dns.directory:NameDirectory._hosts", "weights[endpoint.share.fraction]", "1"),
        "dns_srv",
    ),
    "DNS keeps an outdated result": (
        ("api.protocols.dns.directory:NameDirectory.find", "service.version, ", ""),
        "dns_a",
    ),
    "Traefik gets no weight tag": (
        ("api.protocols.consul.canary:with_share", "_traefik_services(service)", "()"),
        "TraefikOnConsul",
    ),
    "the list that Traefik watches has no imports": (
        ("api.service.consul.presenting:describe", "if is_redundant", "if record.source != 'own'"),
        "TraefikOnConsul",
    ),
    "a blocking query wakes for every change": (
        ("api.protocols.consul.queries:Queries._compared_bodies", '"filter" in request.parameters', "True"),
        "ConsulQueries",
    ),
    "a blocking query sleeps through a change": (
        ("api.http.response_cache:ResponseCache.digest", "blake2b(data, ", "blake2b("),
        "PrometheusOnConsul",
    ),
    "the first registration leaves the index at 1": (
        ("api.protocols.consul.queries:_index_of", "revision + 1", "max(revision, 1)"),
        "ConsulQueries",
    ),
    "Eureka's delta ignores a canary": (
        ("api.protocols.eureka.applications:Applications._last_changes", "whole.add(service_id)", "pass"),
        "EurekaDelta",
    ),
    "Eureka's delta removes an id after adding it": (
        ("api.protocols.eureka.applications:Applications._delta_lines", "(True, False)", "(False, True)"),
        "EurekaDelta",
    ),
    "Java clients get no reload for a canary": (
        ("api.protocols.artemis.push.java_changes:ChangeMessages.outdated_routes", "yield service_id", "yield from ()"),
        "JavaPush",
    ),
    "the Python client ignores reloads": (
        (
            "client.discovery.service_cache:CachedService.apply_changes",
            "self.read_at = now\n            continue",
            "continue",
        ),
        "PythonClient",
    ),
    "failover counts an instance too few": (
        ("regions.failover:Failover._needed", "count < min_up", "count <= min_up"),
        "failover",
    ),
}
"""By name: the function with the text to replace and its replacement, and the view that must show the bug."""


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(monkeypatch, bug):
    edit, view = BUGS[bug]
    plant(monkeypatch, *edit)
    with Scenario(observed=["us"], only=[view]) as scenario, pytest.raises(Difference) as found:
        tour(scenario)
    assert found.value.kind == view


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_still_applies(monkeypatch, bug):
    plant(monkeypatch, *BUGS[bug][0])

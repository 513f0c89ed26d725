"""Listing and dismissing lost services through each protocol and the console."""

import pytest

from artemis.api.config.settings import AccessSettings
from tests.support.console import HOSTILE, Console, assert_command_exists
from tests.support.consul_keys import Consul
from tests.support.http import ADMIN, snake_instance

KEY = {"region_id": "lab", "service_id": "orders", "instance_id": "a"}
DISMISSALS = [
    ("POST", "/api/lost-services/dismiss", {"service_ids": ["ORDERS"]}, 200),
    ("POST", "/api/lost-services/dismiss", {"prefix": "ORD"}, 200),
    ("POST", "/api/registry/unregister", {"instance_keys": [KEY]}, 200),
    ("DELETE", "/eureka/apps/ORDERS/a", None, 404),
    ("PUT", "/v1/agent/service/deregister/a@10.0.0.1", None, 404),
    ("PUT", "/v1/catalog/deregister", {"Node": "10.0.0.1", "ServiceID": "a"}, 200),
]


@pytest.fixture
def console():
    console = Console(consul=True)
    console.register("Orders")
    console.cluster.advance(61_000)
    return console


def lost(console):
    findings = console.api.get("/api/status/report", **ADMIN).json()["findings"]
    return [each["service"] for each in findings if each["code"] == "service-lost"]


@pytest.mark.parametrize(("method", "path", "body", "status"), DISMISSALS)
def test_a_token_for_the_service_dismisses_its_loss(console, method, path, body, status):
    console.api.app.state.deps.layer.authorizer.use(AccessSettings(mode="enforce"))
    for token, expected in (("read",), ["orders"]), (("operate", "web"), ["orders"]), (("operate", "orders"), []):
        response = console.api.send(
            method, path, body=body, headers={"authorization": f"Bearer {console.token(*token)}"}
        )
        assert lost(console) == expected, token
    assert response.status_code == status


def test_a_consul_host_dismisses_the_loss_of_a_service_that_its_check_removed():
    console = Console(consul=True)
    consul = Consul(console.api.app)
    check = {"TTL": "10s", "Status": "passing", "DeregisterCriticalServiceAfter": "1m"}
    consul.write("agent/service/register", {"Name": "web", "ID": "Web-1", "Port": 80, "Check": check})
    for _ in range(2):
        console.cluster.advance(61_000)
        assert lost(console) == ["web"]
    assert consul.send("PUT", "agent/service/deregister/Web-1").status_code == 404
    assert lost(console) == []


def test_the_console_dismisses_a_loss(console):
    console.register(HOSTILE)
    console.cluster.advance(61_000)
    assert "run 'artemis dismiss orders'" in console.get().text
    assert "run 'artemis dismiss SERVICE'" in console.get().text
    form = console.get(console.get().link("dismiss?service=orders"))
    assert_command_exists(form)
    assert console.confirm("dismiss", form).column("Service") == [HOSTILE.lower()]


def test_the_list_has_the_services_that_the_status_omits(console):
    jobs = [snake_instance(f"job-{number}", "a", region_id="lab", lease_ttl_ms=60_000) for number in range(150)]
    console.api.post("/api/registry/register", {"instances": jobs})
    console.cluster.advance(61_000)
    assert len(lost(console)) == 100
    assert "51 more services" in console.get().text
    metrics = console.api.get("/metrics").text
    assert metrics.count('code="service-lost"') == 100
    assert 'code="more-services-lost"' in metrics
    first = console.get("lost")
    assert len({*first.column("Service"), *console.get(first.link("lost?after")).column("Service")}) == 151

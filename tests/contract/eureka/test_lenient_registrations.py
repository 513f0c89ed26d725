"""Eureka requests that release 0.2.0 accepted, and Consul and Eureka input that is clamped or ignored.

Each is accepted with a ``Warning`` header. ``tests/releases/test_registrations.py`` finds such requests with the
releases themselves.
"""

import asyncio
from urllib.parse import quote

import pytest

from tests.support.consul_agent import SETTINGS, WEB, A, Host, listed
from tests.support.eureka import ID, INSTANCE, ORDERS, register
from tests.support.eureka import listed as applications
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster

TTL = WEB["Check"]
HTTP = {"HTTP": f"http://{A}/", "Interval": "10s"}
MY_OWN = INSTANCE["dataCenterInfo"]


@pytest.fixture
def cluster():
    return LoopbackCluster()


@pytest.fixture
def api(cluster):
    return Api(cluster["n1"], SETTINGS)


@pytest.fixture
def host(api):
    return Host(api, A)


def warnings_of(response):
    assert response.is_success, response.text
    return " ".join(response.headers.get_list("warning"))


@pytest.mark.parametrize(
    ("fields", "warning"),
    [
        ({"ID": "x" * 300}, "too long for the id of a check"),
        ({"ID": "web\t1"}, "control characters"),
        ({"Token": "secret"}, "Token: has no effect"),
        ({"EnableTagOverride": True}, "EnableTagOverride: has no effect"),
        ({"Check": TTL | {"DeregisterCriticalServiceAfter": "5s"}}, "It counts as 60000 ms"),
    ],
)
def test_a_consul_service_with_a_ttl_is_accepted_and_keeps_reporting(api, host, cluster, fields, warning):
    assert warning in warnings_of(host.register(**fields))
    cluster.advance(10_000)
    assert warnings_of(host.put(f"check/pass/service:{quote(fields.get('ID', 'web-1'))}")) == ""
    cluster.advance(10_000)
    assert [(each["ip"], each["port"]) for each in listed(api)] == [(A, 8080)]
    (entry,) = api.get("/v1/health/service/web?passing").json()
    assert (entry["Service"]["Weights"]["Passing"], entry["Checks"][0]["Type"]) == (1, "ttl")


@pytest.mark.parametrize("meta", [{"big": "x" * 60_000}, {"lease_ttl_ms": "5000"}])
def test_consul_meta_is_only_data(api, host, meta):
    assert warnings_of(host.register(Meta=meta)) == ""
    assert listed(api)[0]["metadata"] == host.get("agent/services")["web-1"]["Meta"] == meta
    assert "quota_instance_bytes" in host.register(Meta={"big": "x" * 66_000}).text


@pytest.mark.parametrize(
    ("check", "warning"),
    [
        (HTTP | {"Interval": "10ms"}, "Interval: must be 1000 to 3600000 ms. It counts as 1000 ms."),
        (HTTP | {"Timeout": "1h"}, "Timeout: must be"),
        (HTTP | {"FailuresBeforeCritical": 500}, "FailuresBeforeCritical: must be 1 to 100"),
        (HTTP | {"SuccessBeforePassing": 500}, "SuccessBeforePassing: must be 1 to 100"),
        (HTTP | {"Status": "warning"}, "It begins as passing"),
        ({"TTL": "1ms"}, "TTL: must be"),
        ({"TTL": "1m", "FailuresBeforeWarning": 3}, "FailuresBeforeWarning: has no effect"),
    ],
)
def test_a_consul_check_that_is_adjusted_gets_a_warning(host, check, warning):
    assert warning in warnings_of(host.register(Check=check))
    assert warning in warnings_of(host.put("check/register", {"Name": "more", "ServiceID": "web-1"} | check))


def test_a_long_note_and_a_token_in_the_body_get_a_warning(host):
    assert warnings_of(host.register()) == ""
    assert "cut to 256 bytes" in warnings_of(host.put(f"check/warn/service:web-1?note={'n' * 300}"))
    body = {"Node": "ext", "Address": A, "WriteRequest": {"Token": "secret"}}
    assert "WriteRequest: has no effect" in warnings_of(asyncio.run(host.sending("PUT", "catalog/register", body)))


@pytest.mark.parametrize(
    ("fields", "warning", "shown"),
    [
        ({"dataCenterInfo": MY_OWN | {"name": "hall-two"}}, "It counts as MyOwn", {"dataCenterInfo": MY_OWN}),
        ({"dataCenterInfo": MY_OWN | {"@class": "com.example.Hall"}}, "@class", {"dataCenterInfo": MY_OWN}),
        ({"dataCenterInfo": MY_OWN | {"metadata": {"a": "b"}}}, "only with the name", {"dataCenterInfo": MY_OWN}),
        ({"securePort": {"$": -1, "@enabled": True}}, "disabled", {"securePort": {"$": 7002, "@enabled": "false"}}),
        ({"ipAddr": ""}, "ipAddr: must not be blank", {"ipAddr": "h1.test"}),
        ({"ipAddr": "", "hostName": " "}, "hostName: must not be blank", {"hostName": "h1.test"}),
        ({"countryId": "de", "asgName": {"a": 1}}, "asgName: must be a string", {"countryId": 1}),
        ({"lastDirtyTimestamp": str(2**70)}, "lastDirtyTimestamp", {"lastDirtyTimestamp": str(2**63 - 1)}),
        ({"leaseInfo": {"durationInSecs": 2**40}}, "durationInSecs: must be", {}),
        ({"leaseInfo": {"durationInSecs": 2_000_000}}, "durationInSecs: must be", {}),
        ({"metadata": {"a": None}}, "null", {"metadata": {}}),
        ({"sid": "s" * 70_000}, "sid were left out", {}),
    ],
)
def test_a_eureka_instance_is_accepted_in_a_form_that_clients_can_read(api, fields, warning, shown):
    assert warning in warnings_of(register(api, **fields))
    (instance,) = applications(api)["application"][0]["instance"]
    assert instance.items() >= shown.items()
    (found,) = api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
    assert found["url"] == "http://h1.test:8080/"


def test_ignored_eureka_parameters_get_a_warning(api):
    assert warnings_of(register(api)) == ""
    assert "lastDirtyTimestamp" in warnings_of(api.send("PUT", f"{ORDERS}/{ID}?lastDirtyTimestamp=null"))
    assert "value" in warnings_of(api.send("DELETE", f"{ORDERS}/{ID}/status?value=odd"))
    assert "not stored" in warnings_of(api.send("PUT", f"{ORDERS}/{ID}/metadata?timeout-ms=900"))
    assert "compact" in warnings_of(api.get("/eureka/apps", x_eureka_accept="compact"))
    assert warnings_of(api.get("/eureka/apps")) == ""


@pytest.mark.parametrize("path", ["health/service/web", "catalog/services", "agent/services"])
@pytest.mark.parametrize("parameter", ["near=_agent", "cached", "pretty"])
def test_a_consul_read_warns_of_a_parameter_that_has_no_effect(api, host, path, parameter):
    host.register()
    assert f"{parameter.partition('=')[0]}: has no effect" in warnings_of(api.get(f"/v1/{path}?{parameter}"))
    assert warnings_of(api.get(f"/v1/{path}")) == ""


@pytest.mark.parametrize(
    "sidecar",
    [
        {"Connect": {"SidecarService": {}}},
        {"connect": {"native": False, "sidecar_service": {"port": 0}}},
        {"Connect": {"SidecarService": {"Port": 21000, "Proxy": {"Upstreams": [{"DestinationName": "db"}]}}}},
    ],
)
def test_a_consul_service_with_a_sidecar_is_registered_without_a_proxy(host, sidecar):
    writes = [
        ("agent/service/register", {"Name": "plain", **sidecar}),
        ("agent/service/register", {"Name": "ttl", "Check": TTL, **sidecar}),
        ("agent/service/register", {"Name": "http", "Check": HTTP, **sidecar}),
        ("catalog/register", {"Node": "ext", "Address": A, "Service": {"Service": "catalog", **sidecar}}),
        ("txn", [{"Service": {"Verb": "set", "Node": "ext", "Service": {"Service": "txn", **sidecar}}}]),
    ]
    for path, body in writes:
        assert "The service has no proxy" in warnings_of(asyncio.run(host.sending("PUT", path, body)))
    assert set(host.get("catalog/services")) == {"consul", "plain", "ttl", "http", "catalog", "txn"}


@pytest.mark.slow
def test_a_check_is_found_by_a_long_id_that_was_never_shortened(host):
    check_id = "c" * 255
    host.register(Check=TTL | {"CheckID": check_id})
    for action in ("pass", "deregister"):
        assert host.put(f"check/{action}/{check_id}@{A}").status_code == 200

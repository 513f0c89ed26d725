"""A Consul node whose maintenance mode or critical check hides the instances that register afterwards is reported."""

import json
import shlex

import pytest

from artemis import formats
from artemis.api.service.reports import hiding_nodes
from tests.support.access import Site, bearer
from tests.support.consul_agent import CRITICAL, SETTINGS, A, B, Host, addresses, listed, put
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster

ADMIN = {"authorization": "Bearer of the tests"}
ODD_ID = """it's $(a) "check\""""
FAILURES = {
    "maintenance": ("agent/maintenance?enable=true", None),
    "agent's check": ("agent/check/register", {"Name": "disk", "TTL": "1m"}),
    "catalog's check": ("catalog/register", {"Node": A, "Address": A, "Check": {**CRITICAL, "CheckID": ODD_ID}}),
}
SERVICE = {"Service": "web", "ID": "new", "Port": 80}
REGISTRATIONS = {
    "agent": lambda host: host.register(ID="new"),
    "catalog": lambda host: put(
        host, "catalog/register", {"Node": host.address, "Address": host.address, "Service": SERVICE}
    ),
    "transaction": lambda host: put(
        host,
        "txn",
        [
            {"Node": {"Verb": "set", "Node": {"Node": host.address, "Address": host.address}}},
            {"Service": {"Verb": "set", "Node": host.address, "Service": SERVICE}},
        ],
    ),
    "native": lambda host: host.api.post(
        "/api/registry/register",
        {"instances": [snake_instance("web", "new", ip=host.address, machine_name=None, region_id="local")]},
    ),
    "eureka": lambda host: host.api.post(
        "/eureka/apps/WEB",
        {
            "instance": {
                "instanceId": "new",
                "app": "WEB",
                "hostName": host.address,
                "ipAddr": host.address,
                "status": "UP",
                "port": {"$": 80, "@enabled": "true"},
                "dataCenterInfo": {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"},
            }
        },
    ),
}


@pytest.fixture(autouse=True)
def patient_search(monkeypatch):
    monkeypatch.setattr(hiding_nodes, "SEARCH_TIMEOUT_S", 60)


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2")


@pytest.fixture
def host(cluster):
    return Host(Api(cluster["n1"], SETTINGS), A)


def messages(report):
    return [each["message"] for each in report.json()["findings"] if "hide" in each["code"]]


def reported(api):
    return messages(api.get("/api/status/report"))


@pytest.mark.parametrize("protocol", REGISTRATIONS)
@pytest.mark.parametrize("failure", FAILURES)
def test_a_hidden_registration_is_warned_and_the_reported_command_ends_it(host, failure, protocol):
    assert put(host, *FAILURES[failure]).status_code == 200
    response = REGISTRATIONS[protocol](host)
    assert response.is_success
    assert f"hidden, because its Consul node '{A}'" in response.headers["warning"]
    assert addresses(host.api) == []

    (message,) = reported(host.api)
    assert f"node '{A}'" in message
    assert "hides 1 instance that registered afterwards" in message
    if failure == "maintenance":
        assert message.endswith(f"artemis host end-maintenance {A}")
        assert host.api.post("/api/hosts/end-maintenance", {"name": A}).status_code == 200
    else:
        *_, body, url = shlex.split(message[message.index("curl ") :])
        assert put(host, url.removeprefix("http://n1.test:8080/v1/"), json.loads(body)).status_code == 200
    assert addresses(host.api) == [A]
    assert reported(host.api) == []


@pytest.mark.parametrize("protocol", REGISTRATIONS)
def test_other_nodes_and_checks_that_only_warn_cause_no_warning(host, protocol):
    host.put("maintenance?enable=true")
    other = Host(host.api, B)
    other.put("check/register", {"Name": "disk", "TTL": "1m", "Status": "warning"})
    assert "hidden" not in REGISTRATIONS[protocol](other).headers.get("warning", "")
    assert [each["ip"] for each in listed(host.api)] == [B]
    assert reported(host.api) == []


@pytest.mark.slow
@pytest.mark.parametrize("log_format", [formats.FAILURE_ORDER - 1, formats.FAILURE_ORDER])
@pytest.mark.parametrize("failure", FAILURES)
def test_only_later_registrations_count_also_after_a_snapshot(failure, log_format):
    cluster = LoopbackCluster("n1", "n2", log_format=log_format)
    host = Host(Api(cluster["n1"], SETTINGS), A)

    def on_both_members():
        cluster["n2"].install_snapshot(cluster["n1"])
        return reported(host.api), reported(Api(cluster["n2"], SETTINGS))

    host.register(ID="old")
    cluster.advance(1_000)
    put(host, *FAILURES[failure])
    assert on_both_members() == ([], [])
    cluster.advance(1_000)
    host.register(ID="new")
    for (message,) in on_both_members():
        assert "hides 1 instance that registered afterwards ('new' of 'web')" in message


@pytest.mark.parametrize("failure", FAILURES)
def test_later_edits_of_the_node_and_restarts_do_not_end_the_finding(cluster, host, failure):
    put(host, *FAILURES[failure])
    host.register(ID="new")
    for name in ("memory", "load"):
        host.put("check/register", {"Name": name, "TTL": "1m", "Status": "passing"})
        cluster["n1"].install_snapshot(cluster["n1"])
        assert len(reported(host.api)) == 1


def test_apply_warns_of_the_instances_that_are_hidden(host):
    host.put("maintenance?enable=true")
    instances = [{"service_id": "web", "instance_id": ip, "url": f"http://{ip}:80/"} for ip in (A, B)]
    body = {"set": "web", "objects": {"instances": instances}}
    (warning,) = host.api.post("/api/apply", body, **ADMIN).json()["result"]["warnings"]
    assert f"hidden, because its Consul node '{A}'" in warning["message"]


def test_a_new_host_that_registers_the_same_service_id_is_reported(host):
    host.register()
    host.put("maintenance?enable=true")
    assert reported(host.api) == []
    assert "hidden" in host.register().headers["warning"]
    assert len(reported(host.api)) == 1


def test_a_check_that_fails_after_the_registration_is_not_reported(cluster, host):
    host.put("check/register", {"Name": "disk", "TTL": "1m", "Status": "passing"})
    host.register()
    cluster.advance(1_000)
    host.put("check/fail/disk")
    assert (addresses(host.api), reported(host.api)) == ([], [])


@pytest.mark.slow
def test_the_findings_are_bounded(host):
    for number in range(hiding_nodes.FAILURES_MAX + 1):
        each = Host(host.api, f"10.0.1.{number}")
        each.put("maintenance?enable=true")
        each.register()
    *named, more = reported(host.api)
    assert len(named) == hiding_nodes.FAILURES_MAX
    assert more.startswith("further Consul nodes")


def test_a_limited_tokens_check_is_reported_only_for_its_own_services():
    site = Site(http=SETTINGS)
    admin, limited = bearer(site.token("admin")), bearer(site.token("register", "shop", "_consul-nodes"))
    node = {"Node": "db1", "Address": A}
    assert site.ask("/v1/catalog/register", {**node, "Check": CRITICAL}, method="PUT", **limited).status_code == 200
    for service, count in (("web", 0), ("shop", 1)):
        response = site.ask("/v1/catalog/register", {**node, "Service": {"Service": service}}, method="PUT", **admin)
        assert response.headers.get("warning", "").count("hidden") == count
        found = messages(site.ask("/api/status/report", method="GET", **admin))
        assert ['curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN"' in each for each in found] == [True] * count


def test_a_token_sees_only_the_instances_that_it_may_read():
    site = Site(http=SETTINGS)
    admin = bearer(site.token("admin"))
    site.ask("/v1/agent/maintenance?enable=true", method="PUT", **admin)
    site.ask("/v1/agent/service/register", {"Name": "web"}, method="PUT", **admin)
    for service, count in (("web", 1), ("shop", 0)):
        token = site.ask("/api/tokens/create", {"id": service, "right": "read", "read_services": [service]}, **admin)
        assert len(messages(site.ask("/api/status/report", method="GET", **bearer(token.json()["token"])))) == count

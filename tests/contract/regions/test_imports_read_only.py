"""Ids that end in ``@`` and an imported region cannot be written, in any protocol (``docs/regions.md``)."""

import pytest
from msgspec.structs import replace

from artemis.api.common.foreign.eureka import DEFAULT_CLASS
from tests.support.http import camel_instance, pull_out, snake_instance, snake_key
from tests.support.linked_node import SETTINGS, in_failover

RESERVED = [("orders@eu", "db-1@eu"), ("orders", "db-1@eu"), ("New@EU", "x"), ("new", "X@Eu")]
OPEN_TO_ANY_REGION = replace(SETTINGS, any_region=True)
"""With this, clients can name the very key of an imported record."""


@pytest.fixture
def linked():
    """The test must change nothing."""
    linked = in_failover(settings=OPEN_TO_ANY_REGION)
    before = linked.revision, len(linked.node.registry.traffic.operations)
    yield linked
    assert (linked.revision, len(linked.node.registry.traffic.operations)) == before


def failure_codes(response):
    content = response.json()
    failed = content.get("failedInstances") or content.get("failed_instances")
    assert failed, content
    return [each.get("errorCode") or each["error_code"] for each in failed]


@pytest.mark.parametrize(("service_id", "instance_id"), RESERVED)
def test_the_dialects_of_artemis(linked, service_id, instance_id):
    camel = {"instances": [camel_instance(service_id, instance_id, regionId="eu")]}
    snake = snake_instance(service_id, instance_id, region_id="eu")
    keys = {"instance_keys": [snake_key(snake)]}
    checked = {"instances": [{**snake, "checks": [{"type": "ttl", "ttl_ms": 5_000}]}]}
    for path, body, code in (
        ("/artemis/api/registry/register.json", camel, "no-permission"),
        ("/artemis/api/registry/unregister.json", camel, "no-permission"),
        ("/artemis/api/registry/heartbeat.json", camel, "data-not-found"),
        ("/artemis/api/replication/registry/register.json", camel, "no-permission"),
        ("/artemis/api/replication/registry/unregister.json", camel, "no-permission"),
        ("/api/registry/register", {"instances": [snake]}, "no-permission"),
        ("/api/registry/register", checked, "no-permission"),
    ):
        assert failure_codes(linked.api.post(path, body)) == [code], path
    assert linked.api.post("/api/registry/heartbeat", keys).json()["failed_instance_keys"] == [snake_key(snake)]
    (failed,) = linked.api.post("/api/registry/unregister", keys).json()["failed_instance_keys"]
    assert "is reserved" in failed.pop("error_message")
    assert failed == snake_key(snake) | {"error_code": "no-permission"}
    report = {"region_id": "eu", "service_id": service_id, "instance_id": instance_id, "verdict": "failing"}
    assert "is not registered" in linked.api.post("/api/checks/report", report).text


@pytest.mark.parametrize(("app", "instance_id"), RESERVED)
def test_eureka(linked, app, instance_id):
    fields = {"instanceId": instance_id, "app": app, "hostName": "h", "ipAddr": "10.1.0.9"}
    registration = {"instance": {**fields, "dataCenterInfo": {"@class": DEFAULT_CLASS, "name": "MyOwn"}}}
    assert linked.api.post(f"/eureka/apps/{app}", registration).status_code == 403
    for method, suffix, status in (
        ("PUT", "", 404),
        ("DELETE", "", 403),
        ("PUT", "/status?value=OUT_OF_SERVICE", 403),
        ("DELETE", "/status", 403),
        ("PUT", "/metadata?color=blue", 403),
    ):
        assert linked.api.send(method, f"/eureka/apps/{app}/{instance_id}{suffix}").status_code == status, suffix


@pytest.mark.parametrize(("name", "service_id"), RESERVED)
def test_consul_registrations(linked, name, service_id):
    on_node = {"Node": "10.2.0.1", "Address": "10.2.0.1", "Service": {"Service": name, "ID": service_id}}
    for path, body in {"agent/service/register": {"Name": name, "ID": service_id}, "catalog/register": on_node}.items():
        response = linked.api.send("PUT", f"/v1/{path}", body=body)
        assert (response.status_code, "is reserved" in response.text) == (403, True)


def test_other_writes_of_consul(linked):
    node = {"Node": "10.2.0.1", "Address": "10.2.0.1"}
    for path, body, status in (
        ("agent/service/deregister/db-1@eu", None, 403),
        ("agent/service/maintenance/db-1@eu?enable=true", None, 403),
        ("agent/check/register", {"Name": "ttl", "ServiceID": "db-1@eu", "TTL": "10s"}, 403),
        ("agent/check/fail/service:db-1@eu", None, 404),
        ("agent/check/deregister/service:db-1@eu", None, 404),
        ("catalog/deregister", {**node, "ServiceID": "db-1@eu"}, 403),
        ("catalog/deregister", {**node, "Datacenter": "eu"}, 403),
        ("catalog/register?dc=eu", node, 403),
    ):
        assert linked.api.send("PUT", f"/v1/{path}", body=body).status_code == status, path


@pytest.mark.parametrize(("service_id", "instance_id"), RESERVED)
def test_logical_instances_of_the_management_api(linked, service_id, instance_id):
    body = {
        "serviceInstances": [camel_instance(service_id, instance_id)],
        "operatorId": "ann",
        "token": "t",
        "operation": "create",
    }
    response = linked.api.post("/artemis/api/management/group/insert-service-instances.json", body)
    assert response.json()["responseStatus"]["errorCode"] == "no-permission", response.text


def test_the_pull_out_of_a_failover_record_is_refused_and_names_its_source(linked):
    target = {"region_id": "eu", "service_id": "orders", "instance_id": "db-1@eu"}
    body = {"instance": target, "by": "ann", "reason": "a test"}
    key = {"regionId": "eu", "serviceId": "orders", "instanceId": "db-1@eu"}
    legacy = {"instanceKey": key, "operation": "pullout", "operationComplete": False, "operatorId": "ann", "token": "t"}
    for path, sent in (
        ("/api/pull-out", body),
        ("/api/pull-out", {**body, "dry_run": True}),
        ("/artemis/api/management/operate-instance.json", legacy),
    ):
        assert "pull it out of the service 'orders@eu'" in linked.api.post(path, sent).text


def test_the_pull_out_of_an_import_takes_it_out_of_failover_too():
    linked = in_failover()
    pull_out(linked.api, "orders@eu", "db-1@eu", "eu")
    servers = linked.api.get("/api/discovery/traefik").text
    assert ("10.2.0.1" in servers, "10.3.0.1" in servers) == (False, True)


def test_other_ids_with_an_at_sign_and_the_rest_of_a_batch_are_written():
    linked = in_failover()
    ids = [("orders@us", "a@us"), ("orders", "a@eu"), ("a@eu@b", "eu")]
    response = linked.api.post(
        "/artemis/api/registry/register.json", {"instances": [camel_instance(*each) for each in ids]}
    )
    assert failure_codes(response) == ["no-permission"]
    assert linked.node.registry.instance_count == 3

"""A failure is an HTTP error: always on Artemis's own routes, and on request on those of the Java and Rust servers."""

import httpx
import pytest

from artemis.api.config.settings import HttpSettings
from artemis.client import ArtemisClient, ArtemisError, RetryPolicy, Unavailable
from tests.support.access import Site, bearer
from tests.support.http import Api, camel_instance, snake_instance, snake_key
from tests.support.loopback import LoopbackCluster

ASKS = {"x-artemis-http-errors": "true"}
A, B = snake_instance("orders", "a"), snake_instance("orders", "b")
PULL_OUT = {"machine": {"ip": A["ip"]}, "by": "ann", "reason": "a test"}
REPORT = {"region_id": "local", "service_id": "orders", "instance_id": "a", "verdict": "passing"}
RULE = {"service_id": "orders", "rule": "missing", "by": "ann", "reason": "a test"}


def new_api(**settings):
    api = Api(LoopbackCluster()["n1"], HttpSettings(**settings))
    api.post("/api/registry/register", {"instances": [A]})
    return api


def without_quorum():
    node = LoopbackCluster()["n1"]
    node.cut_off = True
    return Api(node)


def send(api, path, body, headers=None):
    return api.send("GET" if body is None else "POST", path, body=body, headers=headers)


def assert_only_status_and_message_differ(asked, unasked):
    body = asked.json()
    assert body.pop("message")
    assert body == unasked.json()
    assert {**asked.headers, "content-length": ""} == {**unasked.headers, "content-length": ""}


def test_an_own_route_has_a_status_and_keeps_its_body():
    refused = new_api().post("/api/rules/delete", RULE)
    status = refused.json()["response_status"]
    assert (refused.status_code, status["error_code"], status["status"]) == (400, "bad-request", "fail")
    assert refused.json()["message"] == status["error_message"]
    assert refused.headers["x-artemis-outcome"] == "not-applied"


def test_own_routes_are_unavailable_without_a_quorum():
    api = without_quorum()
    for path, body in (
        ("/api/pull-out", PULL_OUT),
        ("/artemis/api/pull-out", PULL_OUT),
        ("/api/checks/report", REPORT),
        ("/api/failover", {"service_id": "orders", "regions": [], "by": "ann", "reason": ""}),
        ("/api/services?consistency=linearizable", None),
    ):
        response = send(api, path, body)
        assert response.status_code == 503, path
        assert "Serivce" not in response.json()["message"]


def test_shared_routes_are_unavailable_only_on_request():
    api = without_quorum()
    for path, body in (
        ("/api/registry/register", {"instances": [A]}),
        ("/artemis/api/registry/register.json", {"instances": [camel_instance()]}),
        ("/api/registry/heartbeat", {"instance_keys": [snake_key(A)]}),
        ("/api/registry/unregister", {"instance_keys": [snake_key(A)]}),
        ("/api/discovery/service?service_id=orders&consistency=linearizable", None),
        ("/api/discovery/services?consistency=linearizable", None),
        ("/api/discovery/lookup?consistency=linearizable", {"discovery_configs": [{"service_id": "orders"}]}),
        ("/api/watch?since=now", None),
    ):
        asked, unasked = send(api, path, body, ASKS), send(api, path, body)
        assert (asked.status_code, unasked.status_code) == (503, 200), path
        assert_only_status_and_message_differ(asked, unasked)


def test_each_failure_of_a_shared_route_has_its_status():
    api = new_api(region_id="local", any_region=False)
    for path, body, status in (
        ("/api/registry/register", {"instances": [A | {"region_id": "other"}]}, 403),
        ("/api/registry/register", {"instances": [A | {"service_id": " "}]}, 400),
        ("/artemis/api/registry/register.json", {"instances": [camel_instance(regionId="local", url=" ")]}, 400),
        ("/api/registry/register", {"instances": [A | {"expected_epoch": 0}]}, 409),
        ("/api/registry/heartbeat", {"instance_keys": [snake_key(B)]}, 404),
        ("/api/discovery/service?service_id=stock&regionId=local&zone_id=", None, 404),
        ("/api/discovery/services-delta", {"region_id": "local", "version": 10**6}, 410),
    ):
        asked, unasked = send(api, path, body, ASKS), send(api, path, body)
        assert (asked.status_code, unasked.status_code) == (status, 200), asked.text
        assert_only_status_and_message_differ(asked, unasked)


def test_a_watch_from_a_revision_that_is_not_retained_is_gone():
    api = new_api()
    asked, unasked = (api.send("GET", "/api/watch?since=1000000&wait=0", headers=each) for each in (ASKS, None))
    assert (asked.status_code, unasked.status_code, asked.json()["compacted"]) == (410, 200, True)
    assert_only_status_and_message_differ(asked, unasked)


def test_a_success_is_the_same_with_the_header_and_so_is_a_partial_one():
    api = new_api()
    for path, body, status in (
        ("/api/registry/heartbeat", {"instance_keys": [snake_key(A), snake_key(B)]}, "partial_fail"),
        ("/api/registry/register", {"instances": [B | {"service_id": " "}, A]}, "partial_fail"),
        ("/api/registry/unregister", {"instance_keys": [snake_key(B)]}, "success"),
        ("/api/registry/heartbeat", {"instance_keys": []}, "success"),
        ("/api/discovery/lookup", {"discovery_configs": [{"service_id": "stock"}]}, "success"),
    ):
        asked = send(api, path, body, ASKS)
        assert (asked.status_code, asked.json()["response_status"]["status"]) == (200, status), path
        assert asked.json() == send(api, path, body).json()


def test_only_a_clear_no_switches_the_statuses_off():
    api, body = new_api(), {"instance_keys": [snake_key(B)]}
    statuses = {
        value: api.post("/api/registry/heartbeat", body, x_artemis_http_errors=value).status_code
        for value in ("true", "1", "ture", "False", "0")
    }
    assert statuses == {"true": 404, "1": 404, "ture": 404, "False": 200, "0": 200}


def test_the_lookup_of_one_instance_has_one_message():
    response = send(new_api(), "/api/discovery/lookup", {"discovery_config": {"service_id": "stock"}}, ASKS)
    assert (response.status_code, response.text.count('"message"')) == (404, 1)


@pytest.mark.parametrize(
    ("path", "service_id", "unasked", "asked"),
    [
        ("/api/checks/report", "stock", 400, 403),
        ("/api/checks/report", "orders", 400, 404),
        ("/artemis/api/checks/report", "stock", 200, 403),
        ("/artemis/api/checks/report", "orders", 200, 404),
    ],
)
def test_the_client_raises_by_the_code_in_the_body_at_any_status(path, service_id, unasked, asked):
    """Without the header, the status is the one from which the client of 0.10.0 derives the same exception."""
    site = Site()
    token = bearer(site.token("register", "orders"))
    body = REPORT | {"service_id": service_id}
    if path.startswith("/artemis"):
        body = {"regionId": "local", "serviceId": service_id, "instanceId": "a", "verdict": "passing"}
    responses = [site.ask(path, body, **token), site.ask(path, body, **token, **ASKS)]
    assert [each.status_code for each in responses] == [unasked, asked]
    if path.startswith("/api"):
        at_200 = httpx.Response(200, json={"response_status": responses[0].json()["response_status"]})
        assert len({repr(error_from(each)) for each in (at_200, *responses)}) == 1


def error_from(response):
    transport = httpx.MockTransport(lambda _: httpx.Response(response.status_code, json=response.json()))
    options = {"transport": transport, "policy": RetryPolicy(attempts_max=1)}
    with ArtemisClient(["http://127.0.0.1"], **options) as client, pytest.raises(ArtemisError) as raised:
        client.request("/api/checks/report", body={})
    return raised.value


def test_the_client_tries_again_after_an_own_route_was_unavailable():
    error = error_from(without_quorum().post("/api/checks/report", REPORT))
    assert isinstance(error, Unavailable)
    assert error.attempts[0].reason.startswith("service-unavailable: ")


def test_a_generated_client_sees_every_failure():
    """It sends the required headers of the document. Without a quorum, no write may then look like a success."""
    api, writes = without_quorum(), 0
    for path, methods in api.get("/openapi.json").json()["paths"].items():
        if (operation := methods.get("post")) is None:
            continue
        required = [each for each in operation["parameters"] if each["in"] == "header" and each["required"]]
        headers = {each["name"]: each["schema"]["default"] for each in required}
        headers |= {"authorization": "Bearer of the tests", "x-artemis-consistency": "linearizable"}
        response = send(api, path, operation["requestBody"]["content"]["application/json"]["example"], headers)
        assert (response.is_error, bool(response.json()["message"])) == (True, True), path
        writes += 1
    assert writes > 30

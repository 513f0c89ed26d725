"""Errors state their cause as data. Where they cannot, they keep the wording that ``client/error_messages.py`` parses.

Released clients have the same patterns. If one stops matching, restore the node's message.
"""

import re

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.common.errors import NotFound, PermissionDenied, PreconditionFailed, Rejected, StateConflict
from artemis.api.config.settings import CheckSettings, HttpSettings
from artemis.api.http.errors import cause_headers
from artemis.api.programs.cli.apply.run import cluster_error
from artemis.api.programs.cli.commands.status import is_tls_failure
from artemis.api.programs.cli.output import EXIT_UNAVAILABLE, EXIT_USAGE, to_command_error
from artemis.api.programs.mirror.leadership import is_lock_unsupported
from artemis.api.server.plain_http import TLS_REQUIRED
from artemis.client import ArtemisClient, ArtemisError, InvalidInput, RetryPolicy, Unavailable, error_messages
from tests.simulation.harness.directed import engine_of, new_cluster, settle
from tests.support.applying import Site
from tests.support.http import ADMIN, Api, camel_instance
from tests.support.loopback import LoopbackCluster

CAUSE_HEADERS = ("x-artemis-reason", "x-artemis-invalid-field")
OLDER_NODE_ADVICE = "The node may run an older version"


def unchanged(response):
    return httpx.Response(response.status_code, headers=response.headers, json=response.json())


def without_headers(response):
    """The response without the headers that the Java and Rust servers lack."""
    headers = {name: value for name, value in response.headers.items() if name not in CAUSE_HEADERS}
    return httpx.Response(response.status_code, headers=headers, json=response.json())


def reworded(response):
    """The response with a message that says nothing, so that only the headers can explain it."""
    body = response.json()
    status = body.get("response_status", body)
    status["error_message" if "error_message" in status else "message"] = "other words"
    return httpx.Response(response.status_code, headers=response.headers, json=body)


each_form = pytest.mark.parametrize("form", [unchanged, reworded])


def error_from(response, path="/api/pull-out"):
    """The error that the client raises if its request to ``path`` gets ``response``."""
    options = {"transport": httpx.MockTransport(lambda _: response), "policy": RetryPolicy(attempts_max=1)}
    with ArtemisClient(["http://127.0.0.1"], **options) as client, pytest.raises(ArtemisError) as raised:
        client.request(path, body={})
    return raised.value


def api_that_fails_with(error, settings=None):
    async def propose(*_, **__):
        raise error

    node = LoopbackCluster()["n1"]
    node.propose = propose
    return Api(node, settings)


def simulated_cluster():
    cluster = new_cluster("reasons", 3)
    cluster.start_all()
    settle(cluster)
    return cluster


@pytest.fixture(scope="module")
def api():
    return Api(LoopbackCluster()["n1"])


@pytest.fixture(scope="module")
def api_with_older_member():
    return api_that_fails_with(Unavailable("one runs an older version", definite=True, reason_code="older-member"))


@each_form
def test_a_replica_waits_for_its_lock_during_an_outage(form):
    api = api_that_fails_with(Unavailable("no leader is known", definite=True))
    response = api.post("/api/sessions/create", {"ttl_ms": 10_000}, **ADMIN)
    assert response.status_code == 503
    assert not is_lock_unsupported(error_from(form(response), "/api/sessions/create"))


def test_a_reason_that_only_later_versions_know_counts_as_none():
    response = httpx.Response(400, headers={"x-artemis-reason": "of-a-later-version"}, json={"message": "no"})
    assert error_from(response).reason_code is None


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/artemis/api/registry/register.json", {"instances": [camel_instance()]}),
        ("/api/keys/put", {"key": "a", "value": ""}),
        ("/api/tokens/create", {"id": "a", "right": "read"}),
    ],
)
def test_each_style_of_error_response_has_the_reason(api_with_older_member, path, body):
    response = api_with_older_member.post(path, body, **ADMIN)
    assert response.headers.get("x-artemis-reason") == "older-member", response.text


@pytest.mark.parametrize("kind", [PermissionDenied, NotFound, StateConflict, PreconditionFailed, Rejected])
def test_each_kind_of_error_keeps_its_reason_in_each_style_of_response(kind):
    api = api_that_fails_with(kind("refused", reason_code="no-match"), HttpSettings(consul=True))
    for method, path, body in (
        ("POST", "/artemis/api/registry/register.json", {"instances": [camel_instance()]}),
        ("POST", "/api/keys/put", {"key": "a", "value": ""}),
        ("POST", "/api/tokens/create", {"id": "a", "right": "read"}),
        ("PUT", "/v1/agent/service/register", {"Name": "orders", "Address": "10.0.0.1"}),
    ):
        response = api.send(method, path, body=body, headers=ADMIN)
        assert response.headers.get("x-artemis-reason") == "no-match", (path, response.text)


@each_form
@pytest.mark.parametrize(
    ("path", "body", "reason_code"),
    [
        ("/api/novel", None, "unknown-route"),
        ("/api/pull-out", {"novel": 1}, "unknown-field"),
        ("/api/keys/put", {"novel": 1}, "unknown-field"),
        ("/api/services?novel=1", None, "unknown-parameter"),
        ("/api/keys?novel=1", None, "unknown-parameter"),
    ],
)
def test_a_command_suspects_an_older_node_if_a_name_is_unknown(api, form, path, body, reason_code):
    response = api.send("GET" if body is None else "POST", path, body=body, headers=ADMIN)
    error = error_from(form(response))
    assert error.reason_code == reason_code
    assert OLDER_NODE_ADVICE in to_command_error(error).message


@pytest.mark.parametrize("line", ["kv list", "kv put a 1", "kv delete --prefix a/"])
@pytest.mark.parametrize("lacks_route", [True, False])
def test_a_command_blames_the_version_if_all_nodes_lack_a_route(monkeypatch, capsys, line, lacks_route):
    """After a 404 from a route for keys or locks, the client tries other nodes, as it does in an outage."""

    def interfere(request):
        if not lacks_route:
            raise httpx.ConnectError("refused")
        request.url = request.url.copy_with(path="/api/keys/novel")

    site = Site(monkeypatch, capsys)
    site.before_request = interfere
    assert (OLDER_NODE_ADVICE in site.run(line, EXIT_UNAVAILABLE)) == lacks_route


@each_form
def test_an_invalid_value_is_not_blamed_on_a_version(api, form):
    error = cluster_error(error_from(form(api.post("/api/apply", {"set": 1}, **ADMIN))))
    assert error.exit_code == EXIT_USAGE
    assert OLDER_NODE_ADVICE not in error.message


@pytest.mark.parametrize("form", [unchanged, without_headers, reworded])
@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/api/services?timeout-ms=99999999", "x-artemis-timeout-ms"),
        ("/api/watch?since=0&wait=99999999", "wait"),
        ("/api/keys/watch?since=0&wait_ms=999999", "wait_ms"),
    ],
)
def test_a_rejected_duration_names_the_field_that_clients_lower(api, form, path, field):
    response = api.get(path, **ADMIN)
    assert response.json()["message"].startswith(f"{field}: ")
    assert error_from(form(response)).field == field


@each_form
def test_plain_http_on_a_tls_port_is_a_tls_failure(form):
    head, body = TLS_REQUIRED.decode().split("\r\n\r\n")
    response = httpx.Response(503, headers=[line.split(": ") for line in head.split("\r\n")[1:]], content=body)
    assert "requires TLS" in body
    assert "--cacert" not in body, "Nomad and Spring show this message too"
    assert is_tls_failure(error_from(form(response)))
    assert not is_tls_failure(error_from(form(httpx.Response(503, json={"message": "no leader"}))))


@given(field=st.text(max_size=300) | st.from_regex(r"[a-z_.:\[\]0]+", fullmatch=True), rule=st.text(min_size=1))
def test_the_header_names_the_same_field_as_the_message(field, rule):
    sent = InvalidInput(field, rule)
    headers = cause_headers(sent)
    assert all(value.isascii() and value.isprintable() for value in headers.values())
    response = httpx.Response(400, headers=headers, json={"message": sent.message})
    assert vars(error_from(response)) == vars(error_from(without_headers(response)))


@pytest.mark.parametrize(
    ("changed", "field"),
    [
        ({"serviceId": " "}, "instance.serviceId"),
        ({"instanceId": " "}, "instance.instanceId"),
        ({"url": " "}, "instance.url"),
        ({"leaseTtlMs": 1}, "instance.leaseTtlMs"),
    ],
)
def test_the_message_of_a_failed_instance_names_its_field(api, changed, field):
    response = api.post("/artemis/api/registry/register.json", {"instances": [camel_instance() | changed]})
    message = response.json()["failedInstances"][0]["errorMessage"]
    assert re.search(r"(?:^|[:\s])(instance\.\w+):? (.+)$", message)[1] == field
    assert error_messages.invalid_instance_field(message).field == field


def test_the_java_status_precedes_the_cause():
    api = api_that_fails_with(Unavailable("the cause", definite=True))
    response = api.post("/artemis/api/registry/register.json", {"instances": [camel_instance()]})
    message = response.json()["responseStatus"]["message"]
    assert re.fullmatch(r"Serivce \w+ is not in up state\. Current status: \{.*?\} the cause", message)
    assert error_messages.without_java_status(message) == "the cause"


def test_an_isolated_node_states_the_age_of_its_state():
    cluster = simulated_cluster()
    cluster.kill("n2")
    cluster.kill("n3")
    cluster.world.run_for(20)
    message = "; ".join(engine_of(cluster, "n1").readiness.status().reasons)
    assert re.search(r"; state is up to \d+ ms old", message)
    assert error_messages.without_state_age(message) == "no leader"


def test_a_rejected_check_begins_with_its_host_so_that_apply_can_hide_it():
    api = Api(LoopbackCluster()["n1"], HttpSettings(checks=CheckSettings(networks=("10.0.0.0/8",))))
    check = {"type": "http", "url": "http://127.0.0.9/"}
    instance = {"service_id": "a", "instance_id": "a", "url": "http://127.0.0.9/", "checks": [check]}
    response = api.post("/api/apply", {"set": "a", "objects": {"instances": [instance]}}, **ADMIN)
    (problem,) = response.json()["result"]["problems"]
    assert problem["path"] == "instances[0].checks[0].url"
    assert problem["message"].startswith("127.0.0.9 ")
    assert "127.0.0.9" not in error_messages.without_check_host(problem["message"], "127.0.0.9")

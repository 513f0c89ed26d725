"""What ``--dry-run`` says about agents. ``tests/cluster/consul/test_consul_without_agents.py`` asks a real Consul."""

import asyncio

import httpx
import pytest

from artemis.api.programs.bridge.consul.leftovers import NAMED_MAX, find_leftovers, loopback_target
from artemis.api.programs.bridge.http import Http


@pytest.mark.parametrize(
    ("output", "target"),
    [
        ("HTTP GET http://localhost:8080/health: 200 OK Output: ok", "localhost:8080"),
        ("HTTP HEAD https://ann:p@ss@127.0.0.2/: 200 OK Output: ", "127.0.0.2"),
        ("HTTP GET http://[::1]:80/: 503 Service Unavailable Output: ", "[::1]:80"),
        ("Get http://LocalHost:1/: dial tcp 127.0.0.1:1: connect: connection refused", "localhost:1"),
        ('Get "http://0.0.0.0:1/": dial tcp 0.0.0.0:1: connect: connection refused', "0.0.0.0:1"),
        ("TCP connect 127.0.0.1:5432: Success", "127.0.0.1:5432"),
        ("TCP connect :5432: Success", "localhost:5432"),
        ("dial tcp [::1]:5432: connect: connection refused", "[::1]:5432"),
        ("gRPC check localhost:50051/orders: success", "localhost:50051"),
        ("HTTP GET http://10.0.0.2:80/: 200 OK Output: TCP connect localhost:1", None),
        ("HTTP GET http://localhost.example:80/: 200 OK Output: ", None),
        ("HTTP GET http://10.0.0.2/a@localhost: 200 OK Output: ", None),
        ("TCP connect 10.127.0.1:80: Success", None),
        ("dial tcp: lookup db.example: no such host", None),
        ("", None),
    ],
)
def test_only_the_target_of_a_probe_counts_as_loopback(output, target):
    assert loopback_target(output) == target


def check(node, service="", kind="", check_id="c", output=""):
    return {"Node": node, "CheckID": check_id, "ServiceName": service, "Type": kind, "Output": output}


def leftovers(checks, selects=None, nodes_in_use=(), queries=None, declared=None):
    names = dict.fromkeys(each["Node"] for each in checks)
    nodes = [{"Node": name, "Address": "10.0.0.2", "Meta": {"rack": "r7"}} for name in names]
    bodies = {"/v1/health/state/any": checks, "/v1/catalog/nodes": nodes}

    def respond(request):
        found = httpx.Response(200, json=bodies[request.url.path]) if request.url.path in bodies else queries
        found = found or httpx.Response(200, content=b"null")
        return httpx.Response(found.status_code, stream=httpx.ByteStream(found.content))

    http = Http(["http://old"], transport=httpx.MockTransport(respond))
    return asyncio.run(find_leftovers(http, selects, nodes_in_use, declared or {}))


def test_nodes_without_an_agent_and_checks_that_members_run_are_not_named():
    assert (
        leftovers([check("external", "web", kind) for kind in ("", "http", "tcp", "grpc", "ttl", "maintenance")]) == []
    )


DECLARED = {("a", "10.0.0.2"): {"rack": "r7", "more": "x"}}


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({}, "may be a script"),
        ({"output": "DISK OK"}, "may be a script"),
        ({"output": "TCP connect 10.0.0.2:22: Success"}, None),
        ({"check_id": "_node_maintenance"}, None),
        ({"kind": "http", "output": "HTTP POST http://10.0.0.2/: 200 OK Output: "}, "uses POST"),
        ({"kind": "http", "output": 'Put "http://10.0.0.2/": EOF'}, "uses PUT"),
        ({"kind": "http", "output": "HTTP GET http://10.0.0.2/: 200 OK Output: POST http://x"}, None),
        ({"kind": "ttl", "output": "POST http://10.0.0.2/"}, None),
    ],
)
def test_the_output_tells_what_the_type_of_a_check_does_not(fields, text):
    found = leftovers([check("a", check_id="serfHealth"), check("a", **fields)], declared=DECLARED)
    assert [text in each for each in found] == ([] if text is None else [True])


@pytest.mark.parametrize("meta", [{}, {"rack": "r1"}])
def test_a_declaration_without_the_metadata_is_named(meta):
    found = leftovers([check("a", check_id="serfHealth")], declared={("a", "10.0.0.2"): meta})
    assert found == ["the node 'a' is declared without its metadata 'rack=r7'"]


def test_a_long_list_says_how_much_it_omits():
    found = leftovers([check("a", "web", "docker", str(number)) for number in range(NAMED_MAX + 7)])
    assert (len(found), found[-1]) == (NAMED_MAX + 1, "7 further checks need an agent")


def test_a_selection_of_services_limits_the_checks_and_nodes():
    checks = [check(node, check_id="serfHealth") for node in "ab"]
    checks += [check("a", "Web", "script"), check("a", "db", "script"), check("b", "", "script")]
    found = leftovers(checks, "web".__eq__, {"a"})
    assert [("'Web'" in each, "the node 'a'" in each) for each in found] == [(True, False), (False, True)]


def test_a_denied_list_is_not_taken_for_an_empty_one():
    (note,) = leftovers([], queries=httpx.Response(403, text="Permission denied"))
    assert "there may be more" in note

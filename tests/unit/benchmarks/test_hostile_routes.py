"""``benchmarks hostile`` covers every route, and starts from requests that the node accepts."""

from __future__ import annotations

import orjson
import pytest

from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import CheckSettings, HttpSettings
from artemis.api.http.routing import walk
from benchmarks.hostile_amplifiers import amplifying_writes, bulk_writes, fan_out_writes
from benchmarks.hostile_grammar import body_of, from_example, target_of
from benchmarks.hostile_routes import (
    EXAMPLES,
    NEW_SESSION,
    SESSION,
    example_for,
    needs_example,
    position_of,
    targets_of,
)
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster

HEADERS = {"x-artemis-replication": "1", **ADMIN}


def new_api(**settings):
    return Api(LoopbackCluster("n1")["n1"], HttpSettings(consul=True, rate_limiting=False, region_id="lab", **settings))


def new_session(api):
    return api.send("POST", "/api/sessions/create", content=NEW_SESSION, headers=HEADERS).json()["session"]["id"]


def is_accepted(response):
    failed = b'"status":"fail"' in response.content or b"partial_fail" in response.content
    return response.is_success and not failed


def test_every_route_is_a_target_and_has_an_example_if_it_needs_one():
    app = new_api().app
    targets = targets_of(app.routes)
    paths = [path.replace("$", "x") for target in targets for path in target.paths]
    for declared, route in walk(app.routes):
        mount = declared.removesuffix(route.path_format)
        assert any(route.path_regex.match(path.removeprefix(mount)) for path in paths), declared
    missing = [(target.method, target.route) for target in targets if needs_example(target) and not example_for(target)]
    assert not missing, "add an ordinary request for these routes to EXAMPLES in benchmarks/hostile_routes.py"
    assert set(map(position_of, targets)) >= set(range(len(EXAMPLES))), "an example matches no route"


def test_the_node_accepts_the_examples_in_their_order():
    api, refused = new_api(), {}
    session = new_session(api)
    for target in sorted(filter(needs_example, targets_of(api.app.routes)), key=position_of):
        example = example_for(target)
        if example is not None and not example.is_refused and target.method != "WS":
            request = from_example(target.paths[0], example, "web")
            content = body_of(request, "", session=session) or None
            response = api.send(
                target.method, target_of(request, "", session=session), content=content, headers=HEADERS
            )
            if not is_accepted(response):
                refused[f"{target.method} {target.route}"] = response.text[:300]
    assert not refused, orjson.dumps(refused, option=orjson.OPT_INDENT_2).decode()


@pytest.mark.tools
def test_the_node_accepts_the_amplifying_writes():
    api = new_api()
    session = new_session(api)
    for write in (*amplifying_writes(10), *fan_out_writes()):
        content = orjson.dumps(write.body).replace(SESSION.encode(), session.encode())
        response = api.send(write.method, write.path, content=content, headers=HEADERS)
        assert is_accepted(response), (write.path, response.text[:300])


@pytest.mark.repetition
@pytest.mark.tools
def test_the_node_accepts_the_bulk_writes():
    api = new_api(checks=CheckSettings(networks=(IpNetwork("127.0.0.0/8"),)), request_timeout_ms=30_000)
    for name, write in bulk_writes(port=20_000):
        response = api.send(write.method, write.path, body=write.body, headers=HEADERS)
        assert is_accepted(response), (name, response.text[:300])

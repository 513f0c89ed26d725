"""Web pages in browsers: their origin, and the name by which they reach a node."""

from __future__ import annotations

from typing import Any

import httpx
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from artemis.api.config.settings import HttpSettings
from tests.support.http import Api, camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import played, serving

REGISTER = "/artemis/api/registry/register.json"
SERVICES = "/api/discovery/services.json"
TOOLS = "https://tools.example.com"
HERE = "http://n1.test:8080"
PATHS = [("POST", REGISTER), ("GET", SERVICES), ("GET", "/metrics"), ("GET", "/openapi.json"), ("GET", "/nothing")]


def ask(method: str, path: str, headers: dict[str, str], **settings: Any) -> httpx.Response:
    """An answer of n1, which advertises ``n1.test``. An unspecified host is its own."""
    cluster = LoopbackCluster()
    api = Api(cluster["n1"], HttpSettings(**settings))
    body = {"instances": [camel_instance()]} if method == "POST" else None
    answer = api.send(method, path, body=body, headers={"host": "n1.test:8080", **headers})
    assert cluster["n1"].registry.instance_count == (method == "POST" and answer.status_code == 200)
    assert "access-control-allow-credentials" not in answer.headers
    return answer


@pytest.mark.parametrize("origin", ["http://evil.example", "http://n1.test:9090", "http://n1.test", "null", ""])
@pytest.mark.parametrize(("method", "path"), [*PATHS, ("OPTIONS", REGISTER)])
def test_a_page_of_another_origin_is_refused(method: str, path: str, origin: str) -> None:
    answer = ask(method, path, {"origin": origin, "access-control-request-method": "POST"}, allowed_origins=(TOOLS,))
    assert answer.status_code == 403
    assert "allowed_origins" in answer.json()["message"]
    assert answer.headers["x-artemis-outcome"] == "not-applied"
    assert "access-control-allow-origin" not in answer.headers


@pytest.mark.slow
@pytest.mark.parametrize(("method", "path"), PATHS)
def test_an_allowed_page_may_read_the_answer(method: str, path: str) -> None:
    plain = ask(method, path, {})
    for allowed in (TOOLS, "*"):
        answer = ask(method, path, {"origin": TOOLS}, allowed_origins=("http://other", allowed))
        assert answer.status_code == plain.status_code
        assert answer.headers["access-control-allow-origin"] == TOOLS
        assert answer.headers["access-control-expose-headers"] == "*"
        assert "origin" in answer.headers["vary"]


def test_the_preflight_of_an_allowed_page_gets_what_it_asks_for() -> None:
    asked = {"access-control-request-method": "PUT", "access-control-request-headers": "x-one, x-two"}
    answer = ask("OPTIONS", REGISTER, {"origin": TOOLS, **asked}, allowed_origins=(TOOLS,))
    assert answer.status_code == 200
    assert answer.headers["access-control-allow-origin"] == TOOLS
    assert answer.headers["access-control-allow-methods"] == "PUT"
    assert answer.headers["access-control-allow-headers"] == "x-one, x-two"


@pytest.mark.parametrize(
    "headers",
    [
        {"origin": HERE},
        {"origin": "http://10.0.0.1:8080", "host": "10.0.0.1:8080"},
        {"origin": "http://[::1]:8080", "host": "[::1]:8080"},
        {"origin": "http://localhost", "host": "localhost"},
        {"origin": "http://artemis:8080", "host": "artemis:8080"},
        {"origin": "https://registry.corp.example", "host": "Registry.corp.example"},
        # A proxy has changed the host.
        {"origin": "https://outside.example", "host": "10.0.0.1:8080", "sec-fetch-site": "same-origin"},
    ],
)
def test_a_page_of_the_same_origin_works(headers: dict[str, str]) -> None:
    for method, path in PATHS[:3]:
        assert ask(method, path, headers, allowed_hosts=("registry.corp.example",)).status_code == 200


@pytest.mark.slow
@pytest.mark.parametrize(
    "host", ["evil.example:8080", "n1.test.evil.example", "10.0.0.1.evil.example", "evil.example."]
)
@pytest.mark.parametrize(
    "signs", [{"origin": "here"}, {"sec-fetch-site": "same-origin", "sec-fetch-mode": "cors"}, {"accept-language": "*"}]
)
def test_a_page_whose_name_was_led_to_this_node_is_refused(host: str, signs: dict[str, str]) -> None:
    """DNS rebinding: for the browser it is the same origin."""
    signs = {name: f"http://{host}" if value == "here" else value for name, value in signs.items()}
    for method, path in PATHS:
        answer = ask(method, path, {"host": host, **signs}, allowed_origins=("*",))
        assert answer.status_code == 421
        assert "allowed_hosts" in answer.json()["message"]


@pytest.mark.slow
@pytest.mark.parametrize("headers", [{}, {"accept-language": "*", "sec-fetch-mode": "cors"}], ids=["plain", "Node.js"])
def test_clients_that_are_no_browsers_may_use_any_name(headers: dict[str, str]) -> None:
    for method, path in PATHS[:3]:
        assert ask(method, path, {"host": "registry.elsewhere.example", **headers}).status_code == 200


@pytest.mark.parametrize("path", ["/ws", "/artemis/websocket/registry/heartbeat", "/api/watch?since=0"])
@played
async def test_websockets_follow_the_same_rules(path: str) -> None:
    async with serving(LoopbackCluster()["n1"], HttpSettings(allowed_origins=(TOOLS,))) as site:
        uri = f"ws://127.0.0.1:{site.port}{path}"
        for origin in (None, TOOLS, f"http://127.0.0.1:{site.port}"):
            async with connect(uri, origin=origin):  # type: ignore[arg-type]
                pass
        with pytest.raises(InvalidStatus) as caught:
            async with connect(uri, origin="http://evil.example"):  # type: ignore[arg-type]
                raise AssertionError("accepted")
        assert caught.value.response.status_code == 403

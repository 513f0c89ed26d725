"""Requests beyond the limit of their operation: ``java-http.md`` 4.3, ``rust-http.md`` 7."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import httpx

from artemis.api.config.rate_limits import WINDOW_S
from artemis.api.config.settings import HttpSettings
from artemis.api.http.routing import ApiRoute, walk
from artemis.api.service.access.rate_limits import CLIENTS_MAX, RateLimit
from tests.support.http import Api, camel_instance, snake_instance
from tests.support.loopback import LoopbackCluster

MESSAGE = "Request is rate limited."
REFUSED = {"errorCode": "rate-limited", "message": MESSAGE, "status": "fail"}


class OneLoop(Api):
    """All requests in one event loop: the limits read its clock."""

    def __init__(self, **limits: int) -> None:
        cluster = LoopbackCluster()
        self.node = cluster["n1"]
        names = {name.replace("_", "-"): limit for name, limit in limits.items()}
        super().__init__(self.node, HttpSettings(rate_limits=names))
        self._runner = asyncio.Runner()

    def __enter__(self) -> OneLoop:
        self._runner.__enter__()
        return self

    def __exit__(self, *exc: Any) -> None:
        self._runner.__exit__(*exc)

    def call(self, path: str, content: bytes = b"{}", method: str = "POST") -> httpx.Response:
        headers = {"content-type": "application/json"}
        return self._runner.run(self.sending(method, path, content=content, headers=headers))

    def clock(self, now_s: float) -> None:
        self._runner.get_loop().time = lambda: now_s  # type: ignore[method-assign]


def body_of(instance: dict[str, Any]) -> bytes:
    return httpx.Request("POST", "http://x", json={"instances": [instance]}).content


def test_one_client_leaves_requests_for_others() -> None:
    limit = RateLimit(10, client_percent=50)
    assert [limit.admits(1.0, b"a") for _ in range(11)] == [True] * 10 + [False]
    assert [limit.admits(1.0, b"b") for _ in range(10)] == [True] * 10
    assert not limit.admits(1.0, b"c")
    assert limit.admits(11.0, b"a")


def test_a_balancer_may_send_as_much_as_all_clients() -> None:
    limit = RateLimit(10, client_percent=50)
    assert [limit.admits(1.0, None) for _ in range(21)] == [True] * 20 + [False]


def test_the_clients_of_a_limit_take_bounded_memory() -> None:
    limit = RateLimit(10**6, client_percent=50)
    for number in range(2 * CLIENTS_MAX):
        assert limit.admits(1.0, number.to_bytes(4))
    assert len(limit._usage.local) == CLIENTS_MAX + 1
    limit.admits(11.0, None)
    assert len(limit._usage.local) == 1


def test_requests_beyond_the_limit_are_refused_and_change_nothing() -> None:
    with OneLoop(register=2) as api:
        for name in ("a", "b"):
            api.call("/artemis/api/registry/register.json", body_of(camel_instance(instance_id=name)))
        answer = api.call("/artemis/api/registry/register.json", body_of(camel_instance(instance_id="c")))
        assert answer.status_code == 200
        assert answer.json() == {"failedInstances": None, "responseStatus": REFUSED}
        assert (answer.headers["x-artemis-outcome"], answer.headers["retry-after"]) == ("not-applied", "1")
        assert api.node.registry.instance_count == 2
        other = api.call("/artemis/api/registry/heartbeat.json", body_of(camel_instance(instance_id="a")))
        assert other.json()["responseStatus"]["status"] == "success"
        assert "retry-after" not in other.headers


def test_clients_of_the_rust_server_are_told_by_the_status_too() -> None:
    with OneLoop(register=1) as api:
        api.call("/api/registry/register", body_of(snake_instance()))
        snake = api.call("/api/registry/register.json", body_of(snake_instance()))
        assert snake.status_code == 429
        assert snake.json() == {
            "response_status": {"error_code": "rate-limited", "error_message": MESSAGE, "status": "fail"}
        }
        rust = api.call("/api/registry/register", body_of(camel_instance()))
        assert rust.status_code == 429
        assert rust.json() == {
            "responseStatus": {"errorCode": "rate-limited", "errorMessage": MESSAGE, "status": "fail"}
        }


def test_an_operation_is_limited_over_all_its_paths_and_methods() -> None:
    with OneLoop(up_registry_nodes=1) as api:
        api.call("/artemis/api/cluster/up-registry-nodes.json")
        answer = api.call("/api/cluster/up-registry-nodes?regionId=lab", b"", "GET")
        assert (answer.status_code, answer.json()["responseStatus"]["errorCode"]) == (429, "rate-limited")
        assert api.call("/artemis/api/cluster/up-discovery-nodes.json").json()["responseStatus"]["status"] == "success"


def test_orders_share_the_limit_of_the_management_plane() -> None:
    with OneLoop(manage=1) as api:
        api.call("/artemis/api/management/operate-server.json")
        for order in ("pull-out", "bring-back", "release"):
            answer = api.call(f"/api/{order}")
            assert (answer.status_code, answer.json()["response_status"]["error_code"]) == (429, "rate-limited")


def test_every_route_with_a_rate_limit_sends_retry_after() -> None:
    with OneLoop() as api:
        limited = [
            (path, route)
            for path, route in walk(api.app.routes)
            if isinstance(route, ApiRoute) and route.operation.rate_limit
        ]
        assert {"api", "artemis", "eureka", "v1"} <= {path.split("/")[1] for path, _ in limited}
        api.clock(100.0)
        for path, route in limited:
            api.app.state.deps.layer.rate_limits._by_operation[route.operation.rate_limit] = RateLimit(0)
            method = min(route.methods - {"HEAD"})
            response = api.call(re.sub("{.*?}", "x", path), b"" if method == "GET" else b"{}", method)
            assert response.headers.get("retry-after") == "1", (method, path, response.text)


def test_the_event_stream_of_the_console_sends_retry_after_at_its_limit() -> None:
    response = Api(LoopbackCluster()["n1"], HttpSettings(sockets_max=0)).get("/ui/live")
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")


def test_room_comes_back_as_requests_leave_the_window() -> None:
    with OneLoop(heartbeat=1) as api:
        body = body_of(camel_instance())
        codes = []
        for now_s in (100.0, 100.5, 109.9, 110.0, 110.1):
            api.clock(now_s)
            answer = api.call("/artemis/api/registry/heartbeat.json", body)
            codes.append(answer.json()["responseStatus"]["errorCode"])
        assert codes == ["partial_fail", "rate-limited", "rate-limited", "partial_fail", "rate-limited"]


def test_refused_requests_do_not_count() -> None:
    limit = RateLimit(10)
    admitted = [second for second in range(40) for _ in range(5) if limit.admits(float(second))]
    for second in range(40 - WINDOW_S):
        assert sum(second <= other < second + WINDOW_S for other in admitted) == 10


def test_a_long_silence_empties_the_window() -> None:
    limit = RateLimit(1)
    assert [limit.admits(now_s) for now_s in (5.0, 5.0, 1e9, 1e9)] == [True, False, True, False]


def test_limits_can_be_switched_off() -> None:
    api = Api(LoopbackCluster()["n1"], HttpSettings(rate_limits={"heartbeat": 1}, rate_limiting=False))
    for _ in range(3):
        answer = api.post("/artemis/api/registry/heartbeat.json", {"instances": [camel_instance()]})
        assert answer.json()["responseStatus"]["errorCode"] == "partial_fail"

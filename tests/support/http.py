"""The application of one node, called in process."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import httpx
import orjson
from starlette.types import ASGIApp

from artemis.access.tokens import Token
from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.authenticator import digest_of
from artemis.api.service.replicated_registry import ReplicatedRegistry

NOW_MS = 1_700_000_000_000
ADMIN = {"authorization": "Bearer of the tests"}
_CLIENT_HEADERS = httpx.Client(transport=httpx.BaseTransport()).headers


async def call_app(
    app: ASGIApp, method: str, url: str, *, address: str | None = None, headers: Any = None, **content: Any
) -> httpx.Response:
    """Send what an ``httpx.AsyncClient`` at ``address`` would. Creating one would cost as much as most requests.

    ``url`` is a path or a full URL. ``content`` are further arguments of ``httpx.Request``.
    """
    sent = _CLIENT_HEADERS.copy()
    sent.update(headers)
    request = httpx.Request(method, f"http://node.test{url}" if url.startswith("/") else url, headers=sent, **content)
    transport = httpx.ASGITransport(app) if address is None else httpx.ASGITransport(app, client=(address, 5))
    response = await transport.handle_async_request(request)
    response.request = request
    await response.aread()
    return response


class Api:
    """Sends requests to a node's application; each runs in an event loop of its own."""

    def __init__(
        self, node: ReplicatedRegistry, settings: HttpSettings | None = None, deployment: Deployment | None = None
    ) -> None:
        settings = settings or HttpSettings()
        own = Token("tests", digest_of(b"of the tests"), "admin")
        authorizer = Authorizer(node, settings.access, lambda: NOW_MS, own=own)
        self.app = create_app(node, settings, now_ms=lambda: NOW_MS, deployment=deployment, authorizer=authorizer)

    def send(
        self,
        method: str,
        path: str,
        *,
        body: object = None,
        content: bytes | None = None,
        headers: Mapping[str, str] | Sequence[tuple[str, str]] | None = None,
    ) -> httpx.Response:
        """``body`` is sent as JSON, ``content`` as it is."""
        sent = httpx.Headers(headers)
        if body is not None:
            content = orjson.dumps(body)
        if content is not None:
            sent.setdefault("content-type", "application/json")
        return asyncio.run(self.sending(method, path, content=content, headers=sent))

    async def sending(
        self, method: str, path: str, *, content: bytes | None, headers: Mapping[str, str]
    ) -> httpx.Response:
        return await call_app(self.app, method, path, content=content, headers=headers)

    def post(self, path: str, body: object, **headers: str) -> httpx.Response:
        """Keyword arguments are headers: ``x_artemis_consistency="stale"``."""
        return self.send("POST", path, body=body, headers=spelled(headers))

    def get(self, path: str, **headers: str) -> httpx.Response:
        return self.send("GET", path, headers=spelled(headers))


def pull_out(api: Api, service_id: str, instance_id: str, region_id: str = "local") -> None:
    """Take an instance out of traffic."""
    target = {"region_id": region_id, "service_id": service_id, "instance_id": instance_id}
    answer = api.post("/api/pull-out", {"instance": target, "by": "ann", "reason": "a test", "strict": False})
    assert answer.status_code == 200, answer.text


def spelled(headers: Mapping[str, str]) -> dict[str, str]:
    return {name.replace("_", "-"): value for name, value in headers.items()}


def camel_instance(service_id: str = "svc1", instance_id: str = "i1", **changed: Any) -> dict[str, Any]:
    """Return a camelCase instance with all 13 fields, in the Java server's order."""
    return {
        "groupId": "g1",
        "healthCheckUrl": "http://10.0.0.1:8090/health",
        "instanceId": instance_id,
        "ip": "10.0.0.1",
        "machineName": "host-a",
        "metadata": {"Weight": "5"},
        "port": 8090,
        "protocol": "http",
        "regionId": "lab",
        "serviceId": service_id,
        "status": "up",
        "url": "http://10.0.0.1:8090/svc",
        "zoneId": "zone1",
        **changed,
    }


def snake_instance(service_id: str = "test-service", instance_id: str = "i1", **changed: Any) -> dict[str, Any]:
    """Return a snake_case instance with the fields that the Rust server required."""
    return {
        "region_id": "local",
        "zone_id": "zone1",
        "service_id": service_id,
        "instance_id": instance_id,
        "ip": "192.168.1.100",
        "port": 8080,
        "url": "http://192.168.1.100:8080",
        "status": "up",
        **changed,
    }


def snake_key(instance: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "region_id": instance["region_id"],
        "zone_id": instance["zone_id"],
        "service_id": instance["service_id"],
        "group_id": instance.get("group_id", ""),
        "instance_id": instance["instance_id"],
    }

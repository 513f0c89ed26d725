"""A node for sending a sample request to each route that writes."""

from __future__ import annotations

import asyncio
import re
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock
from uuid import UUID

import httpx
import orjson

from artemis import snapshot
from artemis.access.tokens import Token
from artemis.api.config.sources import ReloadResult
from artemis.api.http.routing import ApiRoute, walk
from artemis.api.node.app import create_app
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.protocols.consul import coordination as consul_coordination
from artemis.api.service import operations
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.authenticator import digest_of
from artemis.api.service.coordination import sessions
from tests.support.http import ADMIN, NOW_MS
from tests.support.loopback import LoopbackCluster
from tests.support.sample_writes import MAINTENANCE, SETTINGS, SETUP, WRITES, post

ON_ONE_NODE = [post("checks/run", {"service_id": "orders", "instance_id": "c"}), post("status/reload", {})]
CHANGE_MEMBERS = post("members/change", {"id": "n1", "change": "lead"})
ALL_WRITES = [*WRITES, CHANGE_MEMBERS, *ON_ONE_NODE]


class Node:
    """A node in the state after ``SETUP``. It keeps its audit lines in memory."""

    def __init__(self, monkeypatch, access=SETTINGS.access):
        numbers = count(1)
        monkeypatch.setattr(sessions, "uuid4", lambda: UUID(int=next(numbers)))
        monkeypatch.setattr(consul_coordination, "RETRY_S", 3_600)  # so that nothing waits for a leader
        self.cluster = LoopbackCluster("n1", region_id="local")
        self.member, self._lines = self.cluster["n1"], []
        audit = SimpleNamespace(check=lambda: None, write=lambda _name, _outcome, fields: self._lines.append(fields))
        own = Token("admin", digest_of(b"of the tests"), "admin")
        authorizer = Authorizer(self.member, access, lambda: NOW_MS, own=own, audit=audit)
        deployment = of_http_settings("n1", SETTINGS)
        deployment.reload = AsyncMock(return_value=ReloadResult(["allowed_hosts"], []))
        deployment.links = AsyncMock()  # accepts any request to import a region, without contacting it
        self.app = create_app(
            self.member, SETTINGS, now_ms=lambda: NOW_MS, deployment=deployment, authorizer=authorizer
        )
        self.authorizer = authorizer
        self.routes = [(path, route) for path, route in walk(self.app.routes) if isinstance(route, ApiRoute)]
        for write in SETUP:
            assert is_acknowledged(self._request(write)), write
        asyncio.run(self.member.propose(MAINTENANCE, timeout_ms=1_000))
        self._state, self._log = b"".join(snapshot.encode(self.member.registry.freeze())), list(self.cluster.log)

    def send(self, write, **headers):
        """Send ``write`` to the prepared state. Returns the response, and the audit line if there is one."""
        self.member._registry, self.cluster.log[:] = snapshot.decode(self._state), self._log
        self._lines.clear()
        response = self._request(write, **headers)
        assert len(self._lines) <= 1
        return response, next(iter(self._lines), None)

    @property
    def is_unchanged(self):
        return self.cluster.log == self._log

    def _request(self, write, **headers):
        async def request():
            transport = httpx.ASGITransport(app=self.app, raise_app_exceptions=False)
            async with httpx.AsyncClient(transport=transport, base_url="http://node.test") as client:
                sent = {**ADMIN, "x-artemis-replication": "true", **headers}
                return await client.request(write.method, write.path, json=write.body, headers=sent)

        return asyncio.run(request())

    def operation_of(self, write):
        url = write.path.partition("?")[0]
        return next(
            route.operation
            for path, route in self.routes
            if write.method in route.methods
            and route.operation is not operations.CONSUL_UNSUPPORTED_WRITE
            and url.startswith(path.partition("{")[0])
            and re.fullmatch(re.sub("{.*?}", "[^/]+", path), url)
        )

    def subject_in(self, line, write):
        return orjson.dumps([line.get(name) for name in self.operation_of(write).audit_subject]).decode().lower()


def is_acknowledged(response):
    return response.is_success and not re.search(rb'"status":"(partial_)?fail"|"succeeded":false', response.content)

"""Every write of every protocol: its audit line names its subject, and each of its refusals states the outcome.

``tests/unit/api/service/test_failed_writes.py`` checks that every write route has a sample, and that outcomes are true.
"""

from __future__ import annotations

import asyncio
import re
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock
from uuid import UUID

import httpx
import orjson
import pytest

from artemis import snapshot
from artemis.api.app import create_app
from artemis.api.config.settings import AccessSettings
from artemis.api.config.sources import ReloadResult
from artemis.api.http.routing import ApiRoute, walk
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.protocols.consul import coordination as consul_coordination
from artemis.api.service import operations
from artemis.api.service.access.auth import Authorizer, digest_of
from artemis.api.service.coordination import operations as coordination
from artemis.api.service.coordination import sessions
from artemis.api.service.operations import Operation
from artemis.auth.tokens import Token
from artemis.errors import Unavailable
from tests.support.http import ADMIN, NOW_MS
from tests.support.loopback import LoopbackCluster
from tests.support.sample_writes import SETTINGS, SETUP, WRITES, Write, post

OUTCOME = "x-artemis-outcome"
ON_ONE_NODE = [post("checks/run", {"service_id": "orders", "instance_id": "c"}), post("status/reload", {})]
CHANGE_MEMBERS = post("members/change", {"id": "n1", "change": "lead"})
ALL_WRITES = [*WRITES, CHANGE_MEMBERS, *ON_ONE_NODE]

SUBJECTS = {
    r"registry/\w+\.json": "local/billing/a",
    "registry/register": "local/orders/new",
    "registry/unregister": "local/orders/a",
    "checks/run": "{instance_id}",
    "pull-out": "{group[group_id]}",
    "bring-back": "{machine[ip]}",
    "management/operate-server": "server local/10.0.0.1",
    "management/.*service-instances": "logical instance billing/",
    "management/.*route-rules": "rule orders/",
    "management/": "orders/local/",
    "rules/|api/release": "{rule}",
    "tokens/|members/|sessions/close": "{id}",
    "regions/import": "{region}",
    "regions/|locks/": "{name}",
    "failover|primaries/": "{service_id}",
    "reload": "allowed_hosts",
    "eureka/apps/SHOP$": "local/shop/{instance[instanceId]}",
    "eureka/apps/SHOP/": "local/shop/",
    "eureka/apps/ORDERS/": "local/orders/",
    "v1/agent/service/": "local/web/",
    "v1/agent/": "127.0.0.1|local/web/",
    "v1/catalog/": "{Node}|local/db/a",
    "api/apply": "{set}",
    "mirror/write": "/copied/a",
    "v1/kv/new|v1/txn": "new",
    "v1/kv/": "config",
    "sessions/create|v1/session/": "00000000-",
    "keys/delete": "{prefix}",
    "keys/": "new",
}
"""What the subject fields must contain, by the first pattern that matches the path. Braces refer to the body."""


class Node:
    """A node in the state after ``SETUP``. It keeps its audit lines in memory."""

    def __init__(self, monkeypatch):
        numbers = count(1)
        monkeypatch.setattr(sessions, "uuid4", lambda: UUID(int=next(numbers)))
        monkeypatch.setattr(consul_coordination, "RETRY_S", 3_600)  # so that nothing waits for a leader
        self.cluster = LoopbackCluster("n1", region_id="local")
        self.member, self._lines = self.cluster["n1"], []
        audit = SimpleNamespace(check=lambda: None, write=lambda _name, _outcome, fields: self._lines.append(fields))
        own = Token("admin", digest_of(b"of the tests"), "admin")
        authorizer = Authorizer(self.member, SETTINGS.access, lambda: NOW_MS, own=own, audit=audit)
        deployment = of_http_settings("n1", SETTINGS)
        deployment.reload = AsyncMock(return_value=ReloadResult(["allowed_hosts"], []))
        deployment.links = AsyncMock()  # accepts every invitation
        self.app = create_app(
            self.member, SETTINGS, now_ms=lambda: NOW_MS, deployment=deployment, authorizer=authorizer
        )
        self.authorizer = authorizer
        self.routes = [(path, route) for path, route in walk(self.app.routes) if isinstance(route, ApiRoute)]
        for write in SETUP:
            assert is_acknowledged(self._request(write)), write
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


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


def is_acknowledged(response):
    return response.is_success and not re.search(rb'"status":"(partial_)?fail"|"succeeded":false', response.content)


def subject_of(write):
    expected = next(text for pattern, text in SUBJECTS.items() if re.search(pattern, write.path))
    return expected.format_map(write.body if isinstance(write.body, dict) else {}).lower()


def test_every_declared_operation_has_a_route_and_every_write_a_sample(node):
    bound = {route.operation for _, route in walk(node.app.routes)}
    declared = [each for module in (operations, coordination) for each in vars(module).values()]
    assert {each for each in declared if isinstance(each, Operation)} <= bound
    without_sample = {each for each in bound if each.writes} - set(map(node.operation_of, ALL_WRITES))
    assert without_sample == {operations.JAVA_HEARTBEAT, operations.CONSUL_UNSUPPORTED_WRITE}


def test_the_audit_line_of_every_write_names_its_subject_and_no_secret(node):
    for write in ALL_WRITES:
        response, line = node.send(write)
        assert is_acknowledged(response), (write, response.text)
        assert OUTCOME not in response.headers, write
        assert (line is None) == node.operation_of(write).is_heartbeat, write
        if line is not None:
            assert line["applied"] == "applied", write
            assert re.search(subject_of(write), node.subject_in(line, write)), (write, line)
            assert not re.search("AA==|artemis_|s{20}", str(line)), write


def test_a_write_with_an_unknown_outcome_is_audited_as_such_with_its_subject(node):
    node.member.propose = node.member.change_members = AsyncMock(side_effect=Unavailable("no quorum", definite=False))
    for write in (*WRITES, CHANGE_MEMBERS):
        response, line = node.send(write)
        assert response.headers.get(OUTCOME) == "unknown", write
        if not node.operation_of(write).is_heartbeat:
            assert line["applied"] == "unknown", write
            assert re.search(subject_of(write), node.subject_in(line, write)), (write, line)


def test_a_write_without_a_leader_is_audited_with_what_is_known_of_its_subject(node):
    node.cluster.leader_id = None
    for write in (*WRITES, CHANGE_MEMBERS):
        response, line = node.send(write)
        assert response.headers.get(OUTCOME) == "not-applied", write
        if not node.operation_of(write).is_heartbeat:
            assert line["applied"] == "not-applied", write
            # The management API may name rows by numbers, which mean nothing without a current state.
            assert re.search(r'"\w', node.subject_in(line, write)) or "/management/group/" in write.path, (write, line)


@pytest.mark.parametrize("cause", ["token", "option", "body"])
def test_every_invalid_write_is_reported_as_not_applied(node, cause):
    writes, headers = ALL_WRITES, {}
    if cause == "token":
        node.authorizer.use(AccessSettings(mode="enforce"))
        headers = {"authorization": "Bearer unknown"}
    elif cause == "option":
        writes, headers = [*WRITES, CHANGE_MEMBERS], {"x-artemis-timeout-ms": "soon"}
    else:
        writes = [write._replace(body=[[1]]) for write in writes if write.body and "/v1/kv/" not in write.path]
    for write in writes:
        response, line = node.send(write, **headers)
        assert not is_acknowledged(response), write
        assert response.headers.get(OUTCOME) == "not-applied", write
        assert node.is_unchanged, write
        if cause != "token" and node.operation_of(write).is_audited:
            assert line["applied"] == "not-applied", write


def test_every_write_whose_handler_crashes_is_reported_as_unknown(node):
    crash = AsyncMock(side_effect=RuntimeError("a bug"))
    for _, route in node.routes:
        route.endpoint = crash
    responses = [node.send(write)[0] for write in ALL_WRITES]
    assert {(each.status_code, each.headers.get(OUTCOME)) for each in responses} == {(500, "unknown")}


def test_an_unsupported_write_of_consul_is_reported_as_not_applied(node):
    response, _ = node.send(Write("PUT", "/v1/event/fire/deploy"))
    assert (response.status_code, response.headers[OUTCOME]) == (501, "not-applied")

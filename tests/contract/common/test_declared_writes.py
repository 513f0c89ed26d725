"""Every write of every protocol: its audit line names its subject, and each of its refusals states the outcome.

``tests/unit/api/service/test_failed_writes.py`` checks that every write route has a sample, and that outcomes are true.
"""

from __future__ import annotations

import re
from unittest.mock import AsyncMock

import pytest

from artemis.api.config.settings import AccessSettings
from artemis.api.http.routing import walk
from artemis.api.service import operations
from artemis.api.service.coordination import operations as coordination
from artemis.api.service.operations import Operation
from artemis.errors import Unavailable
from tests.support.declared_writes import ALL_WRITES, CHANGE_MEMBERS, Node, is_acknowledged
from tests.support.sample_writes import WRITES, Write

OUTCOME = "x-artemis-outcome"

SUBJECTS = {
    "hosts/": "db-host|old-host",
    r"registry/\w+\.json": "local/billing/a",
    "(registry|instances)/register": "local/orders/new",
    "(registry|instances)/unregister": "local/orders/a",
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
    "regions/|locks/|issuers/|teams/": "{name}",
    "failover|primaries/": "{service_id}",
    "lost-services/": "{service_ids[0]}",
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
    "keys/undo": "{revision}",
    "keys/restore": "{prefix}.*{revision}",
    "keys/purge": "{key}",
    "keys/": "new",
}
"""What the subject fields must contain, by the first pattern that matches the path. Braces refer to the body."""


@pytest.fixture
def node(monkeypatch):
    return Node(monkeypatch)


def subject_of(write):
    expected = next(text for pattern, text in SUBJECTS.items() if re.search(pattern, write.path))
    return expected.format_map(write.body if isinstance(write.body, dict) else {}).lower()


def test_every_declared_operation_has_a_route_and_every_write_a_sample(node):
    bound = {route.operation for _, route in walk(node.app.routes)}
    declared = [each for module in (operations, coordination) for each in vars(module).values()]
    assert {each for each in declared if isinstance(each, Operation)} - bound == {operations.XDS}  # not HTTP
    without_sample = {each for each in bound if each.writes} - set(map(node.operation_of, ALL_WRITES))
    assert without_sample == {operations.JAVA_HEARTBEAT, operations.CONSUL_UNSUPPORTED_WRITE}


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_write_with_an_unknown_outcome_is_audited_as_such_with_its_subject(node):
    node.member.propose = node.member.change_members = AsyncMock(side_effect=Unavailable("no quorum", definite=False))
    for write in (*WRITES, CHANGE_MEMBERS):
        response, line = node.send(write)
        assert response.headers.get(OUTCOME) == "unknown", write
        if not node.operation_of(write).is_heartbeat:
            assert line["applied"] == "unknown", write
            assert re.search(subject_of(write), node.subject_in(line, write)), (write, line)


@pytest.mark.slow
def test_a_write_without_a_leader_is_audited_with_what_is_known_of_its_subject(node):
    node.cluster.leader_id = None
    for write in (*WRITES, CHANGE_MEMBERS):
        response, line = node.send(write)
        assert response.headers.get(OUTCOME) == "not-applied", write
        if not node.operation_of(write).is_heartbeat:
            assert line["applied"] == "not-applied", write
            # The management API may name rows by numbers, which mean nothing without a current state.
            subject = node.subject_in(line, write)
            assert re.search(r'"/?\w|[1-9]', subject) or "/management/group/" in write.path, (write, line)


@pytest.mark.slow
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


@pytest.mark.slow
def test_every_write_whose_handler_crashes_is_reported_as_unknown(node):
    crash = AsyncMock(side_effect=RuntimeError("a bug"))
    for _, route in node.routes:
        route.endpoint = crash
    responses = [node.send(write)[0] for write in ALL_WRITES]
    assert {(each.status_code, each.headers.get(OUTCOME)) for each in responses} == {(500, "unknown")}


@pytest.mark.slow
def test_an_unsupported_write_of_consul_is_reported_as_not_applied(node):
    response, _ = node.send(Write("PUT", "/v1/event/fire/deploy"))
    assert (response.status_code, response.headers[OUTCOME]) == (501, "not-applied")

"""A new node names a leader before it knows the log format of its cluster. Writes must wait until it does."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from artemis.api.service.writes import upgrade
from artemis.commands import LOG_FORMAT
from artemis.consensus.members import initial_configuration
from artemis.errors import Unavailable
from artemis.registry import Registry
from tests.support.consul_agent import SETTINGS, WEB, A
from tests.support.eureka import INSTANCE, ORDERS
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster

CHECKED = snake_instance("web", checks=[{"type": "ttl", "ttl_ms": 9_000}])
WRITES = {
    "consul-http": ("PUT", "/v1/agent/service/register", WEB | {"Check": {"HTTP": f"http://{A}/", "Interval": "1s"}}),
    "eureka": ("POST", ORDERS, {"instance": INSTANCE}),
    "checks": ("POST", "/api/registry/register", {"instances": [CHECKED]}),
}


def refuse_newer_commands(node):
    """Make a node refuse what its log format lacks, as a real one does."""
    propose = node.propose

    def checked(command, **options):
        if node.registry.log_format < command.required_format():
            raise Unavailable("not all members are known to support this", definite=True)
        return propose(command, **options)

    node.propose = checked


def assert_stored_in_the_newest_format(node):
    ((record,),) = (service.all_records for service in node.registry.frozen_services())
    assert record.native is not None or record.health is not None


@pytest.fixture
def joining():
    """A member that has applied nothing yet."""
    node = LoopbackCluster("n1", "n2")["n2"]
    node._registry = Registry()
    refuse_newer_commands(node)
    return node


@pytest.mark.parametrize(("method", "path", "body"), WRITES.values(), ids=WRITES)
def test_a_node_that_joins_catches_up_first(joining, method, path, body):
    response = Api(joining, SETTINGS).send(method, path, body=body)
    assert response.is_success
    assert_stored_in_the_newest_format(joining)


def test_a_node_that_joins_accepts_the_commands_of_newer_formats(joining):
    key = {"regionId": "local", "serviceId": "web", "instanceId": "a"}
    api = Api(joining, SETTINGS)
    fields = {"instanceKey": key, "operation": "deploy", "operatorId": "ann"}
    assert api.post("/api/management/operate-instance.json", fields).json()["responseStatus"]["status"] == "success"


@pytest.mark.sample(1)
@pytest.mark.parametrize(("method", "path", "body"), WRITES.values(), ids=WRITES)
def test_a_new_cluster_waits_for_its_last_member(monkeypatch, method, path, body):
    cluster = LoopbackCluster("n1", "n2", log_format=2)
    cluster.members = initial_configuration(("n1", "n2", "n3"))
    node, members, polls = cluster["n1"], cluster["n1"].members, []

    def polled():
        polls.append(None)
        if len(polls) == 3:  # the third member has started and reported its version
            cluster.log_format = LOG_FORMAT
            cluster.advance(0)
        return members()

    monkeypatch.setattr(node, "members", polled)
    refuse_newer_commands(node)
    assert Api(node, SETTINGS).send(method, path, body=body).is_success
    assert_stored_in_the_newest_format(node)


def test_a_member_that_stays_away_does_not_block_a_new_cluster(monkeypatch):
    monkeypatch.setattr(upgrade, "NEW_CLUSTER_WAIT_S", 0.02)
    cluster = LoopbackCluster("n1", "n2", log_format=2)
    cluster.members = initial_configuration(("n1", "n2", "n3"))
    assert Api(cluster["n1"], SETTINGS).post(ORDERS, {"instance": INSTANCE}).status_code == 204


@pytest.mark.parametrize(
    ("format_cap", "ready", "needs_barrier"), [(9, True, False), (9, False, True), (LOG_FORMAT, True, True)]
)
def test_a_held_format_costs_writes_no_read_barrier(monkeypatch, format_cap, ready, needs_barrier):
    node = LoopbackCluster("n1", log_format=9)["n1"]
    api = Api(node, SETTINGS)
    status = replace(node.serving_status(), format_cap=format_cap, ready=ready)
    monkeypatch.setattr(node, "serving_status", lambda: status)
    monkeypatch.setattr(node, "barrier", Mock(wraps=node.barrier))
    response = api.post(ORDERS, {"instance": INSTANCE})
    assert (response.status_code, node.barrier.called) == (204, needs_barrier)

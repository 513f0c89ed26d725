"""A new node names a leader before it knows the log format of its cluster. Writes must wait until it does."""

import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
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
    assert record.foreign is not None or record.health is not None


@pytest.fixture
def joining():
    """A member that has applied nothing yet."""
    node = LoopbackCluster("n1", "n2")["n2"]
    node._registry = Registry()
    node.ready = False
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


@pytest.mark.parametrize("ready", [True, False])
def test_the_previous_format_costs_the_writes_of_a_ready_node_no_read_barrier(ready):
    node = LoopbackCluster("n1", log_format=PREVIOUS_FORMAT)["n1"]
    node.ready = ready
    response = Api(node, SETTINGS).post(ORDERS, {"instance": INSTANCE})
    assert (response.status_code, node.barriers > 0) == (204, not ready)

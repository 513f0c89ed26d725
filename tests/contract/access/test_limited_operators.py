"""An ``operate`` token that is limited to services changes those services only, through every write of every protocol.

``test_declared_writes.py`` checks that every write has a sample, so a new operation is tested here without being named.
"""

import json
import re

import pytest

from artemis import snapshot
from artemis.api.config.settings import AccessSettings, HttpSettings
from tests.support.declared_writes import ALL_WRITES, Node, is_acknowledged
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster
from tests.support.sample_writes import (
    HOLDER,
    OF_HOSTS,
    Write,
    consul,
    coordinate,
    group,
    java,
    manage,
    operate,
    order,
    post,
    weights,
)

ALL_NAMES = {"locks": [""], "write_keys": [""]}
TOKENS = {
    "owner": {"services": ["Orders", "billing", "shop", "web", "db", "copied", "_consul-nodes"], **ALL_NAMES},
    # The prefix "*" is no pattern, and must not match the failover policy of all services.
    "outsider": {"services": ["orders-", "*"], **ALL_NAMES},
    "orders": {"services": ["orders"]},
}
DEBUG = Write("GET", "/api/status/debug")
OF_ALL_SERVICES = [
    operate("pull-out", machine={"ip": "10.0.0.1"}),
    operate("pull-out", machine={"ip": "10.0.0.1"}, dry_run=True),
    operate("pull-out", zone={"all_services": True, "zone_id": "zone1"}),
    operate("bring-back", machine={"ip": "10.9.9.9"}),
    operate("bring-back", zone={"all_services": True, "zone_id": "zone1"}),
    operate("failover", service_id="*", regions=["eu"]),
    manage("operate-server", serverKey={"regionId": "local", "serverId": "10.0.0.1"}),
    consul("agent/maintenance?enable=true"),
    consul("agent/maintenance?enable=false"),
    *OF_HOSTS,
    DEBUG,
]
OF_ONE_SERVICE = [
    *(
        operate(verb, **target, dry_run=dry_run)
        for verb in ("pull-out", "bring-back")
        for dry_run in (False, True)
        for target in (
            {"instance": {"service_id": "ORDERS", "instance_id": "a"}},
            {"instance": {"service_id": "orders@eu", "instance_id": "a"}, "strict": False},
            {"zone": {"service_id": "orders", "zone_id": "zone1"}},
        )
    ),
    operate("rules/set", **weights("other", stable=1, next=1), dry_run=True),
    operate("failover", service_id="orders", regions=["eu"], dry_run=True),
    post("registry/register", {"instances": [order("external", permanent=True)]}),
    coordinate("locks/revoke", name="primary/billing"),
]
"""In addition to the samples that all tests share."""


class SharedNode(Node):
    """A node that enforces access, and has the tokens above."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self._secrets = {
            name: self._request(
                post("tokens/create", {"id": name, "right": "operate", "literal": True, **fields})
            ).json()["token"]
            for name, fields in TOKENS.items()
        }
        self._state, self._log = b"".join(snapshot.encode(self.member.registry.freeze())), list(self.cluster.log)
        self.authorizer.use(AccessSettings(mode="enforce"))

    def send_as(self, name, write):
        self.member._registry, self.cluster.log[:] = snapshot.decode(self._state), self._log
        return self._request(write, authorization=f"Bearer {self._secrets[name]}")

    def writes_to_services(self):
        """The samples of all operations that need ``register`` or ``operate``, except those of all services."""
        writes = [each for each in ALL_WRITES if self.operation_of(each).permission in ("register", "operate")]
        return [each for each in (*writes, *OF_ONE_SERVICE) if each not in OF_ALL_SERVICES]


@pytest.fixture(scope="module")
def node():
    with pytest.MonkeyPatch.context() as monkeypatch:
        yield SharedNode(monkeypatch)


def test_every_operation_of_operators_is_tried_here(node):
    declared = {route.operation for _, route in node.routes if route.operation.permission == "operate"}
    assert declared <= set(map(node.operation_of, [*node.writes_to_services(), *OF_ALL_SERVICES]))


@pytest.mark.slow
def test_a_token_may_do_everything_to_its_own_services(node):
    for write in node.writes_to_services():
        response = node.send_as("owner", write)
        if names_check_of_node(write):  # a token without prefixes has written it, so it applies to all services
            assert (response.status_code, node.is_unchanged) == (403, True), (write, response.text)
        else:
            assert is_acknowledged(response), (write, response.text)


def names_check_of_node(write):
    return write.path.endswith("/disk") or write.note == "a check"


@pytest.mark.slow
def test_a_token_may_do_nothing_to_other_services(node):
    transaction = consul("txn", [{"Service": {"Verb": "set", "Node": "external", "Service": {"Service": "db"}}}])
    campaign = coordinate("locks/acquire", name="primary/orders", session=HOLDER, instance=key_of("orders", "a"))
    for write in (*node.writes_to_services(), transaction, campaign):
        response = node.send_as("outsider", write)
        assert node.is_unchanged, (write, response.text)
        # /api/apply lists a problem for each object instead.
        if node.operation_of(write).permission == "operate" and write.path != "/api/apply":
            assert (response.status_code, response.headers["x-artemis-outcome"]) == (403, "not-applied"), write
        is_explained = re.search("token outsider may not|the token does not cover", response.text)
        assert is_explained or ("heartbeat" in write.path and not is_acknowledged(response)), (write, response.text)


def key_of(service_id, instance_id):
    return {"region_id": "local", "service_id": service_id, "instance_id": instance_id}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["owner", "outsider"])
def test_what_concerns_all_services_is_refused_with_the_reason(node, name):
    for write in OF_ALL_SERVICES:
        response = node.send_as(name, write)
        assert (response.status_code, node.is_unchanged) == (403, True), write
        assert "which concerns all services: it is limited to services that start with 'orders" in response.text, write


def test_a_request_that_also_reaches_another_service_changes_nothing(node):
    zones = [{"zoneKey": group("", serviceId=name), "operations": ["deploy"]} for name in ("orders", "billing")]
    alias = {"eureka.instance": json.dumps({"vipAddress": "billing"})}
    for write in (
        manage("group/insert-groups", groups=[group("blue"), group("blue", serviceId="billing")]),
        manage("zone/operate-zone-operations", zoneOperationsList=zones),
        manage(
            "group/insert-service-instances", serviceInstances=[java("x") | {"serviceId": "orders", "metadata": alias}]
        ),
    ):
        response = node.send_as("orders", write)
        assert node.is_unchanged, write
        assert (response.status_code, "'billing'" in response.text) == (403, True), response.text


def test_a_token_reads_all_services(node):
    assert "billing" in node.send_as("orders", Write("GET", "/api/services")).text


def test_the_mode_warn_only_logs_what_it_would_refuse(caplog):
    api = Api(LoopbackCluster()["n1"], HttpSettings(access=AccessSettings(mode="warn")))
    secret = api.post("/api/tokens/create", {"id": "t", "right": "operate", "services": ["a"]}, **ADMIN).json()["token"]
    write = operate("pull-out", instance={"service_id": "b", "instance_id": "1"}, strict=False)
    assert is_acknowledged(api.post(write.path, write.body, authorization=f"Bearer {secret}"))
    assert "token t may not operate 'b': it is limited to services that start with 'a'" in caplog.text

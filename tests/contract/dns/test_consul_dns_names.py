"""The DNS names of Consul's servers and nodes. ``tests/differential`` compares them with the real Consul."""

import asyncio

import pytest
from msgspec.structs import replace

from artemis.api.protocols.dns.consul_names import ConsulNames
from tests.support.access import Site, bearer
from tests.support.consul_agent import CRITICAL, SETTINGS, A, Host, put
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import name_server

DB1 = {"Node": "db1", "Address": "10.0.0.5", "NodeMeta": {"rack": "r1"}, "Service": {"Service": "db", "Port": 5432}}


def resolve(node, *questions, consul=True, enforced=False):
    """The result of each question, which is a name below ``consul.`` with an optional record type."""

    async def run():
        names = ConsulNames(node, lambda: enforced) if consul else None
        async with name_server(node, consul=names, domain="consul") as server:
            split = (question.partition(" ") for question in questions)
            return [await server.records(f"{name}.consul.", rdtype or "A") for name, _, rdtype in split]

    return asyncio.run(run())


def cluster_with_addresses():
    """Members whose ids make their addresses: 10.0.9.1 to 10.0.9.3."""
    return LoopbackCluster("1", "2", "3", url="http://10.0.9.{}:8080")


@pytest.fixture
def node():
    return cluster_with_addresses()["1"]


@pytest.fixture
def host(node):
    return Host(Api(node, SETTINGS), A)


def test_nodes_and_servers_resolve_only_with_consuls_api(node, host):
    put(host, "catalog/register", DB1)
    host.register()
    expected = {
        "consul.service": ["10.0.9.1", "10.0.9.2", "10.0.9.3"],
        "_consul._tcp.service.lab": ["10.0.9.1", "10.0.9.2", "10.0.9.3"],
        "2.node": ["10.0.9.2"],
        "DB1.node": ["10.0.0.5"],
        "db1.node.lab": ["10.0.0.5"],
        "db1.node TXT": ['"rack=r1"'],
        "db1.node SRV": [],
        f"{A}.node": [A],
        "0.1.node": [],  # above the name of the agent's node
        "node": [],
        "db2.node": "NXDOMAIN",
        "db1.node.elsewhere": "NXDOMAIN",
        "blue.consul.service": "NXDOMAIN",
    }
    assert dict(zip(expected, resolve(node, *expected), strict=True)) == expected
    assert resolve(node, *expected, consul=False) == ["NXDOMAIN"] * len(expected)


@pytest.mark.slow
def test_names_that_resolve_without_consuls_api_keep_their_records(node, host):
    instances = [snake_instance(name, ip="10.0.0.8") for name in ("consul", "db1.node")]
    host.api.post("/api/registry/register", {"instances": instances})
    put(host, "catalog/register", DB1)
    questions = ["consul.service", "db1.node.service", "1.node.lab", "1.node.lab SRV", "ns", "db.service SRV"]
    before = resolve(node, *questions, consul=False)
    assert all(each and isinstance(each, list) for each in before)
    assert resolve(node, *questions) == before


def test_the_service_consul_has_the_members_that_are_up(node, host):
    node.disconnected = {"3"}
    put(host, "catalog/register", {"Node": "2", "Address": "10.0.9.2", "Check": CRITICAL})
    assert resolve(node, "consul.service", "2.node", "3.node") == [["10.0.9.1"], ["10.0.9.2"], ["10.0.9.3"]]
    node.cluster.leader_id = None
    assert resolve(node, "consul.service") == [["10.0.9.1"]]


def test_a_node_resolves_whatever_its_health_until_it_is_removed(node, host):
    put(host, "catalog/register", {**DB1, "Check": CRITICAL})
    assert resolve(node, "db1.node", "db.service") == [["10.0.0.5"], "NXDOMAIN"]
    put(host, "catalog/register", {"Node": "db1", "Address": "pg.example"})
    assert resolve(node, "db1.node") == [["pg.example."]]
    put(host, "catalog/deregister", {"Node": "db1"})
    assert resolve(node, "db1.node") == ["NXDOMAIN"]


@pytest.mark.slow
@pytest.mark.parametrize("limited_writes_first", [False, True])
def test_node_names_ignore_the_addresses_that_limited_tokens_wrote(limited_writes_first):
    site = Site(http=replace(SETTINGS, region_id="lab"))
    unlimited = bearer(site.token("register", token_id="platform"))
    limited = bearer(site.token("register", "shop", "_consul-nodes", token_id="shop"))

    def write_limited():
        for name in ("db1", "own", "n1"):
            body = {"Node": name, "Address": "10.6.6.6", "Service": {"Service": "shop", "Port": 80}}
            assert site.ask("/v1/catalog/register", body, method="PUT", **limited).status_code == 200
        native = snake_instance("shop", ip="10.6.6.6", machine_name="native", region_id="lab")
        assert site.ask("/api/registry/register", {"instances": [native]}, **limited).status_code == 200

    def write_unlimited():
        assert site.ask("/v1/catalog/register", DB1, method="PUT", **unlimited).status_code == 200

    for write in (write_limited, write_unlimited) if limited_writes_first else (write_unlimited, write_limited):
        write()
    found = resolve(site.node, "db1.node", "n1.node", "own.node", "native.node", "shop.service", enforced=True)
    assert found[:4] == [["10.0.0.5"], ["n1.test."], "NXDOMAIN", "NXDOMAIN"]
    assert "10.6.6.6" in found[4]

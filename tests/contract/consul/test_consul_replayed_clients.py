"""The requests of programs that expect a Consul agent. ``tests/cluster/consul/test_consul_programs.py`` runs them."""

import asyncio
import re
from importlib.metadata import version

import pytest

from artemis.api.node.app import create_app
from artemis.api.service.consul.silent_proxies import FINDING_MS, PROXIES_MAX
from tests.support.access import Site, bearer
from tests.support.consul_agent import DB, PROXY, SETTINGS, WEB, A, B, C, Host, leased, put
from tests.support.http import NOW_MS, Api, pull_out, snake_instance
from tests.support.linked_node import in_failover
from tests.support.loopback import LoopbackCluster


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2", url="http://10.0.9.{0[1]}:8080")


@pytest.fixture
def api(cluster):
    return Api(cluster["n1"], SETTINGS)


# Nomad 1.11.3


class NomadClient:
    """Sends what a Nomad client with one task sends. The bodies are recorded ones, with shorter ids."""

    def __init__(self, host, address):
        self.host = host
        common = {"Address": address, "Meta": {"external-source": "nomad"}, "Check": None}
        own, task = f"_nomad-client-{address}", f"_nomad-task-{address}-web-web-http"
        self.script = f"_nomad-check-script-{address}"
        page = {"CheckID": f"_nomad-check-page-{address}", "Name": "page", "Interval": "2s", "Timeout": "2s"}
        checks = [
            page | {"HTTP": f"http://{address}:26831/"},
            {"CheckID": self.script, "Name": "script", "Timeout": "2s", "TTL": "33s"},
        ]
        self.services = [
            {"ID": own, "Name": "nomad-client", "Tags": ["http"], "Port": 4646, **common, "Checks": None},
            {"ID": task, "Name": "web", "Port": 26831, **common, "Checks": checks},
        ]
        self.check = {"ID": f"_nomad-check-{address}", "Name": "Nomad Client HTTP Check", "ServiceID": own}
        self.check |= {"Interval": "10s", "Timeout": "5s", "HTTP": f"http://{address}:4646/v1/agent/health?type=client"}

    def sync(self):
        """One pass of its loop, which runs every 30 s. Returns the responses to its writes."""
        host, wanted = self.host, {service["ID"]: service for service in self.services}
        found = host.get("agent/services")
        writes = [host.put(f"service/deregister/{each}") for each in found if each not in wanted]
        writes += [host.put("service/register", wanted[each]) for each in wanted if each not in found]
        if self.check["ID"] not in host.get("agent/checks"):
            writes.append(host.put("check/register", self.check))
        host.put(f"check/update/{self.script}", {"Status": "passing", "Output": ""}).raise_for_status()
        return [each.raise_for_status() for each in writes]


def test_the_version_satisfies_nomads_constraint_and_no_other_version_changes(api):
    described, ours = Host(api, A).get("agent/self"), version("artemis-registry")
    assert described["Config"]["Version"] == f"1.14.0+artemis.{ours}"
    assert re.fullmatch(r"\d+\.\d+\.\d+\+[0-9A-Za-z-]+(\.[0-9A-Za-z-]+)*", described["Config"]["Version"]), "SemVer"
    assert described["Member"]["Tags"]["build"] == f"{ours}:"
    assert Host(api, A).get("catalog/service/consul")[0]["ServiceMeta"] == {"version": ours}


@pytest.mark.parametrize("route", ["directly", "behind a proxy"])
def test_two_nomad_clients_keep_their_services(api, route):
    hosts = [Host(api, each) if route == "directly" else Host(api, PROXY, x_forwarded_for=each) for each in (A, B)]
    clients = [NomadClient(host, address) for host, address in zip(hosts, (A, B), strict=True)]
    assert not any("warning" in response.headers for client in clients for response in client.sync())
    assert [client.sync() for client in clients] == [[], []]
    for host, address in zip(hosts, (A, B), strict=True):  # the template {{ with node }}
        name = host.get("agent/self")["Config"]["NodeName"]
        found = host.get(f"catalog/node/{name}?stale=&wait=300000ms")
        assert (found["Node"]["Address"], len(found["Services"])) == (address, 2)
    assert len(hosts[0].get("catalog/service/nomad-client?dc=local&near=_agent&stale=&tag=http&wait=2000ms")) == 2


@pytest.mark.slow
def test_a_trusted_proxy_without_the_header_is_reported_until_it_stops(cluster, api):
    now_ms = NOW_MS
    api.app = create_app(cluster["n1"], SETTINGS, now_ms=lambda: now_ms)

    def findings():
        found = api.get("/api/status/report").json()["findings"]
        return [each["message"] for each in found if each["code"] == "proxy-hides-hosts"]

    Host(api, A).register()
    Host(api, PROXY, x_forwarded_for=B).register()
    put(Host(api, PROXY), "catalog/register", DB)
    assert findings() == []

    for address in A, B:
        registrations = NomadClient(Host(api, PROXY), address).sync()[-3:]
        assert all(f"{PROXY} sent no X-Forwarded-For" in each.headers["warning"] for each in registrations)
    now_ms += FINDING_MS - 1
    (message,) = findings()
    assert PROXY in message
    assert 'artemis_finding{code="proxy-hides-hosts"' in api.get("/metrics").text
    now_ms += 1
    assert findings() == []


def test_the_finding_names_a_bounded_number_of_proxies(api):
    proxies = api.app.state.deps.layer.silent_proxies
    for number in range(3 * PROXIES_MAX):
        asyncio.run(proxies.note(f"10.8.0.{number}"))
    (finding,) = proxies.findings()
    assert (finding.message.count("10.8.0."), f"10.8.0.{number}" in finding.message) == (PROXIES_MAX, True)


# agent/self, for templates and for the discovery of Promtail and vmagent


def identity(host):
    described = host.get("agent/self")
    assert described["Member"]["Name"] == described["Config"]["NodeName"]
    assert described["Member"]["Tags"]["id"] == described["Config"]["NodeID"]
    return described["Config"]["NodeName"], described["Member"]["Addr"], described["Config"]["Server"]


MEMBER = "n1", "10.0.9.1", True


@pytest.mark.parametrize(
    ("address", "headers", "expected"),
    [
        (A, {}, (A, A, False)),
        ("fd00::2", {}, ("fd00::2", "fd00::2", False)),
        (PROXY, {"x_forwarded_for": B}, (B, B, False)),
        ("10.0.9.2", {}, ("n2", "10.0.9.2", True)),
        ("127.0.0.1", {}, MEMBER),
        ("127.0.0.9", {}, MEMBER),
        ("::1", {}, MEMBER),
        (PROXY, {"x_forwarded_for": "127.0.0.1"}, MEMBER),
        (PROXY, {}, MEMBER),
        (C, {"x_forwarded_for": B}, MEMBER),
    ],
)
@pytest.mark.parametrize("kind", ["service", "check"])
def test_agent_self_describes_a_host_while_it_has_a_registration(api, address, headers, expected, kind):
    host = Host(api, address, **headers)
    assert identity(host) == MEMBER
    body = {"Name": "x", "TTL": "1m"} if kind == "check" else {"Name": "x", "Address": "x.example"}
    # A proxy that does not name its hosts may not register a check of the node.
    is_registered = host.put(f"{kind}/register", body).is_success
    assert is_registered or (kind, expected) == ("check", MEMBER)
    assert identity(host) == expected
    assert identity(Host(api, "10.0.0.99")) == MEMBER
    if expected != MEMBER:
        assert host.get(f"catalog/node/{expected[0]}")["Node"]["ID"] == host.get("agent/self")["Config"]["NodeID"]
    for name in MEMBER[0], expected[0]:
        checks = ["serfHealth"]
        assert put(host, "session/create", {"Node": name, "TTL": "10s", "Checks": checks}).is_success
    assert host.put(f"{kind}/deregister/x").is_success == is_registered
    assert identity(host) == MEMBER


def test_agent_self_has_the_statistics_of_a_client_or_of_a_server(api, cluster):
    host = Host(api, A)
    host.register(Checks=[{"TCP": f"{A}:80", "Interval": "1s"}])
    assert host.get("agent/self")["Stats"] == {
        "agent": {"check_monitors": "0", "check_ttls": "1", "checks": "2", "services": "1"},
        "consul": {"acl": "disabled", "known_servers": "2", "server": "false"},
    }
    stats = Host(api, B).get("agent/self")["Stats"]
    assert set(stats["agent"].values()) == {"0"}
    assert stats["consul"].items() >= {"server": "true", "leader": "true", "leader_addr": "10.0.9.1:8080"}.items()
    status = cluster["n1"].status()
    assert (stats["raft"]["state"], stats["raft"]["term"]) == ("Leader", str(status.term))
    for name in "applied_index", "commit_index", "last_log_index":  # diplomat prints the first two
        assert stats["raft"][name] == str(getattr(status, name))


def test_agent_self_has_a_member_before_the_members_have_announced_themselves(api, cluster, monkeypatch):
    monkeypatch.setattr(type(cluster["n1"].registry), "members", {})
    host = Host(api, A)
    assert identity(host) == ("n1", "node.test", True)
    host.register()
    assert identity(host) == (A, A, False)


def test_agent_self_accepts_a_malformed_header_and_ignores_other_registrations(api):
    assert identity(Host(api, PROXY, x_forwarded_for="unknown")) == MEMBER
    put(Host(api, C), "catalog/register", DB)
    api.post("/api/registry/register", {"instances": [snake_instance("web", ip=C)]})
    assert identity(Host(api, C)) == MEMBER


def test_agent_self_does_not_reveal_a_service_that_the_token_may_not_read():
    site = Site(http=SETTINGS)
    admin = bearer(site.token("admin"))
    site.ask("/v1/agent/service/register", WEB, method="PUT", address=A, **admin).raise_for_status()
    names = []
    for prefix in "web", "shop":
        body = {"id": prefix, "right": "read", "read_services": [prefix]}
        token = bearer(site.ask("/api/tokens/create", body, **admin).json()["token"])
        names.append(site.ask("/v1/agent/self", method="GET", address=A, **token).json()["Config"]["NodeName"])
    assert names == [A, "n1"]


# Kiwi's consul-client 1.12.1, which requires ``wan`` in the ``TaggedAddresses`` of every node


def nodes_in(value):
    if isinstance(value, dict) and isinstance(value.get("Node"), str) and "Address" in value:
        yield value
    for each in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from nodes_in(each)


@pytest.mark.slow
def test_every_node_has_the_address_that_kiwi_requires(api):
    host, written = Host(api, A), {"wan": "192.0.2.1", "other": "x"}
    host.register(Name="db")
    api.post("/api/registry/register", {"instances": [snake_instance("db", "native", ip=B, machine_name=None)]})
    api.post("/api/registry/register", {"instances": [leased("old")]})
    put(host, "catalog/register", DB)
    put(host, "catalog/register", {**DB, "Node": "tagged", "TaggedAddresses": written})
    paths = [
        "catalog/nodes",
        "catalog/service/db",
        "health/service/db",
        "catalog/node/ext",
        f"catalog/node-services/{B}",
    ]
    bodies = [host.get(path) for path in paths]
    bodies.append(put(host, "txn", [{"Node": {"Verb": "get", "Node": {"Node": "ext"}}}]).json())
    imported = in_failover().api
    bodies += [imported.get(f"/v1/health/service/orders{query}").json() for query in ("", "?dc=eu")]
    for body in bodies:
        assert list(nodes_in(body))
        for node in nodes_in(body):
            if node["Node"] == "tagged":
                assert node["TaggedAddresses"] == written
            else:
                assert node["TaggedAddresses"].items() >= {"lan": node["Address"], "wan": node["Address"]}.items()

    # The derived addresses are not stored, so they follow the node.
    put(host, "catalog/register", {"Node": "ext", "Address": "10.0.0.4"})
    assert host.get("catalog/node/ext")["Node"]["TaggedAddresses"] == {"lan": "10.0.0.4", "wan": "10.0.0.4"}

    # Its cache follows a pull-out with a blocking query.
    before = api.get("/v1/health/service/db?passing=true")
    pull_out(api, "db", "native")
    after = api.get(f"/v1/health/service/db?passing=true&wait=5s&index={before.headers['x-consul-index']}")
    assert [len(each.json()) for each in (before, after)] == [4, 3]

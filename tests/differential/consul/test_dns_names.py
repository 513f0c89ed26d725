"""Artemis and a real Consul agent get the same generated catalog, and must resolve its names alike."""

import contextlib
import random

import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import eventually
from tests.differential.consul import servers
from tests.differential.harness import allowed

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NODES = ["db1", "Web-2", "cache.rack1", "10.0.0.9"]
SERVICES = ["db", "Orders", "pay-api"]
TAGS = ["blue", "v1.2"]
VALUES = ["r1", "two words", " padded ", "a`b", "x=y", ""]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """The API and the DNS port of Consul, and those of Artemis."""
    directory, ports = tmp_path_factory.mktemp("dns"), free_ports(2)
    flags = (f"--dns-listen={HOST}:{ports[1]}", "--dns-domain=consul")
    with contextlib.ExitStack() as stack:
        consul = stack.enter_context(servers.consul(directory, dns_port=ports[0]))
        yield list(zip((consul, stack.enter_context(servers.artemis(directory, *flags))), ports, strict=True))


def registrations(rng):
    for number, name in enumerate(rng.sample(NODES, 3), 1):
        address = name if name[0].isdigit() else rng.choice([f"10.0.1.{number}", f"fd00::{number}"])
        meta = {key: rng.choice(VALUES) for key in rng.sample(["rack", "os", "rfc1035-note"], rng.randrange(3))}
        node = {"Node": name, "Address": address, "NodeMeta": meta}
        yield {**node, "Check": {"Name": "disk", "Status": rng.choice(["passing", "passing", "warning", "critical"])}}
        for port, service in enumerate(rng.sample(SERVICES, 2), 8000):
            own = {"Address": rng.choice(["", f"10.0.2.{number}"]), "Tags": rng.sample(TAGS, rng.randrange(3))}
            weights = {"Passing": rng.randint(1, 9)}
            weights["Warning"] = weights["Passing"] if allowed("consul", "warning-weight") else 1
            check = {"Name": service, "ServiceID": service, "Status": rng.choice(["passing", "warning", "critical"])}
            yield {**node, "Service": {"Service": service, "Port": port, "Weights": weights, **own}, "Check": check}


def questions():
    for suffix in ("consul.", "dc1.consul."):
        for node in (*NODES, servers.NODE, "missing"):
            yield from ((f"{node}.node.{suffix}", rdtype) for rdtype in ("A", "AAAA"))
            if node != servers.NODE and allowed("consul", "dns-text"):
                yield f"{node}.node.{suffix}", "TXT"
        for service in (*SERVICES, "consul", "missing"):
            for name in (service, *(f"{tag}.{service}" for tag in TAGS), f"_{service}._tcp", f"_{service}._blue"):
                yield from ((f"{name}.service.{suffix}", rdtype) for rdtype in ("A", "AAAA", "SRV"))


def resolve(port, name, rdtype):
    """The response code and the records. An SRV record has the addresses of its target instead of the name."""
    response = dns.query.tcp(dns.message.make_query(name, rdtype), HOST, 10, port)
    records = [record for records in response.answer for record in records]
    if rdtype != "SRV":
        return dns.rcode.to_text(response.rcode()), sorted(map(str, records))
    assert allowed("consul", "dns-targets")
    addresses = {each.name: str(each[0]) for each in response.additional if each.rdtype != dns.rdatatype.TXT}
    shows_port = "consul" not in name.removesuffix("consul.")
    found = [(each.priority, each.weight, shows_port and each.port, addresses[each.target]) for each in records]
    return dns.rcode.to_text(response.rcode()), sorted(found)


@pytest.mark.parametrize("seed", range(6))
def test_services_tags_and_nodes_resolve_alike(pair, seed):
    for server, _ in pair:
        servers.empty(server)
        for body in registrations(random.Random(seed)):
            assert server.call("PUT", "catalog/register", body=body).status == 200, body

    def compare():
        results = {question: [resolve(port, *question) for _, port in pair] for question in questions()}
        assert not {question: both for question, both in results.items() if both[0] != both[1]}
        return results

    results = eventually(compare, "the names resolve alike", 10)
    for name in ("consul.service.consul.", f"{servers.NODE}.node.consul."):
        assert results[name, "A"][1] == ("NOERROR", [HOST])

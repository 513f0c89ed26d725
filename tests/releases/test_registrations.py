"""Every generated registration that the previous release accepted is still accepted, and harms no reader."""

import http.client
import re
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit
from xml.etree import ElementTree

import pytest

from jepsen_lite.cluster import free_ports
from tests.releases import registrations

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CONNECTIONS = 8
"""Concurrent writes share their commits."""
TOLERATED = re.compile(
    r"It was ignored|Only the TTL|calling host applies|left out|(Passing|Status|TTL): .*It counts as"
)


def refusals(node, sent):
    """Send registrations, and return the response to each that was refused, or None for one that was accepted."""

    def send(share):
        connection, results = http.client.HTTPConnection(urlsplit(node.url).netloc, timeout=60), {}
        for each in share:
            headers = {**node.http.headers, "content-type": each.media_type, "accept-encoding": "identity"}
            connection.request(each.method, each.path, each.content, headers)
            response = connection.getresponse()
            body = response.read()
            is_accepted = response.status < 300 and b'"fail"' not in body and b"partial" not in body
            # An upgrade step: what the release's agent API only warned of is now refused.
            if "/v1/agent/" in each.path and TOLERATED.search(response.getheader("warning", "")):
                is_accepted = False
            results[each] = None if is_accepted else f"{response.status} {body[-200:]}"
        connection.close()
        return results

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        shares = pool.map(send, [sent[first::CONNECTIONS] for first in range(CONNECTIONS)])
        return {each: result for share in shares for each, result in share.items()}


@pytest.fixture(scope="module")
def generated(exporter_port):
    return registrations.generate(exporter_port, seed=1, combinations=500)


@pytest.fixture(scope="module")
def today(current, generated, tmp_path_factory):
    """A node of this version that has received all registrations, and its refusals."""
    with current.node(tmp_path_factory.mktemp("registrations"), free_ports(2)) as node:
        yield node, refusals(node, generated)


def test_what_the_release_accepted_is_accepted(comparison, generated, today, tmp_path):
    _, refused_today = today
    assert not [each.label for each, result in refused_today.items() if result and result.startswith("5")]
    # The release needs to see only what is refused today, and enough else to show that it serves these routes.
    sent = [each for number, each in enumerate(generated) if refused_today[each] or number % 10 == 0]
    with comparison.old.node(tmp_path, free_ports(2)) as node:
        accepted = [each for each, result in refusals(node, sent).items() if result is None]
    protocols = Counter(each.label.partition(":")[0] for each in accepted)
    assert all(protocols[name] > 10 for name in ("snake", "java", "eureka", "consul")), protocols
    broken = [f"{each.label}: {refused_today[each]}" for each in accepted if refused_today[each]]
    assert not broken, "\n".join(broken[:40])


def test_eureka_clients_can_read_every_instance(today):
    node, _ = today
    found = node.http.get("/eureka/apps", headers={"accept": "application/json"}).json()["applications"]
    instances = [instance for application in found["application"] for instance in application["instance"]]
    assert len(instances) > 500
    for instance in instances:
        center = instance["dataCenterInfo"]
        assert center["@class"].startswith("com.netflix.appinfo.")
        assert center["name"] == "Amazon" or (center["name"] in ("MyOwn", "Netflix") and "metadata" not in center)
        assert instance["hostName"].strip()
        assert instance["ipAddr"].strip()
        assert all(0 <= instance[name]["$"] <= 65_535 for name in ("port", "securePort"))
        assert all(abs(number) < 2**31 for number in (instance["countryId"], instance["leaseInfo"]["durationInSecs"]))
        assert abs(int(instance["lastDirtyTimestamp"])) < 2**63
    in_xml = ElementTree.fromstring(node.http.get("/eureka/apps").content)
    assert (
        len(in_xml.findall("application/instance")) >= len(instances) // 2
    )  # leases with a short TTL expire meanwhile


def test_consul_clients_can_read_every_instance(today):
    node, _ = today
    entries = [each for name in ("consul-agent", "eureka", "native") for each in health_of(node, name)]
    assert len(entries) > 500
    for entry in entries:
        service = entry["Service"]
        assert 0 <= service["Port"] <= 65_535
        assert 1 <= service["Weights"]["Passing"] <= 65_535
        assert 0 <= service["Weights"]["Warning"] <= 65_535
        assert all(isinstance(text, str) for text in (*service["Tags"], *service["Meta"].values()))
        # As in Consul, a check that was written to the catalog keeps any text as its status. Here those are of nodes.
        assert all(isinstance(check["Status"], str) for check in entry["Checks"])
        statuses = {check["Status"] for check in entry["Checks"] if check["ServiceID"]}
        assert statuses <= {"passing", "warning", "critical"}


def health_of(node, name):
    return node.http.get(f"/v1/health/service/{name}").json()


def test_the_other_views_list_them(today):
    node, _ = today
    for path in ("discovery/service?service_id=consul-agent", "discovery/prometheus", "discovery/traefik"):
        response = node.http.get(f"/api/{path}")
        assert (response.status_code, b"consul-agent" in response.content) == (200, True), path
    assert "Traceback" not in node.log_path.read_text()

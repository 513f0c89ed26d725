"""Where requests go when real proxies and forwarders find a service through DNS, configured as in the manual."""

import contextlib
import re
import subprocess
import threading
from collections import Counter
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import dns.exception
import dns.message
import dns.query
import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import TRANSIENT, until
from tests.support import programs
from tests.support.backends import fetch, until_none_reaches
from tests.support.environment import require
from tests.support.name_server import in_order
from tools.local_cluster import ARTEMIS_NODE, LocalCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ADDRESSES = [f"127.0.1.{number}" for number in range(1, 21)]
FIRST, SECOND, THIRD = ADDRESSES[:3]
HOST_NAMES = {"one.example": [FIRST], "two.example": [SECOND, THIRD]}
REQUESTS = 100
TOLERANCE = 2
"""In requests. All callers take turns, so only the partial rounds at both ends of a sample are uneven."""
PROXIES = ("HAProxy", "nginx")
FORWARDERS = ("CoreDNS", "dnsmasq")


class Backend(BaseHTTPRequestHandler):
    """Responds with its own address."""

    def do_GET(self):
        body = f'"{self.server.server_address[0]}"'.encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class BackendServer(ThreadingHTTPServer):
    def server_bind(self):
        self.socket.bind(self.server_address)  # the base class would also look up the name of the address


def coredns(at):
    (recipe,) = programs.snippets("CoreDNS", programs.PAGE.with_name("containers.md"))
    recipe = re.sub(r"forward \. .*", f"forward . {HOST}:{at.dns_port}\n    bind {HOST}", recipe)
    return ["coredns", "-conf", at.file("Corefile", recipe.replace(":53 ", f":{at.port} "))]


def dnsmasq(at):
    local = f"port={at.port}\nlisten-address={HOST}\nbind-interfaces\nno-resolv\nno-hosts\n"
    return ["dnsmasq", "--no-daemon", f"--conf-file={at.file('dnsmasq.conf', local + at.snippets('DNS')[2])}"]


def node_with_host_names(directory):
    """The command of a node whose system resolver knows ``HOST_NAMES``, and sends no queries."""
    lines = [f"{address} {name}\n" for name, addresses in HOST_NAMES.items() for address in addresses]
    (directory / "hosts").write_text("".join(lines))
    (directory / "nsswitch.conf").write_text("hosts: files\n")
    (directory / "host.conf").write_text("multi on\n")
    mounts = 'for name in hosts nsswitch.conf host.conf; do mount --bind "$0/$name" "/etc/$name" || exit; done'
    prefix = ["unshare", "--map-root-user", "--mount", "sh", "-c", f'{mounts}; exec "$@"', str(directory)]
    if subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("cannot create a mount namespace")
    return [*prefix, str(ARTEMIS_NODE)]


class Site:
    """A node, a web server on each of ``ADDRESSES``, and the four programs."""

    def __init__(self, directory, stack):
        dns_port, self.backend_port = free_ports(2)
        for address in ADDRESSES:
            server = stack.enter_context(BackendServer((address, self.backend_port), Backend))
            threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}).start()
            stack.callback(server.shutdown)
        flags = (f"--dns-listen={HOST}:{dns_port}", "--no-rate-limiting", "--region=lab")
        cluster = LocalCluster(directory / "node", size=1, command=node_with_host_names(directory), arguments=flags)
        stack.enter_context(cluster)
        self.url = cluster.urls["n1"]
        self._registered = []
        self.callers = {}
        commands = {"HAProxy": programs.haproxy, "nginx": programs.nginx, "CoreDNS": coredns, "dnsmasq": dnsmasq}
        for name, command in commands.items():
            at = programs.Place(None, dns_port, directory, *free_ports(1))
            stack.enter_context(programs.running(directory, *command(at)))
            self.callers[name] = partial(self._through_proxy if name in PROXIES else self._to_first_address, at.port)

    def _through_proxy(self, port):
        return fetch(f"http://{HOST}:{port}/")

    def _to_first_address(self, port):
        query = dns.message.make_query("orders.service.artemis", "A")
        addresses = in_order(dns.query.udp(query, HOST, 5, port))
        assert set(addresses[:1]) & set(ADDRESSES), addresses
        return fetch(f"http://{addresses[0]}:{self.backend_port}/")

    def replace_instances(self, *instances):
        """Make these the instances of ``orders``. Each is a host, or a pair of a host and further fields."""
        keys = [{"region_id": "lab", "service_id": "orders", "instance_id": address} for address in ADDRESSES]
        pairs = [(each, {}) if isinstance(each, str) else each for each in instances]
        bodies = [
            {**key, "url": f"http://{host}:{self.backend_port}/", "lease_ttl_ms": 600_000, **fields}
            for key, (host, fields) in zip(keys, pairs, strict=False)
        ]
        for operation, items in (("register", bodies), ("unregister", keys[len(bodies) : len(self._registered)])):
            if items:
                field = "instances" if operation == "register" else "instance_keys"
                response = fetch(f"{self.url}/api/registry/{operation}", {field: items})
                assert response["response_status"]["status"] == "success", response
        self._registered = bodies

    def expect(self, callers, weights):
        """Wait until each caller spreads its requests over the addresses in proportion to ``weights``."""

        def is_spread(caller):
            counts = Counter(caller() for _ in range(REQUESTS))
            assert counts.keys() == weights.keys(), counts
            for address, weight in weights.items():
                assert abs(counts[address] - REQUESTS * weight / sum(weights.values())) <= TOLERANCE, counts
            return True

        for name in callers:
            ignored = (*TRANSIENT, dns.exception.Timeout)
            until(partial(is_spread, self.callers[name]), f"{name} follows {weights}", 60, ignoring=ignored)


@pytest.mark.repetition(of="cluster/proxies/test_traffic_scenario.py::test_every_caller_sends_the_reported_shares")
def test_requests_follow_instances_weights_a_canary_and_host_names(tmp_path):
    require("haproxy", "nginx", "coredns", "dnsmasq", "unshare")
    with contextlib.ExitStack() as stack:
        site = Site(tmp_path, stack)
        for count in (2, 20):
            site.replace_instances(*ADDRESSES[:count])
            site.expect(PROXIES + FORWARDERS, dict.fromkeys(ADDRESSES[:count], 1))

        def weighted(first, second):
            return (FIRST, {"metadata": {"weight": str(first)}}), (SECOND, {"metadata": {"weight": str(second)}})

        site.replace_instances(*weighted(9000, 1000))
        site.expect(PROXIES, {FIRST: 9, SECOND: 1})
        site.expect(FORWARDERS, {FIRST: 1, SECOND: 1})  # A records have no weights
        site.replace_instances(*weighted(10, 90))
        site.expect(["nginx"], {FIRST: 1, SECOND: 9})
        site.expect(["HAProxy"], {FIRST: 1, SECOND: 1})  # it divides weights by 256

        site.replace_instances("one.example")
        site.expect(PROXIES + FORWARDERS, {FIRST: 1})
        site.replace_instances("two.example", ADDRESSES[3])
        site.expect(PROXIES, {SECOND: 1, THIRD: 1, ADDRESSES[3]: 2})
        site.expect(FORWARDERS, dict.fromkeys(ADDRESSES[1:4], 1))

        site.replace_instances(("two.example", {"group_id": "stable"}), ("one.example", {"group_id": "next"}))
        for percent, proxied, forwarded in (
            (10, {FIRST: 10, SECOND: 45, THIRD: 45}, [FIRST, SECOND, THIRD]),
            (0, {SECOND: 1, THIRD: 1}, [SECOND, THIRD]),
        ):
            command = ["canary", "set", "orders", "next", str(percent), "--reason=test", f"--server={site.url}"]
            subprocess.run([ARTEMIS_NODE.with_name("artemis"), *command], check=True, timeout=60)
            site.expect(PROXIES, proxied)
            site.expect(FORWARDERS, dict.fromkeys(forwarded, 1))

        site.replace_instances()
        until_none_reaches(site.callers)

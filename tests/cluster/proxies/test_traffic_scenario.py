"""Real proxies and the Python client send each backend the share of requests that ``artemis traffic`` reports."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import httpx
import pytest

from artemis.api.programs.cli import tools
from artemis.client import Check, Instance, ServiceTransport
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.regions import link
from jepsen_lite.registry import REGION
from jepsen_lite.waiting import eventually
from tests.cluster.calls import checked
from tests.support import programs
from tests.support.backends import METADATA, checked_backend, fetch
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PROXIES = ("Traefik", "Traefik as Consul", "Envoy", "HAProxy", "nginx")
REQUESTS = 40
TOLERANCE = 0.03
"""All callers rotate, so they differ from a share only by the incomplete last round."""


class Scenario:
    """Backends of the service ``orders``, and its callers.

    Each backend has a zone of its own name, so that ``artemis traffic`` has a row for each.
    """

    def __init__(self, stack, capsys):
        self._stack, self._capsys = stack, capsys
        self.backends, self.callers = {}, {}
        self._names = {}

    def start_backend(self, client, name, group, region_id=None):
        server = self.backends[name] = self._stack.enter_context(checked_backend())
        self._names[server.server_port] = name
        place = {"region_id": region_id, "zone_id": name, "group_id": group}
        url = f"http://{HOST}:{server.server_port}/"
        instance = Instance(service_id="orders", instance_id=name, url=url, metadata=METADATA, **place)
        client.register(instance, checks=[Check(type="http", url="/health", interval_ms=1_000, failures=1, passes=1)])

    def start_callers(self, client, cluster, dns_port, directory):
        for name in PROXIES:
            place = programs.Place(cluster, dns_port, directory / name.replace(" ", "-"), *free_ports(1))
            place.directory.mkdir()
            command = programs.COMMANDS[name](place)
            self._stack.enter_context(programs.running(place.directory, *command))
            self.callers[name] = partial(fetch, f"http://{HOST}:{place.port}/", host="orders.example")
        http = self._stack.enter_context(httpx.Client(transport=ServiceTransport(client), timeout=30))
        self.callers["ServiceTransport"] = lambda: http.get("http://orders/").json()

    def artemis(self, line):
        self._capsys.readouterr()
        code = tools.main(shlex.split(line))
        output = self._capsys.readouterr()
        assert code == 0, output.err
        return output.out

    def change(self, line):
        self.artemis(f"{line} --reason test")

    def reported(self):
        (rule,) = json.loads(self.artemis("traffic orders --json"))["rules"]
        return {each["zone_id"]: each["effective_share"] for each in rule["groups"] if each["effective_share"]}

    def expect(self, step, **percent):
        """Wait until ``artemis traffic`` reports these shares, then until every caller sends what it reports."""

        def is_reported():
            reported = self.reported()
            assert reported == pytest.approx({name: each / 100 for name, each in percent.items()})
            return reported

        reported = eventually(is_reported, f"{step}: the report")

        def follows(name):
            counts = Counter(self._names[self.callers[name]()] for _ in range(REQUESTS))
            sent = {backend: count / REQUESTS for backend, count in counts.items()}
            assert sent == pytest.approx(reported, abs=TOLERANCE), f"{name} sent {dict(counts)}"

        with ThreadPoolExecutor(len(self.callers)) as pool:
            waits = [pool.submit(eventually, partial(follows, name), f"{step}: {name}") for name in self.callers]
        assert not [str(wait.exception()) for wait in waits if wait.exception()]


def test_every_caller_sends_the_reported_shares(tmp_path, capsys, monkeypatch):
    programs.require_programs()
    (dns_port,) = free_ports(1)
    probes = ["--check-networks", "127.0.0.0/8"]
    arguments = ["--consul", "--dns-listen", f"{HOST}:{dns_port}", *probes]
    with contextlib.ExitStack() as stack:
        exporter = stack.enter_context(
            checked(StandardCluster(tmp_path / "eu", size=1, arguments=["--region", "eu", *probes]))
        )
        cluster = stack.enter_context(checked(StandardCluster(tmp_path / "here", size=1, arguments=arguments)))
        eu, here = (stack.enter_context(each.client()) for each in (exporter, cluster))
        link(exporter, cluster, REGION)
        cluster.log_in(monkeypatch)
        scenario = Scenario(stack, capsys)
        for name, group in (("s1", "stable"), ("s2", "stable"), ("n1", "next")):
            scenario.start_backend(here, name, group)
        scenario.start_backend(eu, "far", "default", "eu")
        scenario.start_callers(here, cluster, dns_port, tmp_path)

        scenario.change("canary set orders next 10")
        scenario.expect("canary of 10%", s1=45, s2=45, n1=10)
        scenario.change("canary set orders next 50")
        scenario.start_backend(here, "n2", "next", REGION)
        scenario.expect("canary of 50%, which gains a zone", s1=25, s2=25, n1=25, n2=25)
        scenario.change("pull-out orders s1")
        scenario.expect("drain", s2=50, n1=25, n2=25)
        scenario.change("bring-back orders s1")
        scenario.change("canary set orders next 0")
        scenario.expect("canary of 0%", s1=50, s2=50)

        scenario.change("canary set orders next 20")
        scenario.backends["s2"].healthy = False
        scenario.expect("failing check", s1=80, n1=10, n2=10)
        scenario.change("failover set orders --to eu --min-up 4")
        scenario.expect("failover", s1=40, far=40, n1=10, n2=10)
        scenario.change("canary rollback orders next")
        scenario.expect("rollback during the failover", s1=50, far=50)
        scenario.backends["s2"].healthy = True
        scenario.change("failover unset orders")  # test_failover.py waits the 30 s for one to end by itself
        scenario.expect("end of the failover", s1=50, s2=50)

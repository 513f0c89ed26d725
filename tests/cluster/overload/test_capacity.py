"""Real nodes warn before a loss would overload them, and give connections back after a restart. n1 has workers."""

from __future__ import annotations

import asyncio
import http.client
import re
import resource
import shlex
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack, closing
from pathlib import Path

import orjson
import pytest
from websockets.asyncio.client import connect

from artemis.api.config.machine import RESERVED_FILES
from artemis.client import AsyncArtemisClient, Instance
from jepsen_lite.cluster import HOST, Cluster, node_command
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.sockets import HEARTBEAT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

CONNECTIONS = 'artemis_limit_used{setting="connections_max"}'
APPLICATIONS = 30
URL = "http://10.0.0.1/"


class WithWorkers(Cluster):
    def command_of(self, node: str) -> list[str]:
        return super().command_of(node) + (["--readers=2"] if node == "n1" else [])


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory):
    arguments = ["--connections-max=120", "--client-percent-max=100", "--keep-alive-s=600"]
    with checked(WithWorkers(tmp_path_factory.mktemp("cluster"), arguments=arguments)) as cluster:
        yield cluster


def metric(cluster, node, name):
    found = re.search(rf"^{re.escape(name)} (.*)", cluster.text(node, "/metrics", 30), re.MULTILINE)
    return float(found[1]) if found else 0


def keep_alive(stack, cluster, node):
    """Make a request on a new connection that stays open, and return its status."""
    connection = stack.enter_context(closing(http.client.HTTPConnection(HOST, cluster.addresses[node].http_port, 60)))
    connection.request("GET", "/api/status/report")
    response = connection.getresponse()
    response.read()
    return response.status


def capacity_warnings(cluster, node):
    report = orjson.loads(cluster.text(node, "/api/status/report", 30))
    warnings = [text.partition(";")[0] for text in report["warnings"] if "capacity" in text]
    return [text.replace("about 116", "about 115") for text in warnings]  # a sample may count the polling connection


def test_status_console_and_metrics_warn_while_a_loss_would_overload_a_member(cluster):
    # 85 + 60 / 2. Until members that have just started report their load, a warning may come and go with an estimate.
    warning = "capacity: if n2 is lost, n1 needs about 115 of connections_max = 120"
    with ExitStack() as stack:
        for node in ["n1"] * 85 + ["n2"] * 60:
            keep_alive(stack, cluster, node)
        for node in cluster.ids:
            until(lambda node=node: capacity_warnings(cluster, node), equals=[warning])
        ratio = 'artemis_limit_projected_ratio{of="node",setting="connections_max"}'
        until(lambda: metric(cluster, "n1", ratio), equals=pytest.approx(115 / 120, abs=0.01))
        assert "if n2 is lost, n1 needs" in cluster.text("n3", "/ui/", 30)
        command = [Path(sys.executable).with_name("artemis"), "status", "--server", cluster.addresses["n3"].url]
        status = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert status.stdout.count("if n2 is lost, n1 needs") == 1, status.stdout
    until(lambda: capacity_warnings(cluster, "n3"), equals=[])


def was_moved(watch):
    return watch.close_code == 1013 and watch.close_reason.startswith("rebalancing")


@pytest.mark.anyio
async def test_clients_return_to_a_restarted_member_and_lose_nothing(cluster):
    urls = [address.url for address in cluster.addresses.values()]
    cluster.kill("n3")
    await asyncio.to_thread(cluster.leader)
    async with AsyncExitStack() as stack:
        # The WebSockets are the oldest connections of both nodes, so they are the first to be considered.
        bases = [url.replace("http", "ws") for url in urls[:2]]
        javas = [await stack.enter_async_context(connect(base + HEARTBEAT)) for base in bases]
        watches = [await stack.enter_async_context(connect(f"{base}/api/watch?since=now&services=a")) for base in bases]
        clients = [await stack.enter_async_context(AsyncArtemisClient(urls)) for _ in range(APPLICATIONS)]
        for number, client in enumerate(clients):
            await client.register(Instance(service_id="fleet", instance_id=f"i{number}", url=URL), ttl_ms=60_000)
        views = [await client.follow("fleet") for client in clients]
        # With these, both nodes have more than their share wherever the clients are.
        for node in ["n1", "n2"] * 40:
            await asyncio.to_thread(keep_alive, stack, cluster, node)

        cluster.restart("n3")
        await asyncio.to_thread(until, lambda: any(map(was_moved, watches)), "a watch is moved", 180)
        await asyncio.to_thread(until, lambda: metric(cluster, "n3", CONNECTIONS) >= 12, seconds=180)

        assert {each.close_reason.split()[-1] for each in filter(was_moved, watches)} == {urls[2]}
        for java in javas:
            await (await java.ping())
        await clients[0].register(Instance(service_id="fleet", instance_id="late", url=URL))
        sizes = {APPLICATIONS + 1}
        await asyncio.to_thread(until, lambda: {len(view.instances) for view in views}, equals=sizes)
        history = orjson.loads(cluster.text("n2", "/api/history?service=fleet", 30))
        assert {event["event"] for event in history["events"]} == {"registered"}


def test_workers_together_serve_more_connections_than_one_process_has_files(tmp_path):
    files = min(RESERVED_FILES + 30, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    command = ["sh", "-c", f'ulimit -n {files} && exec {shlex.join(node_command())} "$@"', "sh"]
    arguments = ["--readers=2", "--client-percent-max=100"]
    with checked(Cluster(tmp_path, size=1, command=command, arguments=arguments)) as cluster, ExitStack() as stack:
        until(lambda: (metric(cluster, "n1", "artemis_readers"), metric(cluster, "n1", CONNECTIONS)), equals=(2, 1))
        assert {keep_alive(stack, cluster, "n1") for _ in range(59)} == {200}
        until(lambda: metric(cluster, "n1", CONNECTIONS), equals=60)
        assert metric(cluster, "n1", "process_open_fds") < 30 + 40, "no worker has more than its half"
        until(lambda: keep_alive(stack, cluster, "n1"), equals=503)

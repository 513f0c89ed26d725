"""A client calls many services by name, and reaches the registry through a proxy with its default limit on URLs."""

import contextlib
import socket
from functools import partial

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance
from artemis.client.base import nodes_of
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import until
from tests.support import programs
from tests.support.callers import CALLERS, Server
from tools.local_cluster import LocalCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NAMES = [f"payments-settlement-reconciliation-service-{number:03}" for number in range(400)]
"""19 kB in a URL. nginx accepts 8 KiB, and HAProxy 15 KiB."""
LEASE = {"lease_ttl_ms": 600_000}


def nginx(directory, port, node):
    location = f"location / {{ proxy_pass http://{node}; proxy_http_version 1.1; }}"
    return programs.nginx_command(directory, f"server {{ listen {HOST}:{port}; {location} }}")


def haproxy(directory, port, node):
    timeouts = "".join(f"  timeout {name} 60s\n" for name in ("connect", "client", "server"))
    config = directory / "haproxy.cfg"
    config.write_text(f"listen registry\n  mode http\n{timeouts}  bind {HOST}:{port}\n  server n1 {node}\n")
    return ["haproxy", "-db", "-f", str(config)]


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("library", ["httpx", "aiohttp"])
@pytest.mark.parametrize("proxy", [nginx, haproxy])
def test_all_services_stay_current_and_outlast_an_outage(tmp_path, caplog, proxy, library):
    (port,) = free_ports(1)
    kind = CALLERS[library]
    client = partial(AsyncArtemisClient if kind.is_async else ArtemisClient, [f"http://{HOST}:{port}"])
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(tmp_path / "node", size=1, arguments=["--no-rate-limiting"]))
        url = cluster.urls["n1"]

        def move_all_to(name):
            server = Server(name)
            stack.callback(server.stop)
            fields = [Instance(service_id=each, instance_id="i", url=server.url).to_dict() for each in NAMES]
            with ArtemisClient([url]) as owner:
                owner.request("/api/registry/register", body={"instances": [LEASE | each for each in fields]})

        def responses(caller):
            return {caller.get(f"http://{name}/").text for name in NAMES}

        move_all_to("first")
        with programs.running(tmp_path, *proxy(tmp_path, port, url.removeprefix("http://"))):
            until(lambda: socket.create_connection((HOST, port)).close() is None, ignoring=OSError)
            caller = kind(stack, client)
            nodes_of(caller.client).disable_discovery()  # the node's own URL would bypass the proxy
            assert responses(caller) == {"first"}
            until(lambda: len(caller.client._parts.followed._shards._shards) > 1)
            move_all_to("second")
            until(lambda: responses(caller), equals={"second"})
            assert "their watch is refused" not in caplog.text
        assert responses(caller) == {"second"}

"""The registries that an estate runs against: three servers each, at their default settings."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from benchmarks.consul import Consul
from benchmarks.eureka_api import EUREKA_DEFAULTS, eureka_version
from benchmarks.spring.estate import Registry
from jepsen_lite.cluster import HOST, Cluster, free_ports
from tests.support import old_servers, spring
from tools.releases import Release

EUREKA_HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
"""A Eureka server tells its peers from itself by their host."""
EUREKA_HEAP_MB = 1_024


@contextlib.contextmanager
def artemis(directory: Path, release: Release | None) -> Iterator[Registry]:
    """A release, or this checkout."""
    command = None if release is None else [str(release.install() / "artemis-node")]
    flags = ("--log-level=warning", "--consul", "--check-networks=127.0.0.0/8")
    with Cluster(directory, command=command, arguments=flags) as cluster:
        yield _registry_of("Artemis" if release is None else f"Artemis {release.version}", cluster)


@contextlib.contextmanager
def consul(directory: Path) -> Iterator[Registry]:
    with Consul(directory, 0) as cluster:
        yield _registry_of(f"Consul {Consul.version()}", cluster)


def _registry_of(name: str, cluster: Cluster) -> Registry:
    cluster.leader()
    addresses = [(HOST, address.http_port) for address in cluster.addresses.values()]
    return Registry(name, addresses, [process.pid for process in cluster.nodes.values()])


@contextlib.contextmanager
def eureka(directory: Path) -> Iterator[Registry]:
    directory.mkdir()
    addresses = list(zip(EUREKA_HOSTS, free_ports(len(EUREKA_HOSTS)), strict=True))
    peers = ",".join(f"http://{host}:{port}/eureka/" for host, port in addresses)
    settings = {
        **spring.EUREKA_SERVER,
        **EUREKA_DEFAULTS,
        "eureka.server.retention-time-in-m-s-in-delta-queue": 180_000,
        "eureka.server.delta-retention-timer-interval-in-ms": 30_000,
        "eureka.client.service-url.defaultZone": peers,
    }
    with contextlib.ExitStack() as stack:
        pids = []
        for host, port in addresses:
            own = {"server.address": host, "eureka.instance.hostname": host}
            program = spring.Program("eureka-server", port, directory, settings | own)
            # The tests' flags trade throughput for a quick start.
            words = [word for word in program.command if word not in spring.QUICK]
            program.command = tuple(f"-Xmx{EUREKA_HEAP_MB}m" if word.startswith("-Xmx") else word for word in words)
            stack.enter_context(old_servers.OldRegistry("eureka", program, port, "/eureka", "/apps", host).running())
            pids.append(program.pid)
        yield Registry(f"Eureka {eureka_version()}", addresses, pids)

"""Real programs follow the registry side by side, with the configuration that the manual shows."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson
import pytest

from artemis.client import Instance
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import eventually, until
from tests.cluster.calls import checked
from tests.support.backends import METADATA, Look, backend, fetch, through
from tests.support.hostile import hostile_instances
from tests.support.programs import COMMANDS, Place, require_programs, running
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OUTAGE_S = 8.0
"""Longer than the lease of a living instance, and than the longest interval at which a program asks."""
LEASE_MS = 3_000


def scraped(port: int) -> Look:
    """What Prometheus scrapes."""

    def look() -> set[int]:
        found = fetch(f"http://{HOST}:{port}/api/v1/targets")["data"]["activeTargets"]
        return {int(each["labels"]["instance"].split(":")[1]) for each in found if each["labels"]["job"] == "services"}

    return look


class Story:
    """A cluster, and what each program sees of the service ``orders``."""

    def __init__(self, cluster: StandardCluster, programs: dict[str, Look]) -> None:
        self._cluster = cluster
        self._programs = programs

    def call(self, operation: str, port: int, **fields: object) -> None:
        """Change the instance at ``port``."""
        key = {"region_id": "lab", "service_id": "orders", "instance_id": f"o-{port}"}
        if operation in ("pull-out", "bring-back"):
            self._cluster.manage(f"/api/{operation}", {"instance": key, "by": "ann", "reason": "a test"})
        else:
            self.register([{**key, "ip": HOST, "port": port, "metadata": METADATA, **fields}])

    def register(self, instances: list[dict[str, Any]]) -> None:
        answer = orjson.loads(self._cluster.manage("/api/registry/register", {"instances": instances}))
        assert answer["response_status"]["status"] == "success", answer

    def lists(self, ports: set[int]) -> None:
        """Assert that look-ups find just these instances."""
        found = orjson.loads(self._cluster.text("n1", "/api/discovery/service?service_id=orders", 10))["service"][
            "instances"
        ]
        assert {f"o-{port}" for port in ports} == {each["instance_id"] for each in found}

    def all_see(self, ports: set[int], what: str) -> None:
        """Wait until every program uses just ``ports``, and print how long each took."""
        began, took = time.monotonic(), dict[str, float]()

        def agree() -> None:
            for name in self._programs.keys() - took.keys():
                with contextlib.suppress(OSError):
                    if self._programs[name]() == ports:
                        took[name] = round(time.monotonic() - began, 1)
            assert took.keys() == self._programs.keys(), f"not {self._programs.keys() - took.keys()}"

        eventually(agree, what)
        print(f"{what}: {dict(sorted(took.items()))}")  # noqa: T201

    def all_keep(self, ports: set[int], seconds: float) -> None:
        """For some time, no program loses one of ``ports`` or has another one."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for name, look in self._programs.items():
                assert look() == ports, name
            time.sleep(0.2)


@contextlib.contextmanager
def programs(cluster: StandardCluster, dns_port: int, directory: Path) -> Iterator[dict[str, Look]]:
    """All programs, each with the port where it listens."""
    with contextlib.ExitStack() as stack:
        found: dict[str, Look] = {}
        for name, command in COMMANDS.items():
            (port,) = free_ports(1)
            own = directory / name.replace(" ", "-")
            own.mkdir()
            stack.enter_context(running(own, *command(Place(cluster, dns_port, own, port))))
            found[name] = scraped(port) if name == "Prometheus" else through(port)
        yield found


def test_programs_follow_an_instance_and_keep_the_living_through_an_outage(tmp_path: Path) -> None:
    require_programs()
    (dns_port,) = free_ports(1)
    cluster = StandardCluster(tmp_path / "cluster", arguments=("--consul",))
    cluster.nodes["n1"].command += ("--dns-listen", f"{HOST}:{dns_port}")
    with checked(cluster), backend() as first, backend() as second, programs(cluster, dns_port, tmp_path) as found:
        story = Story(cluster, found)
        with cluster.client() as client:
            living = Instance(
                service_id="orders", instance_id=f"o-{first}", url=f"http://{HOST}:{first}/", metadata=METADATA
            )
            client.register(living, ttl_ms=LEASE_MS)
            story.register(hostile_instances(100))
            story.all_see({first}, "hostile instances hide no good one")
            story.call("register", second, lease_ttl_ms=600_000)
            story.all_see({first, second}, "an instance comes")
            story.call("pull-out", second)
            story.all_see({first}, "it is taken out of traffic")
            story.call("bring-back", second)
            story.all_see({first, second}, "it returns")
            story.call("register", second, lease_ttl_ms=1_000)
            eventually(lambda: story.lists({first}), "its lease ends")
            story.all_see({first}, "it dies")

            cluster.kill("n2", "n3")
            story.all_keep({first}, OUTAGE_S)
            cluster.kill("n1")
            cluster.restart("n1")
            eventually(lambda: refused(cluster), "a node that has just started cannot tell")
            story.all_keep({first}, 2.0)
            cluster.heal()
            story.call("register", second, lease_ttl_ms=600_000)
            story.all_see({first, second}, "programs follow again")

            story.call("pull-out", second)
            story.all_see({first}, "one instance is left")
        # The client has unregistered it. tests/cluster/deploying does this to the other callers.
        until(found["Prometheus"], "Prometheus drops the last instance", equals=set())


def refused(cluster: StandardCluster) -> None:
    """Assert that the first node has refused to answer since its start."""
    assert 'operation="prometheus",outcome="http-503"' in cluster.text("n1", "/metrics")

"""Real members in network namespaces return at new addresses, while their names are stale or DNS does not respond."""

from __future__ import annotations

import itertools
import json
import subprocess

import pytest

from artemis.consensus.transport import address_cache
from jepsen_lite.namespaces import NETWORK, NOBODY, NamespaceCluster, obstacle
from jepsen_lite.registry import REGISTER, instance, instances_body
from jepsen_lite.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NAME_SERVER = f"{NETWORK}.250"
"""An address on the cluster's own bridge that takes every packet and never responds."""


class NamedCluster(NamespaceCluster):
    """Members know each other by names, which resolve through a hosts file that never learns of new addresses."""

    def __init__(self, directory):
        self._numbers = itertools.count(100)
        super().__init__(directory)
        self.hosts = directory / "hosts"
        self.hosts.write_text("".join(f"{ip} {node}.test\n" for node, ip in self._ips.items()))
        (directory / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\noptions timeout:3 attempts:1\n")

    def command_of(self, node):
        command = super().command_of(node)
        peers = ",".join(f"{name}={name}.test:{port}" for name, port in self.raft_ports(node).items())
        command[command.index("--peers") + 1] = peers
        command[command.index("--raft-listen") + 1] = f"0.0.0.0:{self.addresses[node].raft_port}"
        # ``ip netns exec`` gives the process a mount namespace of its own.
        mount = 'mount --bind "$0/hosts" /etc/hosts && mount --bind "$0/resolv.conf" /etc/resolv.conf && exec "$@"'
        return [*command[:4], "sh", "-c", mount, str(self.directory), *command[4:]]

    def move(self, node):
        """Give a stopped member a new address."""
        self._ips[node] = f"{NETWORK}.{next(self._numbers)}"
        for arguments in (
            "address flush dev raft",
            f"address add {self._ips[node]}/24 dev raft",
            f"neighbour replace {NAME_SERVER} dev raft lladdr {NOBODY} nud permanent",
        ):
            subprocess.run(["ip", "-n", self._namespaces[node], *arguments.split()], check=True)

    def wait_until_addresses_are_stored(self, node):
        path = self.data_dir(node) / address_cache.FILE
        expected = {f"{name}.test": ip for name, ip in self._ips.items() if name != node}
        until(lambda: path.exists() and json.loads(path.read_text() or "{}") == expected)

    def passes_probe(self, node):
        return self.text(node, "/readyz?stale") == "ok"

    def writes(self, node):
        response = self.probe(node, "POST", REGISTER, instances_body([instance("moved", "a")]), timeout_s=5)
        return response is not None and response[0] == 200 and "x-artemis-outcome" not in response[1]


def test_members_that_return_at_new_addresses_need_no_dns(tmp_path):
    if reason := obstacle():
        pytest.skip(f"no network namespaces: {reason}")
    with NamedCluster(tmp_path) as cluster:
        members = json.loads(cluster.text("n1", "/api/status/report", 30))["members"]

        # Two return with stale names, and only the survivor can introduce them to each other.
        cluster.kill("n2", "n3")
        for node in ("n2", "n3"):
            cluster.move(node)
            cluster.restart(node)
        until(lambda: cluster.writes("n1"))
        until(lambda: all(map(cluster.passes_probe, cluster.ids)))
        cluster.wait_until_addresses_are_stored("n1")
        cluster.kill("n1")
        until(lambda: cluster.writes("n2"))

        # The third returns while DNS does not respond.
        cluster.hosts.write_text("")
        cluster.move("n1")
        cluster.kill("n3")
        cluster.restart("n1")
        until(lambda: cluster.passes_probe("n1") and cluster.writes("n1"))
        log = tmp_path / "n1.log"
        until(lambda: "cannot resolve n3.test, the host name of n3" in log.read_text())
        assert "never retrieved" not in log.read_text()

        now = json.loads(cluster.text("n1", "/api/status/report", 30))["members"]
        assert [member["address"] for member in now] == [member["address"] for member in members]

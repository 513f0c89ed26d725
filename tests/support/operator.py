"""An operator who changes the members of a real cluster."""

from __future__ import annotations

import json
import shlex
import shutil

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import HOST
from jepsen_lite.waiting import until


class Operator:
    """Runs ``artemis`` against the nodes of a cluster, and starts them with the settings it chooses."""

    def __init__(self, cluster, capsys):
        self.cluster = cluster
        self._capsys = capsys

    def run(self, node, *command):
        """Return the exit code and both output streams."""
        self._capsys.readouterr()
        token = self.cluster.data_dir(node) / "admin-token"
        code = tools.main([*command, "--server", self.cluster.addresses[node].url, "--token-file", str(token)])
        return code, *self._capsys.readouterr()

    def report(self, node):
        return json.loads(self.cluster.text(node, "/api/status/report") or "{}")

    def address(self, node):
        return f"{HOST}:{self.cluster.addresses[node].raft_port}"

    def register(self, node, instance_id):
        instance = {"service_id": "orders", "instance_id": instance_id, "ip": HOST, "port": 1, "status": "up"}
        place = {"region_id": "r", "zone_id": "z", "url": "http://127.0.0.1:1"}
        body = json.dumps({"instances": [instance | place]}).encode()
        return self.cluster.probe(node, "POST", "/api/registry/register", body, timeout_s=10)[1]

    def start_alone(self, node, *flags):
        self.cluster.restart(node, "--peers", f"{node}={self.address(node)}", *flags)

    def add(self, via, node, *flags):
        """Add ``node``, start it with the printed command, and promote it. Return the warnings of ``member add``."""
        code, start, warnings = self.run(via, "member", "add", node, self.address(node))
        assert code == 0
        self.cluster.restart(node, *shlex.split(start)[1:], *flags)
        self.cluster.wait_ready([node])
        until(lambda: self.run(via, "member", "promote", node)[0] == 0)
        return warnings

    def empty(self, *nodes):
        for node in nodes:
            shutil.rmtree(self.cluster.data_dir(node))

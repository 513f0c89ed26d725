"""Runs ``artemis apply`` and ``artemis export`` against a node in process."""

from __future__ import annotations

import json
import shlex

import httpx

from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import AccessSettings, CheckSettings, HttpSettings
from artemis.api.programs.cli import api_client, tools
from artemis.client import ArtemisClient, RetryPolicy
from artemis.commands import LOG_FORMAT
from tests.support.http import ADMIN, Api
from tests.support.linked_node import LinkedNode
from tests.support.loopback import LoopbackCluster

SETTINGS = HttpSettings(
    region_id="lab",
    consul=True,
    rate_limiting=False,
    access=AccessSettings(mode="enforce"),
    checks=CheckSettings(networks=(IpNetwork("127.0.0.0/8"),)),
)


class Site(LinkedNode):
    """A node, and the command ``artemis`` in the current directory."""

    def __init__(self, monkeypatch, capsys, *regions):
        super().__init__(*regions, settings=SETTINGS)
        self._monkeypatch, self._capsys = monkeypatch, capsys
        self.credentials = ADMIN
        self.before_request = lambda request: None

    def use_log_format(self, log_format):
        """Start again with an empty cluster that uses this format."""
        self.cluster = LoopbackCluster("n1", log_format=log_format)
        self.node = self.cluster["n1"]
        self.api = Api(self.node, SETTINGS)

    def finish_upgrade(self):
        self.cluster.log_format = LOG_FORMAT
        self.cluster.advance(0)

    def run(self, line, code=0):
        """Run a command, and return its stdout followed by its stderr."""
        self._monkeypatch.setattr(api_client, "_new_client", self._connect)
        actual = tools.main(shlex.split(line))
        self.stdout, stderr = self._capsys.readouterr()
        assert actual == code, self.stdout + stderr
        return self.stdout + stderr

    def refused(self, line, code=2):
        """Run a command that must fail without a write."""
        entries = len(self.cluster.log)
        printed = self.run(line, code)
        assert len(self.cluster.log) == entries
        assert "nothing was changed" in printed
        return printed

    def assert_matches(self, arguments):
        entries = len(self.cluster.log)
        assert ": no changes" in self.run(f"apply {arguments} --dry-run")
        assert ": no changes" in self.run(f"apply {arguments}")
        assert len(self.cluster.log) == entries

    def post(self, path, **body):
        response = self.api.send("POST", f"/api/{path}", body=body, headers=ADMIN)
        assert "x-artemis-outcome" not in response.headers, response.text
        return response.json()

    def get(self, path):
        return self.api.send("GET", f"/api/{path}", headers=ADMIN).json()

    def lookup(self, service_id):
        """The instances that a client gets, by id."""
        found = self.post("discovery/lookup", discovery_configs=[{"service_id": service_id}])["services"][0]
        return {each["instance_id"]: each for each in found["instances"]}

    def shares(self, service_id):
        """The share of the requests that each group gets under the first rule, in percent."""
        shares = {}
        for group in self.get(f"traffic?service={service_id}")["rules"][0]["groups"]:
            shares[group["group_id"]] = shares.get(group["group_id"], 0) + 100 * group["effective_share"]
        return {name: round(share) for name, share in shares.items()}

    def keys(self):
        return {name: entry.value for name, entry in self.node.registry.keys.by_name.items()}

    def _connect(self, *_):
        policy = RetryPolicy(attempts_max=2)
        return ArtemisClient(["http://node.test"], policy=policy, transport=httpx.MockTransport(self._handle))

    def _handle(self, request):
        self.before_request(request)
        path, headers = request.url.raw_path.decode(), {**request.headers, **self.credentials}
        response = self.api.send(request.method, path, content=request.content, headers=headers)
        headers = {name: value for name, value in response.headers.items() if name != "content-encoding"}
        return httpx.Response(response.status_code, headers=headers, stream=httpx.ByteStream(response.content))


def write(directory, name="set.json", /, **sections):
    directory.mkdir(parents=True, exist_ok=True)
    (directory / name).write_text(json.dumps(sections, indent=1))


def instance(name="db-1", service_id="db", **fields):
    return {"service_id": service_id, "instance_id": name, "url": f"tcp://127.0.0.1:{5000 + len(name)}", **fields}


def rule(service_id="db", name="canary", **weights):
    groups = [{"group_id": group, "weight": weight} for group, weight in weights.items()]
    return {"service_id": service_id, "name": name, "groups": groups}

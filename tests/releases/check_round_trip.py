"""A secure cluster is upgraded with a hold, rolled back, upgraded again and finalized, under load.

``make upgrade-test`` runs this file. Its name keeps it out of the other tiers.
"""

import json
import re
import shutil
from contextlib import closing

import httpx
import pytest

from artemis.client import ArtemisClient, RetryPolicy
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from jepsen_lite.cluster import HOST, READY_S, free_ports
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.content import assert_same_registry
from tests.releases.installation import FLAGS, TIMEOUT_S, Installation, Node
from tests.releases.load import NAME, Load
from tests.releases.writes import Writer, instance
from tools.local_cluster import LocalCluster
from tools.releases import previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


class Operator:
    """Follows ``docs/upgrading.md`` on three members with TLS and tokens. n2 has a worker."""

    def __init__(self, directory, release, current):
        self.version = release.version
        self.old = Installation(release.install())
        self.new = current
        older = self.old.bin / "artemis-node"
        flags = [flag for flag in FLAGS if not flag.startswith(("--access", "--watch-wait"))]
        self.cluster = LocalCluster(
            directory, secure=True, older=older, arguments=flags, environment=current.environment
        )
        self.urls = {name: url.replace("http:", "https:") for name, url in self.cluster.urls.items()}
        self.ca_file = str(directory / "n1-ca.pem")
        self.probe_address = f"{HOST}:{free_ports(1)[0]}"
        self.http = httpx.Client(base_url=self.urls["n1"], verify=self.cluster.tls, timeout=TIMEOUT_S, trust_env=False)

    def start(self):
        for name, process in self.cluster.nodes.items():
            self.cluster.change_version(name)
            process.environment["ARTEMIS_CONFIG"] = str(self.configure(name, hold=False))
        self.cluster.start()
        self.token = self.create_token("operator", "admin")
        self.http.headers = {"authorization": f"Bearer {self.token}", "x-artemis-timeout-ms": "30000"}
        for name in self.urls:
            until(lambda name=name: self.accepts(name, self.token), "the token is replicated")

    def close(self):
        self.http.close()
        self.cluster.close()

    def configure(self, name, *, hold):
        lines = {"n1": [f'probe_listen = "{self.probe_address}"'], "n2": ["readers = 1"], "n3": []}[name]
        if hold:
            lines.append(f'upgrade_hold = "{self.version}"')
        path = self.cluster.directory / f"{name}.toml"
        path.write_text("\n".join(lines))
        return path

    def create_token(self, name, permission):
        return json.loads(self.cluster.manage("/api/tokens/create", {"id": name, "right": permission}))["token"]

    def accepts(self, name, token):
        return self.http.get(f"{self.urls[name]}/api/services", headers={"authorization": f"Bearer {token}"}).is_success

    def artemis(self, *arguments, members=("n1", "n2", "n3")):
        servers = ",".join(self.urls[name] for name in members)
        variables = {"ARTEMIS_SERVERS": servers, "ARTEMIS_TOKEN": self.token, "ARTEMIS_CACERT": self.ca_file}
        return self.new.run("artemis", "--timeout=60s", *arguments, **variables)

    def healthy_status(self):
        def output():
            done = self.artemis("status")
            return done.stdout if done.returncode == 0 else None

        return until(output, "artemis status exits with 0")

    def report(self, name):
        return self.http.get(f"{self.urls[name]}/api/status/report").json()

    def formats(self):
        return {self.report(name)["log_format"] for name in self.urls}

    @property
    def node(self):
        """n1, for ``Writer`` and ``reads``. Health checks probe its URL, which therefore has no TLS."""
        installation = self.old if self.cluster.is_older("n1") else self.new
        data_dir, log_path = self.cluster.data_dir("n1"), self.cluster.nodes["n1"].log_path
        return Node(
            installation, f"http://{self.probe_address}", data_dir, log_path, self.token, self.http, self.cluster.tls
        )

    def registry(self):
        """The responses that describe the registry, except those that the load changes."""
        return {label: each for label, each in reads.read_registry(self.node).items() if NAME not in each.text}

    def switch_version(self, name):
        """Restart a member with the other version. The setting arrives and leaves with the new one."""
        self.cluster.stop(name)
        self.cluster.change_version(name)
        self.configure(name, hold=not self.cluster.is_older(name))
        self.cluster.restart(name)
        self.wait_until_digests_agree()

    def replace_disk(self, name):
        self.cluster.kill(name)
        shutil.rmtree(self.cluster.data_dir(name))
        self.cluster.restart(name, "--rejoin")
        self.wait_until_digests_agree()

    def wait_until_digests_agree(self):
        """Wait until each member has matched a quorum anew, which the only one of its version can do only by comparing
        digests with the other version."""
        self.cluster.wait_ready()
        index = max(self.report(name)["applied_index"] for name in self.urls)
        for name, process in self.cluster.nodes.items():
            process.wait_until(lambda name=name: self._verified_index(name) > index, "matches a quorum", READY_S)

    def _verified_index(self, name):
        found = re.search(r"matched a quorum's at entry (\d+)", self.cluster.text(name, "/readyz?verbose"))
        return int(found[1]) if found else 0


def test_an_upgrade_is_tried_rolled_back_repeated_and_finalized(current, exporter_port, tmp_path):
    with closing(Operator(tmp_path, previous_release(), current)) as operator:
        operator.start()
        urls = list(operator.urls.values())
        patient = RetryPolicy(budget_s=60, attempts_max=100)
        client = ArtemisClient(urls, verify=operator.ca_file, token=operator.token, policy=patient)
        with Load(client) as load:
            round_trip(operator, load, exporter_port)
            load.assert_nothing_was_lost()
    for process in operator.cluster.nodes.values():
        assert not re.findall(r".*(?:quarantine|differs|Traceback).*", process.log_path.read_text("utf-8"))


def check_history(operator):
    """The history has the events of the first upgrade, and those of the rollback."""

    def history(service):
        found = operator.http.get("/api/history", params={"service": service, "limit": 1_000}).json()
        return None if "degraded" in found else found

    def recorded_ms(found):
        """Events that come from the registry's state, and not from the history's file, lack ``serving``."""
        return [event["at"] for event in found["events"] if "serving" in event]

    assert min(recorded_ms(until(lambda: history("stock")))) > 0
    assert len(recorded_ms(until(lambda: history("rolled-back")))) == 2


def round_trip(operator, load, exporter_port):
    cluster = operator.cluster
    held_format = PREVIOUS_FORMAT

    def upgrade():
        for name in cluster.ids:
            operator.switch_version(name)
            load.make_progress()
        assert operator.formats() == {held_format}
        assert f"you can roll back to version {operator.version}" in operator.healthy_status()

    # The release writes every kind of state, and a snapshot of it.
    writer = Writer(operator.node, exporter_port)
    writer.changes("billing", 1)
    revoked = operator.create_token("revoked", "read")
    writer.force_snapshot()
    upgrade()

    # The new version writes every kind into its snapshots, sends one to a replaced member, and repeats them in the log.
    writer = Writer(operator.node, exporter_port)
    writer.changes("stock", 2)
    writer.force_snapshot()
    operator.replace_disk("n3")
    writer.sweep("fleet")
    writer.changes("orders", 3)
    writer.mass_expiry()
    writer.by_key("unregister", [instance("silent", name) for name in writer.listed("silent")])
    created = operator.create_token("created", "read")
    writer.send("POST", "/api/tokens/delete", {"id": "revoked"})
    writer.wait_for_stale_links()
    registry = operator.registry()

    # Roll back. The first member crashes, as it might if the new version has a fault.
    cluster.kill("n3")
    for name in reversed(cluster.ids):
        cluster.stop(name)
        replayed = operator.old.replay(cluster.data_dir(name), name)
        assert replayed == operator.new.replay(cluster.data_dir(name), name)
        assert {"Manage", "RegisterChecked", "Acquire", "MovePrimary"} <= set(replayed["commands"])
        operator.switch_version(name)
        load.make_progress()
        assert operator.report(name)["version"] == operator.version
        assert operator.accepts(name, created)
        assert not operator.accepts(name, revoked)
    assert_same_registry(operator.registry(), registry)  # in this order, because the new version may add fields
    writer = Writer(operator.node)
    writer.register(instance("rolled-back", "a"))
    writer.by_key("unregister", [instance("rolled-back", "a")])
    writer.force_snapshot()
    upgrade()
    check_history(operator)

    # The last hold keeps the format, and its removal finalizes the upgrade without a restart.
    for name in cluster.ids:
        assert operator.formats() == {held_format}
        operator.configure(name, hold=False)
        assert operator.artemis("config", "reload", members=[name]).stdout == "applied: upgrade_hold\n"
        operator.wait_until_digests_agree()
    until(operator.formats, equals={LOG_FORMAT})
    assert "upgrade" not in operator.healthy_status()
    assert_same_registry(registry, operator.registry())
    Writer(operator.node).force_snapshot()
    cluster.kill("n1")
    cluster.restart("n1")
    operator.wait_until_digests_agree()
    load.make_progress()

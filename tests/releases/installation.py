"""An installed version of Artemis, used only from outside: through its programs and over HTTP."""

import contextlib
import json
import os
import ssl
import subprocess
import sys
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import Address
from jepsen_lite.waiting import until
from tools.local_cluster import LocalCluster
from tools.releases import Release, ReleaseUnavailable, releases

WORKING_TREE = Release("", "unreleased")
"""Stands in for the next release, so that the writes and reads of its new features work before it is published."""

TIMEOUT_S = 120
CONTEXT = "/servlet"
MEMBERS = "/api/cluster/up-registry-nodes"
FLAGS = (
    "--region=local",
    "--zone=z1",
    f"--contexts={CONTEXT}",
    "--no-rate-limiting",
    "--watch-wait-ms-max=500",
    "--protection-hold-ms=86400000",
    "--consul",
    "--access=warn",
    "--check-networks=127.0.0.1",
)
"""Flags of the nodes under test. A version is given those that it has."""


def as_cases(chosen):
    """Return a pytest parameter for each of these releases. Those before the previous one are repetitions."""
    older = releases()[:-1]
    return [pytest.param(it, id=it.version, marks=pytest.mark.repetition if it in older else ()) for it in chosen]


@dataclass
class Installation:
    """The programs in ``bin``, run with the extra variables in ``environment``."""

    bin: Path = Path(sys.executable).parent
    environment: dict = field(default_factory=lambda: {"PYTHONPATH": ""})
    """An inherited ``PYTHONPATH`` could make a release run the current code."""

    def variables(self, **extra):
        """The environment of a process that uses this installation."""
        path = {"PATH": f"{self.bin}{os.pathsep}{os.environ['PATH']}"}
        return os.environ | path | self.environment | extra

    def run(self, program, *arguments, cwd=None, **environment):
        return subprocess.run(
            [program, *arguments],
            # Not the repository, from which Python would import the current ``artemis``.
            cwd=cwd or self.bin,
            env=self.variables(**environment),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    @cached_property
    def declared(self):
        """The client's names and signatures, and the commands, flags and settings (``introspect.py``)."""
        return _introspect(self.bin, self.environment.get("PYTHONPATH", ""))

    def has_command(self, name):
        return f"command artemis {name}" in self.declared

    def has_flag(self, command, flag):
        return f"flag artemis {command} {flag}" in self.declared

    def replay(self, data_dir, node_id):
        """Apply the log of a stopped member to its snapshot, and describe the states (``replay.py``)."""
        done = self.run("python", Path(__file__).with_name("replay.py"), data_dir, node_id)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    @property
    def flags(self):
        """Those of ``FLAGS`` that this version has."""
        return [flag for flag in FLAGS if f"flag artemis-node {flag.partition('=')[0]}" in self.declared]

    @contextlib.contextmanager
    def node(self, directory, ports, *flags, without=None):
        """Run a single-node cluster on the data in ``directory / "n1"``, and kill it at the end."""
        known = [flag for flag in self.flags if flag.partition("=")[0] != without]
        cluster = LocalCluster(
            directory,
            addresses=[Address(http_port=ports[0], raft_port=ports[1])],
            command=[str(self.bin / "artemis-node")],
            arguments=[*known, *flags],
            environment=self.environment,
        )
        process = cluster.nodes["n1"]
        if "flag artemis-node --bootstrap" not in self.declared:
            process.command = tuple(word for word in process.command if word != "--bootstrap")
        with cluster:
            with self.client_of(cluster, "n1") as node:
                # 0.1.0 and 0.2.0 are ready up to 0.2 s before they announce their URL, which also takes a revision.
                until(lambda: node.url in node.http.get(MEMBERS).text, "the node lists itself as a member")
                yield node
            assert process.state == "running", process.log_tail()
            cluster.kill("n1")

    @contextlib.contextmanager
    def client_of(self, cluster, name):
        """Yield the ``Node`` for a member that runs this version."""
        token_file = cluster.data_dir(name) / "admin-token"
        token = token_file.read_text().strip() if token_file.exists() else ""
        headers = {"x-artemis-timeout-ms": "30000"} | ({"authorization": f"Bearer {token}"} if token else {})
        with httpx.Client(base_url=cluster.urls[name], headers=headers, timeout=TIMEOUT_S, trust_env=False) as http:
            yield Node(self, cluster.urls[name], cluster.data_dir(name), cluster.nodes[name].log_path, token, http)


def installation_of(version):
    """Install a release. Skips the test if the clone lacks it."""
    (release,) = (each for each in releases() if each.version == version)
    try:
        return Installation(release.install())
    except ReleaseUnavailable as exc:
        pytest.skip(str(exc))


@cache
def _introspect(bin, python_path):
    """Cached, because it takes a second, and many tests make their own ``Installation`` of a release."""
    done = Installation(bin, {"PYTHONPATH": python_path}).run("python", Path(__file__).with_name("introspect.py"))
    assert done.returncode == 0, done.stderr
    return frozenset(json.loads(done.stdout))


@dataclass
class Node:
    """A running node, with an HTTP client that has its admin token."""

    installation: Installation
    url: str
    data_dir: Path
    log_path: Path
    token: str
    http: httpx.Client
    tls: ssl.SSLContext | bool = True
    """What ``http`` verifies the node with, for further clients."""

    @property
    def cli_environment(self):
        return {"ARTEMIS_SERVERS": self.url} | ({"ARTEMIS_TOKEN": self.token} if self.token else {})

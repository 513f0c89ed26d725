"""``make upgrade-test``: a rolling upgrade from the last release to this version, under load.

``python -m tools.upgrade COMMIT`` starts from another commit.

Three members of the last release are replaced one by one. The first one goes back and forth, since an upgrade can be
rolled back until the last member runs the new version. Applications keep their leases and look each other up meanwhile.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

from artemis.client import ArtemisClient, Instance
from artemis.commands import LOG_FORMAT
from artemis.errors import ArtemisError
from tools.local_cluster import ARTEMIS_NODE, ClusterError, LocalCluster, free_ports

ROOT = Path(__file__).parents[1]
RELEASE = (ROOT / "tools" / "last_release").read_text("utf-8").split()[0]
"""The commit of the last release. A tag would be missing in some clones."""

INSTANCES = 20
TTL_MS = 5_000
FORMAT_S = 20.0
"""The leader should use the new log format within about two seconds."""


def install(commit: str) -> Path:
    """Install this commit into an environment of its own, and return its ``artemis-node``."""
    # A name such as HEAD~1 means another commit tomorrow.
    commit = subprocess.check_output(["git", "rev-parse", "--verify", commit], cwd=ROOT, text=True).strip()
    directory = ROOT / ".venv" / "releases" / commit
    program = directory / "bin" / "artemis-node"
    if not program.exists():
        with tempfile.TemporaryDirectory() as source:
            archive = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout
            subprocess.run(["tar", "--extract", "--directory", source], input=archive, check=True)
            subprocess.run([sys.executable, "-m", "venv", directory], check=True)
            uv = [str(Path(sys.executable).parent / "uv"), "pip", "install", "--quiet", "--python", str(directory)]
            subprocess.run([*uv, "--requirement", str(ROOT / "requirements" / "run.txt")], check=True)
            subprocess.run([*uv, "--no-deps", source], check=True)
    return program


class Applications:
    """Applications that keep their leases and look each other up, until they are stopped."""

    def __init__(self, urls: list[str]) -> None:
        self.lookups = 0
        self.failures: list[str] = []
        self._client = ArtemisClient(urls, default_ttl_ms=TTL_MS)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def start(self) -> None:
        for number in range(INSTANCES):
            instance = Instance(service_id="orders", instance_id=str(number), url=f"http://127.0.0.1:{9000 + number}/")
            self._client.register(instance, on_lease_lost=lambda lost: self.failures.append(f"lease lost: {lost}"))
        self._thread.start()

    def _run(self) -> None:
        while not self._stopping.wait(0.02):
            try:
                found = len(self._client.lookup("orders").instances)
            except ArtemisError as error:
                self.failures.append(f"look-up: {error}")
                continue
            self.lookups += 1
            if found != INSTANCES:
                self.failures.append(f"look-up: {found} of {INSTANCES} instances")

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        self._client.close()


def replace(cluster: LocalCluster, node_id: str, program: Path) -> None:
    """Restart one member with another version."""
    print(f"{node_id} restarts with {program}", flush=True)
    cluster.stop(node_id)
    cluster.start(node_id, program)
    cluster.wait_ready([node_id])


def state_of(url: str) -> str:
    """The verbose answer of the readiness probe."""
    with urllib.request.urlopen(f"{url}/readyz?verbose", timeout=5) as answer:
        return str(answer.read().decode())


def reads_new_log(program: Path) -> bool:
    """True if this version knows today's log format. Version 0.1.0 has no such name."""
    code = f"from artemis import commands; exit(getattr(commands, 'LOG_FORMAT', 0) < {LOG_FORMAT})"
    return subprocess.run([program.with_name("python"), "-c", code], cwd=program.parent, check=False).returncode == 0


def check_way_back(cluster: LocalCluster, old: Path) -> str | None:
    """After the upgrade the log may have a new format. A version that does not read it must end, and name the format.
    Returns what is wrong."""
    deadline = time.monotonic() + FORMAT_S
    while f"log format {LOG_FORMAT}" not in state_of(cluster.nodes["n1"].url):
        if time.monotonic() > deadline:
            return f"log format {LOG_FORMAT} is not used {FORMAT_S:.0f} s after the upgrade"
        time.sleep(0.05)
    readable = reads_new_log(old)
    try:
        replace(cluster, "n1", old)
    except ClusterError as error:
        named = re.search(rf"format (is )?0?{LOG_FORMAT}, this (node|version) reads", str(error))
        return None if named and not readable else str(error)
    return None if readable else "the old version runs with a log that it cannot read"


def main() -> int:
    old, new = install(sys.argv[1] if len(sys.argv) > 1 else RELEASE), ARTEMIS_NODE
    with tempfile.TemporaryDirectory(prefix="artemis-upgrade-") as directory:
        ports = free_ports(6)
        cluster = LocalCluster(Path(directory), ports[:3], ports[3:])
        applications = Applications([node.url for node in cluster.nodes.values()])
        try:
            for node_id in cluster.nodes:
                cluster.start(node_id, old)
            cluster.wait_ready(list(cluster.nodes))
            applications.start()
            for node_id, program in (("n1", new), ("n1", old), ("n1", new), ("n2", new), ("n3", new)):
                replace(cluster, node_id, program)
            reports = [state_of(node.url) for node in cluster.nodes.values()]
            wrong = check_way_back(cluster, old)
        except (ClusterError, ArtemisError) as error:
            print(f"make upgrade-test: {error}", file=sys.stderr)
            return 1
        finally:
            applications.stop()
            cluster.stop()
        logs = "".join(node.log_path.read_text("utf-8") for node in cluster.nodes.values())
    failures = [*applications.failures, *[line for line in logs.splitlines() if "quarantine" in line]]
    failures += [report for report in reports if "readyz check passed" not in report]
    failures += [wrong] if wrong else []
    print("\n".join(failures[:20]) or f"no failure in {applications.lookups} look-ups, and every lease was kept")
    return 1 if failures else 0


if __name__ == "__main__":
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.exit(main())

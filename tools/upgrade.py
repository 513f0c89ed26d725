"""``make upgrade-test``: a rolling upgrade from the previous release to this version, under load.

``python -m tools.upgrade COMMIT`` starts from another commit.

Three members of the release are replaced one by one. The first one goes back and forth, since an upgrade can be
rolled back until the last member runs the new version. Applications keep their leases and look each other up meanwhile.
``tests/releases/check_round_trip.py`` tests the upgrade with a hold.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from artemis.client import ArtemisClient, Instance
from artemis.commands import LOG_FORMAT
from artemis.errors import ArtemisError
from jepsen_lite.cluster import READY_S
from jepsen_lite.environment import isolate
from jepsen_lite.process import ClusterError
from tools.local_cluster import LocalCluster
from tools.releases import Release, ReleaseUnavailable, git, previous_release

INSTANCES = 20
TTL_MS = 5_000
FORMAT_S = 20.0
"""The leader should use the new log format within about two seconds."""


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
                self.failures.append(f"lookup: {error}")
                continue
            self.lookups += 1
            if found != INSTANCES:
                self.failures.append(f"lookup: {found} of {INSTANCES} instances")

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        self._client.close()


def replace(cluster: LocalCluster, node_id: str) -> None:
    """Restart one member with the other version."""
    print(f"{node_id} restarts with the {'new' if cluster.is_older(node_id) else 'old'} version", flush=True)
    cluster.stop(node_id)
    cluster.change_version(node_id)
    cluster.restart(node_id)
    cluster.wait_ready([node_id])


def state_of(cluster: LocalCluster, node_id: str) -> str:
    """Return the verbose response of the readiness probe."""
    return cluster.text(node_id, "/readyz?verbose", 5)


def reads_new_log(program: Path) -> bool:
    """Whether ``program`` can read the current log format."""
    code = f"from artemis import commands; exit(commands.LOG_FORMAT < {LOG_FORMAT})"
    return subprocess.run([program.with_name("python"), "-c", code], cwd=program.parent, check=False).returncode == 0


def check_late_rollback(cluster: LocalCluster, old: Path) -> str | None:
    """Roll n1 back after the upgrade is complete, and return what is wrong, if anything.

    A version that cannot read the new log format must exit at start with one line that names the format, and leave the
    data usable for the new version.
    """
    node = cluster.nodes["n1"]
    node.wait_until(lambda: f"log format {LOG_FORMAT}" in state_of(cluster, "n1"), "uses the new log format", FORMAT_S)
    if reads_new_log(old):
        replace(cluster, "n1")
        return None
    cluster.stop("n1")
    logged = node.log_path.stat().st_size
    cluster.change_version("n1")
    cluster.restart("n1", "--log-level=warning")
    try:
        code = node.wait(READY_S)
    except subprocess.TimeoutExpired:
        return "the old version runs with a log that it cannot read"
    output = node.log_path.read_bytes()[logged:].decode()
    if code != 1 or not re.fullmatch(rf".*format (is|version) {LOG_FORMAT}\b.*\n", output):
        return f"the old version does not refuse the new log format in one line; exit code {code}:\n{output}"
    replace(cluster, "n1")
    return None


def upgrade_from(release: Release) -> bool:
    """Run the upgrade, print its result, and return whether it passed."""
    print(f"rolling upgrade from {release.version}", flush=True)
    old = release.install() / "artemis-node"
    with tempfile.TemporaryDirectory(prefix="artemis-upgrade-") as directory:
        cluster = LocalCluster(Path(directory), older=old)
        applications = Applications(list(cluster.urls.values()))
        try:
            for node_id in cluster.nodes:
                cluster.change_version(node_id)
            cluster.start()
            applications.start()
            for node_id in ("n1", "n1", "n1", "n2", "n3"):
                replace(cluster, node_id)
            reports = [state_of(cluster, node_id) for node_id in cluster.ids]
            wrong = check_late_rollback(cluster, old)
        except (ClusterError, ArtemisError) as error:
            print(f"make upgrade-test: {error}", file=sys.stderr)
            return False
        finally:
            applications.stop()
            cluster.close()
        logs = "".join(node.log_path.read_text("utf-8") for node in cluster.nodes.values())
    failures = [*applications.failures, *[line for line in logs.splitlines() if "quarantine" in line]]
    failures += [report for report in reports if "readyz check passed" not in report]
    failures += [wrong] if wrong else []
    print("\n".join(failures[:20]) or f"no failure in {applications.lookups} lookups, and every lease was kept")
    return not failures


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.upgrade", description="Test rolling upgrades under load.")
    parser.add_argument("commits", nargs="*", metavar="COMMIT", help="default: the previous release")
    options = parser.parse_args(arguments)
    try:
        # Resolved, because the commit names the cached environment, and HEAD~1 is another commit tomorrow.
        chosen = [Release(git("rev-parse", "--verify", name).decode().strip(), name) for name in options.commits]
        passed = [upgrade_from(release) for release in chosen or [previous_release()]]
    except ReleaseUnavailable as error:
        print(f"make upgrade-test: {error}", file=sys.stderr)
        return 1
    return 0 if all(passed) else 1


if __name__ == "__main__":
    isolate()
    sys.exit(main(sys.argv[1:]))

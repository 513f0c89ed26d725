"""The whole harness against stand-in nodes: it passes a sound cluster and finds each planted defect.

The stand-ins are ``tests/support/fake_node.py``: real processes that are killed and stopped like real nodes.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.http1 import NotSent
from jepsen_lite.pool import Pool
from jepsen_lite.process import ClusterError
from jepsen_lite.run import Settings, run
from jepsen_lite.waiting import until
from jepsen_lite.witness import Limits
from tests.support.paths import ROOT
from tests.support.processes import is_running

pytestmark = [pytest.mark.cluster, pytest.mark.tools]

# -P: the folder of the program must not be on its path, its modules shadow those of the standard library
FAKE_NODE = [sys.executable, "-P", str(ROOT / "tests" / "support" / "fake_node.py")]
SEED = 7
SECONDS = 6.0


def fake_cluster(directory: Path, bug: str = "") -> Cluster:
    return Cluster(directory, command=FAKE_NODE, environment={"FAKE_BUG": bug})


def test_a_sound_cluster_is_valid(tmp_path: Path) -> None:
    with fake_cluster(tmp_path) as cluster:
        verdict = run(cluster, Settings(seed=SEED, seconds=SECONDS), tmp_path / "history.jsonl")
    assert verdict.result == "valid", (verdict.anomalies[:5], verdict.reasons)


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(("bug", "anomaly"), [("forget", "lost"), ("stale", "stale-read"), ("invent", "phantom")])
def test_a_planted_defect_is_found(tmp_path: Path, bug: str, anomaly: str) -> None:
    with fake_cluster(tmp_path, bug) as cluster:
        verdict = run(cluster, Settings(seed=SEED, seconds=1.0), tmp_path / "history.jsonl")
    assert verdict.result == "invalid"
    assert anomaly in {found.kind for found in verdict.anomalies}


def test_a_run_that_asks_for_more_than_it_shows_is_inconclusive(tmp_path: Path) -> None:
    with fake_cluster(tmp_path) as cluster:
        settings = Settings(seed=SEED, seconds=1.0, limits=Limits(ok_adds=1_000_000))
        verdict = run(cluster, settings, tmp_path / "history.jsonl")
    assert verdict.result == "inconclusive"


def test_teardown_ends_stopped_processes(tmp_path: Path) -> None:
    with fake_cluster(tmp_path) as cluster:
        pids = [process.pid for process in cluster.nodes.values()]
        cluster.pause("n2")
        assert cluster.nodes["n2"].state == "paused"
    assert not [pid for pid in pids if is_running(pid)]


def test_a_node_that_ends_at_once_is_reported_with_its_log(tmp_path: Path) -> None:
    program = [sys.executable, "-c", "raise SystemExit('no such disk')"]
    with pytest.raises(ClusterError, match=r"(?s)n1 .* code 1 .*no such disk"), Cluster(tmp_path, command=program):
        pass


def test_processes_end_with_a_harness_that_is_killed(tmp_path: Path) -> None:
    """``kill -9`` of the harness runs no teardown of its own; the reaper sees the end of its pipe."""
    script = (
        "import sys; from pathlib import Path; from jepsen_lite.cluster import Cluster\n"
        f"cluster = Cluster(Path({str(tmp_path)!r}), command={FAKE_NODE!r}); cluster.start(); cluster.pause('n1')\n"
        "print(*[node.pid for node in cluster.nodes.values()], flush=True); sys.stdin.read()"
    )
    source = str(ROOT / "jepsen-lite")
    with subprocess.Popen(
        [sys.executable, "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": source},
    ) as harness:
        assert harness.stdout is not None
        pids = [int(pid) for pid in harness.stdout.readline().split()]
        harness.send_signal(signal.SIGKILL)
    assert len(pids) == 3
    until(lambda: not any(map(is_running, pids)), "the processes have ended", 10)


def test_free_ports_are_different_and_below_those_of_outgoing_connections() -> None:
    ports = free_ports(40)
    assert len(set(ports)) == 40
    lowest = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    assert max(ports) < lowest


@pytest.mark.anyio
async def test_a_pool_bounds_its_handshakes_and_not_its_open_connections(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, secure=True) as cluster:
        pool = Pool(cluster, 10, handshakes_max=2)
        for refused in (3, 1, 0):
            ends = await asyncio.gather(
                *(pool.request("n1", "GET", "/livez") for _ in range(5)), return_exceptions=True
            )
            assert [type(end) for end in ends if isinstance(end, Exception)] == [NotSent] * refused
        await pool.aclose()

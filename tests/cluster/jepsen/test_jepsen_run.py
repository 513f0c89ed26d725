"""A short run of jepsen-lite on real nodes. Longer ones: ``python -m jepsen_lite run --time 60``."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from jepsen_lite.cluster import Cluster
from jepsen_lite.history import load
from jepsen_lite.report import summary
from jepsen_lite.run import Settings, run
from tests.support.forked_nodes import NEW_INTERPRETER
from tests.support.paths import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SEED = 20261123
SECONDS = 12.0
SMALL_LOG_NODE = [sys.executable, "-P", str(ROOT / "tests" / "support" / "small_log_node.py")]


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("workers", [0, 2])
def test_a_short_run_is_valid(tmp_path: Path, workers: int) -> None:
    """Nodes that were away come back by a snapshot; without one installed the run has not shown it."""
    history = tmp_path / "history.jsonl"
    # A fork would be back too soon to need a snapshot.
    cluster = Cluster(tmp_path, command=SMALL_LOG_NODE, arguments=[f"--readers={workers}"], environment=NEW_INTERPRETER)
    with cluster:
        verdict = run(cluster, Settings(seed=SEED, seconds=SECONDS), history)
    assert verdict.result == "valid", f"seed {SEED}, {history}\n{summary(load(history), verdict)}"
    logs = "".join(process.log_path.read_text() for process in cluster.nodes.values())
    assert "installed snapshot" in logs

"""A node that cannot start says why in one line and ends at once with a code that is not 0."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from artemis.consensus import rollback_detection
from jepsen_lite.cluster import Cluster
from jepsen_lite.registry import REGISTER, instance, instances_body
from jepsen_lite.waiting import eventually_async
from tests.cluster.calls import calls_on

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

END_S = 15.0


@pytest.mark.anyio
async def test_an_older_copy_of_a_data_directory_does_not_run(tmp_path: Path) -> None:
    """Real files, because a copy of a running node's directory is what a backup has."""
    with Cluster(tmp_path, size=3) as cluster:
        victim = cluster.followers()[0]
        data, copy = cluster.data_dir(victim), tmp_path / "copy"
        shutil.copytree(data, copy)
        end = re.search(r"^artemis_raft_last_log_index (\S+)", cluster.text(victim, "/metrics"), re.MULTILINE)
        assert end is not None

        async def written_and_remembered() -> None:
            await calls.register(victim, "orders", ["a"])
            for other in set(cluster.ids) - {victim}:
                file = cluster.data_dir(other) / rollback_detection.FILE
                assert file.exists()
                assert rollback_detection.decode(file.read_bytes())[1].get(victim, 0) > float(end[1])

        async with calls_on(cluster) as calls:
            await eventually_async(written_and_remembered, "the others know how far the member is")
        cluster.kill(victim)
        shutil.rmtree(data)
        shutil.copytree(copy, data)
        cluster.restart(victim)
        assert cluster.nodes[victim].wait(END_S) == 70
        assert "data_dir is an older copy" in cluster.nodes[victim].log_path.read_text()


def test_a_new_cluster_is_ready_only_when_its_quota_applies(tmp_path):
    with Cluster(tmp_path, size=1, arguments=["--quota-instances", "1"]) as cluster:
        instances = [instance("orders", name) for name in ("a", "b")]
        _, headers = cluster.probe("n1", "POST", REGISTER, instances_body(instances), timeout_s=10)
        assert headers["x-artemis-outcome"] == "not-applied"

"""A member whose files are taken away while it runs stops acknowledging, says why, and can still save a backup."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import Cluster
from jepsen_lite.registry import evidence_of
from jepsen_lite.waiting import eventually_async
from tests.cluster.calls import calls_on, checked, succeeded

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.anyio]

REASON = "was deleted, moved, replaced or truncated while this node was running"


async def await_reason(cluster: Cluster, node: str) -> None:
    async def says_why() -> None:
        assert REASON in cluster.text(node, "/readyz?verbose")
        assert REASON in cluster.nodes[node].log_tail()

    await eventually_async(says_why, f"{node} says that its data is gone")
    assert not cluster.is_ready(node)


def open_token_file(cluster: Cluster, node: str) -> str:
    """Find the deleted admin token as the manual says."""
    command = ["find", f"/proc/{cluster.nodes[node].pid}/fd", "-lname", "*/admin-token*"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(("size", "workers"), [(3, 0), (1, 0), (1, 1)])
async def test_a_cluster_whose_directories_are_deleted_is_restored_from_memory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], size: int, workers: int
) -> None:
    with checked(Cluster(tmp_path, size=size, arguments=["--readers", str(workers)])) as cluster:
        async with calls_on(cluster) as calls:
            succeeded(await calls.register("n1", "orders", ["before"]))
            for node in cluster.ids:
                # Moved first, because the node might create a file while the directory is being emptied.
                shutil.rmtree(cluster.data_dir(node).rename(tmp_path / "deleted"))
            assert evidence_of(await calls.register("n1", "orders", ["after"])).code == "service-unavailable"

        backups = {}
        for node in cluster.ids:
            await await_reason(cluster, node)
            file = str(tmp_path / f"{node}.backup")
            access = ["--server", cluster.addresses[node].url, "--token-file", open_token_file(cluster, node)]
            assert tools.main(["snapshot", "save", file, "--stale", "--json", *access]) == 0
            backups[json.loads(capsys.readouterr().out)["revision"]] = file

        for node in cluster.ids:
            assert cluster.nodes[node].terminate(20) == 0
            assert not cluster.data_dir(node).exists()
            assert tools.main(["snapshot", "restore", backups[max(backups)], *cluster.command_of(node)[1:]]) == 0
        cluster.heal()
        async with calls_on(cluster) as calls:
            assert await calls.ids("n1", "orders") == {"before"}


async def test_an_idle_leader_notices_that_its_segments_are_gone_and_the_others_continue(tmp_path: Path) -> None:
    with checked(Cluster(tmp_path)) as cluster:
        leader = cluster.leader()
        other = cluster.followers()[0]
        for segment in cluster.data_dir(leader).glob("journal-*"):
            segment.unlink()
        await await_reason(cluster, leader)
        async with calls_on(cluster) as calls:
            succeeded(await calls.register(other, "orders", ["a"], headers={"x-artemis-timeout-ms": "9000"}))
        assert cluster.nodes[leader].terminate(20) == 0
        assert not list(cluster.data_dir(leader).glob("journal*"))

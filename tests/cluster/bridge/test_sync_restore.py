"""The Kubernetes sync while a real node is restored from a backup. The API server is in memory."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from artemis.api.programs.cli import tools
from artemis.api.programs.kubernetes import catalog
from artemis.client import AsyncArtemisClient
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until_async
from tests.support.sync_world import NAMESPACE, PATIENT, World

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

A, B = "192.0.2.1", "192.0.2.2"


def test_a_restore_takes_no_endpoint_away_and_newer_pods_are_imported_again(tmp_path, monkeypatch):
    monkeypatch.setattr(catalog, "REBUILT_PAUSE_S", 3600)
    file = str(tmp_path / "saved")

    def restore():
        cluster.kill("n1")
        assert tools.main(["snapshot", "restore", file, "--replace", *cluster.nodes["n1"].command[1:]]) == 0
        cluster.heal()

    async def scenario(url):
        connect = partial(AsyncArtemisClient, [url])
        async with connect(policy=PATIENT, default_ttl_ms=3_600_000) as client, asyncio.TaskGroup() as tasks:
            world = World(SimpleNamespace(async_client=connect), client, tasks, ["IPv4"])
            await world.register("db", A)
            world.create_service("web")
            token = f"--token-file={cluster.data_dir('n1') / 'admin-token'}"
            save = ["snapshot", "save", file, f"--server={url}", token, "--timeout=60s"]
            assert await asyncio.to_thread(tools.main, save) == 0

            await world.register("db", B)
            world.put_slice("web-a", {A: True})
            replica = await world.start_ready("db", imports=(NAMESPACE,), ttl_s=30)
            both = {(A, 8080): True, (B, 8080): True}
            await until_async(lambda: world.endpoints("db"), equals=both)
            await asyncio.to_thread(restore)
            await until_async(lambda: world.instances("web"), equals={(A, 8080): "up"})
            await until_async(lambda: replica.reports("was restored"))
            assert world.endpoints("db") == both
            await replica.stop()

    with Cluster(tmp_path / "registry", size=1) as cluster:
        asyncio.run(scenario(cluster.addresses["n1"].url))

"""A loaded cluster is saved by ``artemis snapshot``, and begins again on other machines."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path

import orjson
import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import Cluster
from jepsen_lite.registry import REGION, ZONE
from jepsen_lite.waiting import eventually_async
from tests.cluster.calls import Calls, calls_on, succeeded

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.anyio]

SERVICES = [f"service-{number}" for number in range(20)]
IDS = [f"i{number}" for number in range(25)]
GROUP = {"serviceId": SERVICES[1], "regionId": REGION, "zoneId": ZONE, "name": "canary", "appId": "1"}
RULE = {"serviceId": SERVICES[1], "name": "canaries", "status": "active", "strategy": "weighted-round-robin"}


def save_on(cluster: Cluster, node: str, file: Path) -> list[str]:
    token = cluster.data_dir(node) / "admin-token"
    return ["snapshot", "save", str(file), "--server", cluster.addresses[node].url, "--token-file", str(token)]


async def load(calls: Calls) -> None:
    """Something of each kind that a backup is for."""
    await asyncio.gather(*(calls.register("n1", service, IDS) for service in SERVICES))
    await calls.pull_out("n2", SERVICES[0], IDS[0])
    groups = [{**GROUP, "status": "active", "weight": 5}]
    await calls.manage("n2", "group/create-route-rule", routeRule=RULE, groups=groups)


async def seen(calls: Calls, node: str) -> tuple[dict[str, set[str]], object]:
    """What clients and operators see of it."""
    rules = succeeded(await calls.request(node, "POST", "/api/management/group/get-all-route-rules.json", b"{}"))
    return {service: await calls.ids(node, service) for service in SERVICES}, orjson.loads(rules.body)["routeRules"]


async def test_a_loaded_cluster_begins_again_on_other_machines(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, late = tmp_path / "x.backup", tmp_path / "late.backup"
    with Cluster(tmp_path / "former") as former:
        async with calls_on(former) as calls:
            await load(calls)
            before = await seen(calls, "n3")
        save = save_on(former, "n2", file)
        assert tools.main(["token", *save[-4:], "create", "ci", "--right=admin"]) == 0
        token = capsys.readouterr().out.strip()
        assert tools.main([*save, "--json"]) == 0
        about = json.loads(capsys.readouterr().out)
        assert (about["instances"], about["operations"], about["route_rules"], about["tokens"]) == (500, 1, 1, 1)

        former.kill("n1", "n3")  # their disks are lost
        assert former.nodes["n2"].terminate(20) == 0
        former.restart("n2")

        async def stale() -> None:
            assert tools.main([*save_on(former, "n2", late), "--stale", "--json"]) == 0

        await eventually_async(stale, "the last member sends what it has")
        assert json.loads(capsys.readouterr().out)["digest"] == about["digest"]
        assert tools.main(save) == 3
        assert "--stale" in capsys.readouterr().err

    cluster = Cluster(tmp_path / "new")
    for node in cluster.ids:
        assert tools.main(["snapshot", "restore", str(file), *cluster.command_of(node)[1:]]) == 0
        assert about["digest"] in capsys.readouterr().out
    with cluster:
        async with calls_on(cluster) as calls:
            assert [await seen(calls, node) for node in cluster.ids] == [before] * 3
            headers = {"authorization": f"Bearer {token}"}
            assert (await calls.request("n3", "GET", "/api/tokens", headers=headers)).status == 200
        cluster.kill("n3")
        shutil.rmtree(cluster.data_dir("n3"))
        shutil.copytree(former.data_dir("n3"), cluster.data_dir("n3"))
        cluster.restart("n3")
        assert cluster.nodes["n3"].wait(30) == 70
        assert "data_dir belongs to another cluster" in cluster.nodes["n3"].log_tail()


def test_a_restore_renames_a_cluster_and_keeps_its_revoked_secrets(tmp_path, capsys, monkeypatch):
    def run(cluster, *arguments):
        code = tools.main([*arguments, *save_on(cluster, "n1", file)[-4:]])
        return code, capsys.readouterr().err

    def apply(cluster, name):
        token = {"name": "ci", "right": "read", "secret": {"env": "SECRET"}}
        (tmp_path / "set.json").write_text(json.dumps({"cluster": name, "tokens": [token]}))
        return run(cluster, "apply", "-f", str(tmp_path / "set.json"))

    file = tmp_path / "x.backup"
    monkeypatch.setenv("SECRET", "1" * 32)
    with Cluster(tmp_path / "cluster", size=1, arguments=["--cluster-name", "former"]) as cluster:
        assert (apply(cluster, "former")[0], run(cluster, "token", "delete", "ci")[0]) == (0, 0)
        assert tools.main(save_on(cluster, "n1", file)) == 0

    cluster = Cluster(tmp_path / "cluster", size=1, arguments=["--cluster-name", "production", "--readers", "2"])
    assert tools.main(["snapshot", "restore", str(file), "--replace", *cluster.command_of("n1")[1:]]) == 0
    with cluster:
        assert "but this is 'production'" in apply(cluster, "former")[1]
        assert "the variable SECRET has a secret that was revoked" in apply(cluster, "production")[1]
        monkeypatch.setenv("SECRET", "2" * 32)
        assert apply(cluster, "production")[0] == 0

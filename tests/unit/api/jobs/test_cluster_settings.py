"""A member stores only the cluster-wide settings that it sets, and the cluster reports what does not add up."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import Mock

import pytest

from artemis.api.config.sources import LiveSettings, load, read
from artemis.api.config.table import flatten
from artemis.api.jobs import cluster_settings
from artemis.api.jobs.cluster_settings import SettingsJob, lost_settings, settings_findings
from artemis.api.node import reload
from artemis.api.protocols.common.deployment import of_config
from artemis.catalog.commands import Quota, SetQuota
from artemis.cluster.settings import DEFAULT_SETTINGS, stored_settings
from artemis.consensus.node import ConsensusNode, NodeConfig
from artemis.model import Member
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.polling import until_async

QUOTA = "quota_instances"


@asynccontextmanager
async def running(data_dir, settings, node_id="n1", sockets=None):
    peers = {name: each.getsockname() for name, each in (sockets or {}).items()} or {"n1": ("127.0.0.1", 1)}
    config = NodeConfig(
        node_id=node_id,
        peers=peers,
        raft_socket=sockets and sockets[node_id],
        data_dir=data_dir,
        member=Member(node_id=node_id, url=f"http://{node_id}.test", region_id="", zone_id=""),
        cluster_settings=settings,
    )
    node = await ConsensusNode.start(config, on_fatal=lambda reason: None)
    try:
        yield node
    finally:
        await node.close()


async def changed(node):
    """The settings that are not at their defaults, once the node has announced its own."""
    async with asyncio.timeout(20):
        await node._announcing
    return dict(stored_settings(node.registry).items() - DEFAULT_SETTINGS.items())


def test_a_node_shows_the_value_in_effect_and_not_its_own():
    node = LoopbackCluster("n1")["n1"]
    api = Api(node, deployment=of_config(load({QUOTA: "5"}, {})))

    async def store():
        await node.propose(SetQuota(Quota(instances=7)), timeout_ms=5_000)

    asyncio.run(store())
    assert api.get("/api/status/config").json()["properties"][QUOTA] == "7"


def test_the_defaults_of_the_state_are_those_of_the_settings():
    assert DEFAULT_SETTINGS.items() <= flatten(load({}, {})).items()
    assert {QUOTA, "quota_keys", "protection", "operation_log_rows", "key_versions_bytes"} <= DEFAULT_SETTINGS.keys()


@pytest.mark.slow
def test_a_start_stores_only_the_settings_that_are_set(tmp_path):
    every = {key: False if value is True else value + 1 for key, value in DEFAULT_SETTINGS.items()}

    async def scenario():
        async with running(tmp_path, every) as node:
            assert await changed(node) == every
            proposed = node.registry.last_proposal("n1")
        for settings in {}, every:
            async with running(tmp_path, settings) as node:
                assert await changed(node) == every
                assert node.registry.last_proposal("n1") == proposed
        async with running(tmp_path, {QUOTA: DEFAULT_SETTINGS[QUOTA]}) as node:
            assert await changed(node) == {key: value for key, value in every.items() if key != QUOTA}

    asyncio.run(scenario())


def test_a_reload_stores_what_it_changes_and_the_default_of_what_it_drops(tmp_path, monkeypatch):
    monkeypatch.setattr(reload.logs, "configure", Mock())
    flags = {QUOTA: "5"}
    live = LiveSettings(lambda: read(flags, {}))

    async def scenario():
        async with running(tmp_path, live.cluster_settings) as node:
            reloader = reload.Reloader(live, None, None)
            reloader.attach(node, Mock(), None)

            async def reloaded(**changes):
                flags.update(changes)
                assert (await reloader.reload()).changed == list(changes)
                return await changed(node)

            assert await changed(node) == {QUOTA: 5}
            await node.propose(SetQuota(Quota(instances=7)), timeout_ms=5_000)  # as another member does
            assert await reloaded(quota_bytes="900") == {QUOTA: 7, "quota_bytes": 900}
            assert await reloaded(quota_instances=None, quota_bytes="800") == {"quota_bytes": 800}
            await node.propose(SetQuota(Quota(instances=7, bytes=800)), timeout_ms=5_000)
            assert await reloaded(quota_bytes="900") == {QUOTA: 7, "quota_bytes": 900}
            assert [each.code for each in SettingsJob(node).findings()] == ["setting-left-over"]
            assert await reloaded(quota_instances=str(DEFAULT_SETTINGS[QUOTA])) == {"quota_bytes": 900}
            assert SettingsJob(node).findings() == []

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("case", ["in turn", "at once", "one is down"])
def test_a_dropped_setting_stays_while_another_member_sets_it_or_is_down(tmp_path, monkeypatch, case):
    monkeypatch.setattr(reload.logs, "configure", Mock())
    sockets = {name: socket.socket() for name in ("n1", "n2", "n3")}
    flags = {"protection": False}

    async def scenario(stacks):
        nodes, reloaders = [], []
        for name, stack in zip(sockets, stacks, strict=True):
            live = LiveSettings(lambda: read(flags, {}))
            nodes.append(await stack.enter_async_context(running(tmp_path / name, dict(flags), name, sockets)))
            reloaders.append(reload.Reloader(live, None, None))
            reloaders[-1].attach(nodes[-1], Mock(), None)
        assert [await changed(node) for node in nodes] == [flags] * 3
        await until_async(lambda: all(None not in node.member_settings().values() for node in nodes))
        flags.clear()

        if case == "at once":
            await asyncio.gather(*(each.reload() for each in reloaders))
        else:
            result = await reloaders[0].reload()
            assert result.warning == "protection = false stays in effect, because n2 sets false, n3 sets false"
            assert result.staying == (("protection", result.warning),)
            shown = reloaders[0].deployment.properties_in_effect(stored_settings(nodes[0].registry))
            assert (result.changed, shown["protection"]) == ([], "false")
            if case == "one is down":
                await stacks[2].aclose()
                result = await reloaders[1].reload()
                assert "false stays in effect, because a member that is down may set it (n3)" in result.warning
                assert await changed(nodes[1]) == {"protection": False}
                return
            await reloaders[1].reload()
            result = await reloaders[2].reload()
            assert (result.changed, result.warning) == (["protection"], None)
        await until_async(lambda: all(stored_settings(node.registry) == DEFAULT_SETTINGS for node in nodes))

    async def with_nodes():
        async with AsyncExitStack() as n1, AsyncExitStack() as n2, AsyncExitStack() as n3:
            await scenario([n1, n2, n3])

    for name, each in sockets.items():
        each.bind(("127.0.0.1", 0))
        (tmp_path / name).mkdir()
    asyncio.run(with_nodes())


@pytest.mark.slow
def test_members_that_start_together_keep_each_others_settings(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_settings, "POLL_S", 0.02)
    sockets = {name: socket.socket() for name in ("n1", "n2")}
    for name, each in sockets.items():
        each.bind(("127.0.0.1", 0))
        (tmp_path / name).mkdir()
    own = {"n1": {QUOTA: 5, "protection": False}, "n2": {"quota_bytes": 900}}
    wanted = DEFAULT_SETTINGS | own["n1"] | own["n2"]

    async def scenario():
        async with (
            running(tmp_path / "n1", own["n1"], "n1", sockets) as n1,
            running(tmp_path / "n2", own["n2"], "n2", sockets) as n2,
        ):
            jobs = [asyncio.ensure_future(SettingsJob(node).run()) for node in (n1, n2)]
            await until_async(lambda: stored_settings(n1.registry) == wanted)
            assert n1.member_settings() == n2.member_settings() == own
            await n1.propose(SetQuota(Quota()), timeout_ms=5_000)  # as a member that has left may have done
            await until_async(lambda: stored_settings(n1.registry) == wanted)
            for job in jobs:
                job.cancel()

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("stored", "n1", "n2", "code", "is_lost"),
    [
        (DEFAULT_SETTINGS[QUOTA], {}, {}, None, False),
        (5, {QUOTA: 5}, {}, None, False),
        (5, {QUOTA: 5}, None, None, False),
        (5, {QUOTA: 5}, {QUOTA: 7}, "settings-differ", False),
        (7, {QUOTA: 5}, {QUOTA: 7}, "settings-differ", False),
        (7, {QUOTA: 5}, None, "settings-differ", False),
        (7, {QUOTA: 5}, {}, "settings-differ", True),
        (7, {}, {QUOTA: 5}, "settings-differ", False),
        (7, {}, {}, "setting-left-over", False),
        (7, {}, None, None, False),
    ],
)
def test_a_value_is_reported_or_stored_again_only_on_what_members_say(stored, n1, n2, code, is_lost):
    values, members = DEFAULT_SETTINGS | {QUOTA: stored}, {"n1": n1, "n2": n2}
    findings = list(settings_findings(values, members))
    assert [each.code for each in findings] == ([code] if code else [])
    assert all(f"{QUOTA} = {stored}" in each.message for each in findings)
    assert lost_settings(values, members, "n1") == ([QUOTA] if is_lost else [])

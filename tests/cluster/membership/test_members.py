"""A cluster of real processes grows, shrinks and replaces members under load, with a ``kill -9`` in each step."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path

import pytest

from artemis.api.programs.cli import tools
from artemis.api.server.lifecycle import EXIT_REMOVED
from jepsen_lite import members
from jepsen_lite.cluster import HOST, Cluster, node_command
from jepsen_lite.registry import outcome_of
from jepsen_lite.waiting import eventually_async, until
from tests.cluster.calls import Calls, attempt, calls_on

pytestmark = [pytest.mark.cluster, pytest.mark.anyio, pytest.mark.slow]

WRITERS = 2
PAUSE_S = 0.01
"""Pause between a writer's requests, which leaves the members time for their other work."""


@pytest.fixture
async def calls(tmp_path: Path) -> AsyncIterator[Calls]:
    """Calls to a separate cluster, because the test changes its membership."""
    with Cluster(tmp_path) as cluster:
        async with calls_on(cluster) as calls:
            yield calls


async def artemis(calls: Calls, *command: str) -> None:
    """Repeat the command at random nodes until it succeeds, because a node may be killed during an attempt."""

    async def ask() -> None:
        node = random.choice([node for node in calls.cluster.running() if node not in command])
        token = calls.cluster.data_dir(node) / "admin-token"
        options = ["--server", calls.cluster.addresses[node].url, "--token-file", str(token)]
        assert await asyncio.to_thread(tools.main, [*command, *options]) == 0

    await eventually_async(ask, " ".join(command))


async def killing(calls: Calls, step: Coroutine[None, None, None], spared: str) -> None:
    """Kill a follower while ``step`` is made, and start it again."""
    cluster, task = calls.cluster, asyncio.ensure_future(step)
    leader = await asyncio.to_thread(cluster.leader)
    victim = next(node for node in cluster.running() if node not in (leader, spared))
    await asyncio.to_thread(cluster.kill, victim)
    cluster.restart(victim)
    await task
    await asyncio.to_thread(cluster.wait_ready, [victim])


async def grow(calls: Calls, node: str) -> None:
    address = f"{HOST}:{calls.cluster.add(node).raft_port}"
    await killing(calls, artemis(calls, "member", "add", node, address), spared=node)
    calls.cluster.restart(node)
    await artemis(calls, "member", "promote", node)
    await asyncio.to_thread(calls.cluster.wait_ready, [node])


async def shrink(calls: Calls, node: str) -> None:
    await killing(calls, artemis(calls, "member", "remove", node), spared=node)
    assert await asyncio.to_thread(calls.cluster.forget, node) == EXIT_REMOVED


async def write(calls: Calls, number: int, acknowledged: set[str], done: asyncio.Event) -> None:
    count = 0
    while not done.is_set():
        nodes = calls.cluster.running()
        one = f"{number}-{count}"
        count += 1
        if outcome_of(await attempt(calls.register(nodes[count % len(nodes)], "orders", [one]))) == "ok":
            acknowledged.add(one)
        await asyncio.sleep(PAUSE_S)


async def test_members_come_and_go_under_load(calls: Calls) -> None:
    """From three to five, to three others. One of them dies and is replaced. At last a single one survives."""
    cluster, acknowledged, done = calls.cluster, set[str](), asyncio.Event()
    writers = [asyncio.ensure_future(write(calls, number, acknowledged, done)) for number in range(WRITERS)]
    await grow(calls, "n4")
    await grow(calls, "n5")
    await shrink(calls, "n1")
    await shrink(calls, await asyncio.to_thread(cluster.leader))
    dead = cluster.ids[0]
    await asyncio.to_thread(cluster.kill, dead)
    await artemis(calls, "member", "replace", dead, "n6", f"{HOST}:{cluster.add('n6').raft_port}")
    cluster.restart("n6")
    await artemis(calls, "member", "promote", "n6")
    done.set()
    await asyncio.gather(*writers)
    assert len(acknowledged) > 100
    for node in cluster.running():
        assert acknowledged <= await calls.eventual_ids(node, "orders")
    survivor = await asyncio.to_thread(only_one_survives, cluster)
    assert acknowledged <= await calls.eventual_ids(survivor, "orders")


def test_a_wrong_replacement_changes_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with Cluster(tmp_path) as cluster:
        leader, (dead, other) = cluster.leader(), cluster.followers()
        token = str(cluster.data_dir(leader) / "admin-token")
        options = ["--json", "--server", cluster.addresses[leader].url, "--token-file", token]

        def members() -> dict[str, dict[str, str]]:
            capsys.readouterr()
            tools.main(["member", "list", *options])
            return {each["node_id"]: each for each in json.loads(capsys.readouterr().out)["members"]}

        cluster.kill(dead)
        until(lambda: not members()[dead]["connected"])
        free, taken = members()[dead]["address"], members()[other]["address"]
        for wrong in (("n4", HOST), ("n4", taken), ("n/4", free), (other, free)):
            assert (tools.main(["member", "replace", dead, *wrong, *options]), dead in members()) == (2, True), wrong
        right = ["member", "replace", dead, "n4", free, *options]
        assert (tools.main(right), tools.main(right), set(members())) == (0, 0, {leader, other, "n4"})


def test_with_tls_a_member_follows_a_leader_that_joined_while_it_was_away(tmp_path: Path) -> None:
    with Cluster(tmp_path, secure=True) as cluster:
        away = cluster.followers()[0]
        cluster.kill(away)
        _, new = members.come_or_go(cluster)
        members.promote(cluster, new)
        cluster.manage(members.CHANGE, {"id": new, "change": "lead"})
        cluster.restart(away)
        cluster.wait_ready()
        cluster.manage(members.CHANGE, {"id": new, "change": "remove"})
        assert cluster.forget(new) == EXIT_REMOVED


def only_one_survives(cluster: Cluster) -> str:
    """Bootstrap a new cluster from the state of the only surviving member."""
    survivor = cluster.running()[0]
    cluster.kill(*cluster.ids)
    for node in [node for node in cluster.ids if node != survivor]:
        cluster.forget(node)
    command = cluster.command_of(survivor)
    assert tools.main(["recover", "--confirm", "artemis", *command[len(node_command()) :]]) == 0
    cluster.nodes[survivor].command = tuple(command)
    cluster.restart(survivor)
    cluster.wait_ready([survivor])
    return survivor

"""Linearizable reads share their barriers: what travels between the nodes does not grow with the number of reads."""

from __future__ import annotations

from collections import Counter

import pytest

from artemis.consensus.messages import Message
from artemis.consensus.reads import PROBE_ALL_AFTER_S
from artemis.errors import ArtemisError
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import engine_of, followers_of, leader_of, quick_cluster, settled_cluster
from tests.simulation.harness.invariants import ObservedEngine

READ_MESSAGES = ("ReadIndexRequest", "ReadIndexReply", "ReadProbe", "ReadProbeReply")


def counting(cluster: Cluster) -> Counter[str]:
    """Messages about reads that the nodes send from now on, by type."""
    sent: Counter[str] = Counter()

    def watch(engine: ObservedEngine) -> None:
        send = engine.outbox.send

        def counted(peer: str, message: Message) -> None:
            name = type(message).__name__
            if name in READ_MESSAGES:
                sent[name] += 1
            send(peer, message)

        engine.outbox.send = counted

    for engine in cluster.engines():
        watch(engine)
    return sent


@pytest.mark.parametrize("reader", ["follower", "leader"])
def test_a_thousand_reads_that_wait_together_cost_what_one_costs(reader: str) -> None:
    costs = []
    for count in (1, 1_000):
        cluster = settled_cluster("reads together")
        engine = engine_of(cluster, followers_of(cluster)[0] if reader == "follower" else leader_of(cluster))
        sent = counting(cluster)
        passed: list[ArtemisError | None] = []
        for _ in range(count):
            engine.reads.barrier(2_000, passed.append)
        assert cluster.world.run_until_true(lambda n=count, p=passed: len(p) == n, within=2)  # type: ignore[misc]
        assert passed == [None] * count
        costs.append(sent)
    assert costs[0] == costs[1]
    assert sum(costs[0].values()) <= (6 if reader == "follower" else 4)


def messages_under(reads_per_second: int) -> int:
    """Count the messages caused by one second of reads at this rate on each node. All reads must complete."""
    cluster = settled_cluster("reads under load")
    sent = counting(cluster)
    answered: list[ArtemisError | None] = []
    until = cluster.world.now + 1.0

    def keep_reading(name: str) -> None:
        if cluster.world.now < until:
            engine_of(cluster, name).reads.barrier(2_000, answered.append)
            cluster.world.after(1 / reads_per_second, lambda: keep_reading(name))

    for name in cluster.members:
        keep_reading(name)
    cluster.world.run_for(2.0)
    assert len(answered) > 0.9 * reads_per_second * len(cluster.members)
    assert all(error is None for error in answered)
    return sum(sent.values())


@pytest.mark.slow
def test_under_load_what_is_sent_follows_round_trips_and_not_reads() -> None:
    light, heavy = messages_under(1_000), messages_under(12_000)
    assert heavy <= 1.2 * light


def read_seconds(cluster: Cluster, node: str) -> float:
    began, passed = cluster.world.now, list[ArtemisError | None]()
    engine_of(cluster, node).reads.barrier(2_000, passed.append)
    assert cluster.world.run_until_true(lambda: passed == [None], within=2, step=0.0005)
    return cluster.world.now - began


@pytest.mark.parametrize("members", [3, 5])
def test_reads_in_a_row_ask_a_bare_majority(members: int) -> None:
    cluster = quick_cluster("reads in a row", members)
    sent = counting(cluster)
    for _ in range(50):
        read_seconds(cluster, leader_of(cluster))
    assert sent["ReadProbe"] <= 55 * (members // 2)


@pytest.mark.parametrize("silent", [0, 1])
def test_a_silent_member_delays_one_read_a_little(silent: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = quick_cluster("a silent member")
    leader = leader_of(cluster)
    read_seconds(cluster, leader)
    monkeypatch.setattr(engine_of(cluster, followers_of(cluster)[silent]).outbox, "send", lambda *_: None)
    assert read_seconds(cluster, leader) < 2 * PROBE_ALL_AFTER_S
    assert read_seconds(cluster, leader) < PROBE_ALL_AFTER_S

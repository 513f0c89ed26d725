"""Pacing saves commits when many clients send heartbeats, and delays nobody who would notice. Time is virtual."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from itertools import cycle
from math import ceil

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis.api.load.queue import ITEMS_PER_STEP
from artemis.api.service.context import Deadline
from artemis.api.service.pacing import BEAT_MS, DELAY_S_MAX, GROUP_INTERVAL_MS, LEAD_MS, LINGER_S
from artemis.api.service.registration.renewals import RenewalBatcher
from artemis.catalog.commands import Register, Registration
from artemis.model import key_of
from tests.support.examples import examples
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance
from tests.support.virtual_time import run

COMMIT_S = 0.003
TIMEOUT_MS = 1_800


def now():
    return asyncio.get_running_loop().time()


class Fleet:
    """A node on which every commit takes ``COMMIT_S``, after it has lingered for as long as it may."""

    def __init__(self, clock_error_ms=lambda: 0):
        self.node = LoopbackCluster()["n1"]
        self.commits = 0
        self.delays = []
        self.proposals = []
        """When each command was proposed, and how long it was allowed to linger."""
        self._is_hurried = asyncio.Event()
        self.batcher = RenewalBatcher(self, lambda: int(1000 * now() + 1e-6) + clock_error_ms())

    @property
    def registry(self):
        return self.node.registry

    async def register(self, ttl_ms=20_000):
        item = instance("orders", f"i{self.registry.revision}")
        await self.node.propose(Register((Registration(item, ttl_ms),)), timeout_ms=TIMEOUT_MS)
        return key_of(item)

    async def propose(self, command, linger_ms, **options):
        self.commits += 1
        self.proposals.append((now(), linger_ms))
        if linger_ms:
            self._is_hurried.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_hurried.wait(), linger_ms / 1000)
        else:
            self._is_hurried.set()
        await asyncio.sleep(COMMIT_S)
        return await self.node.propose(command, **options)

    async def renew(self, key, idle_s, *, after_s=0.0, timeout_ms=TIMEOUT_MS):
        await asyncio.sleep(after_s)
        began = now()
        assert not (await self.batcher.renew([key], (), Deadline(timeout_ms), idle_s)).missing
        self.delays.append(delay := now() - began)
        return delay

    def crowd(self, key, timeouts_ms=(TIMEOUT_MS,)):
        """150 heartbeats per second for four seconds."""
        rng = random.Random(1)
        return asyncio.gather(
            *(self.renew(key, 6.7, after_s=rng.uniform(0, 4), timeout_ms=rng.choice(timeouts_ms)) for _ in range(600))
        )


@pytest.mark.parametrize("timeouts_ms", [(TIMEOUT_MS,), (TIMEOUT_MS, 5_000)])
def test_a_fleet_needs_a_few_commands_per_second(timeouts_ms):
    async def story():
        await fleet.crowd(await fleet.register(), timeouts_ms)

    fleet = Fleet()
    run(story())
    assert fleet.commits <= (4_000 / BEAT_MS + 3) * len(timeouts_ms)
    assert max(fleet.delays) <= DELAY_S_MAX + 2 * COMMIT_S


def test_a_lone_client_is_not_delayed():
    async def story():
        key = await fleet.register()
        for idle_s in (0.25, 1.0, 6.7, 30.0):
            await fleet.renew(key, idle_s, after_s=idle_s)

    fleet = Fleet()
    run(story())
    assert max(fleet.delays) == pytest.approx(COMMIT_S)


@pytest.mark.parametrize(("idle_s", "ttl_ms"), [(0.0, 20_000), (6.7, 700)], ids=["back to back", "about to expire"])
def test_a_heartbeat_that_cannot_wait_is_not_delayed_by_a_fleet(idle_s, ttl_ms):
    async def story():
        crowd, key = fleet.crowd(await fleet.register()), await fleet.register(ttl_ms)
        delays = [await fleet.renew(key, idle_s, after_s=0.05 * number) for number in range(12)]
        await crowd
        return delays

    fleet = Fleet()
    assert max(run(story())) <= 2 * COMMIT_S + 1e-6


@settings(max_examples=examples(50))
@given(
    st.lists(st.tuples(st.floats(0, 1), st.floats(0, 8), st.integers(100, 5_000)), max_size=20),
    st.lists(st.integers(-10_000, 10_000), min_size=1, max_size=3),
)
@example([(0.0, 8.0, 5_000), (0.1, 8.0, 5_000), (0.381, 0.0, 5_000)], [0]).via("one arrives while a proposal lingers")
@example([(0.35, 8.0, 5_000), (0.354, 8.0, 5_000), (0.355, 0.31, 5_000)], [0]).via("one is due soon after the beat")
def test_the_delay_is_a_small_part_of_the_idle_time_and_of_the_timeout(heartbeats, clock_errors_ms):
    async def story():
        key = await fleet.register()
        calls = [fleet.renew(key, idle_s, after_s=at, timeout_ms=timeout_ms) for at, idle_s, timeout_ms in heartbeats]
        return await asyncio.gather(*calls)

    fleet = Fleet(cycle(clock_errors_ms).__next__)  # the wall clock may jump at any time
    for delay, (_, idle_s, timeout_ms) in zip(run(story()), heartbeats, strict=True):
        assert delay <= max(min(idle_s / 10, timeout_ms / 4_000, DELAY_S_MAX), 0.01) + 2 * COMMIT_S


@pytest.mark.parametrize("clients", [8, 32, 64])
def test_clients_that_send_back_to_back_share_one_command(clients):
    async def client(key, number):
        for _ in range(50):
            await fleet.renew(key, 0.0, after_s=0.0001 * number)  # the node reads their requests one after the other

    async def story():
        key = await fleet.register()
        await asyncio.gather(*(client(key, number) for number in range(clients)))

    fleet = Fleet()
    run(story())
    assert fleet.commits <= 55


@pytest.mark.slow
def test_busy_nodes_propose_at_the_same_moments_and_linger_for_each_other():
    async def node(fleet, start_s):
        await asyncio.sleep(start_s)
        await fleet.crowd(await fleet.register())

    async def story():
        await asyncio.gather(*(node(fleet, 0.13 * number) for number, fleet in enumerate(fleets)))

    fleets = [Fleet() for _ in range(3)]
    run(story())
    for fleet in fleets:
        steady = [(at, linger_ms) for at, linger_ms in fleet.proposals if 1 < at < 4]
        assert [at for at, _ in steady] == pytest.approx([BEAT_MS / 1000 * beat for beat in range(3, 11)], abs=0.001)
        assert all(linger_ms >= 1000 * LINGER_S - 1 for _, linger_ms in steady)


@pytest.mark.parametrize(("latency_s", "clock_error_ms"), [(0.0, 0), (0.1, 1_234)])
def test_a_client_that_follows_the_announcement_hardly_waits_however_far_away_it_is(latency_s, clock_error_ms):
    async def story():
        key = await fleet.register()
        crowd = fleet.crowd(key)
        delays = []
        for _ in range(3):
            sent_at = now()
            delays.append(await fleet.renew(key, 6.7, after_s=latency_s))
            offset_ms = fleet.batcher.pacer.announce(delays[-1])
            await asyncio.sleep(sent_at + (offset_ms + 2 * BEAT_MS) / 1000 - now())
        await crowd
        return delays[1:]

    fleet = Fleet(lambda: clock_error_ms)
    assert run(story()) == pytest.approx([LEAD_MS / 1000 + LINGER_S + COMMIT_S] * 2, abs=0.003)


@pytest.mark.parametrize("clients", [50, 1_000, 10_000])
def test_the_clients_of_one_beat_are_told_to_arrive_one_after_the_other_and_in_time(clients):
    async def story():
        return Counter(fleet.batcher.pacer.announce(0.0) for _ in range(clients))

    fleet = Fleet()
    arrivals = run(story())
    assert max(arrivals) == BEAT_MS - LEAD_MS
    assert len(arrivals) == min(ceil(clients / ITEMS_PER_STEP), (BEAT_MS - LEAD_MS) // GROUP_INTERVAL_MS)

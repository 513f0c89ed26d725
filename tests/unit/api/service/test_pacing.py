"""Pacing saves commits when many clients send heartbeats, and delays nobody who would notice. Time is virtual."""

import asyncio
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.service.context import Deadline
from artemis.api.service.pacing import PATIENCE_S_MAX
from artemis.api.service.registration.renewals import RenewalBatcher
from artemis.catalog.commands import Register, Registration
from artemis.model import key_of
from tests.support.examples import examples
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance
from tests.support.virtual_time import run

COMMIT_S = 0.003
TIMEOUT_MS = 1_800


class Fleet:
    """A node on which every commit takes ``COMMIT_S``."""

    def __init__(self):
        self.node = LoopbackCluster()["n1"]
        self.commits = 0
        self.delays = []
        self.batcher = RenewalBatcher(self)

    @property
    def registry(self):
        return self.node.registry

    async def register(self, ttl_ms=20_000):
        item = instance("orders", f"i{self.registry.revision}")
        await self.node.propose(Register((Registration(item, ttl_ms),)), timeout_ms=TIMEOUT_MS)
        return key_of(item)

    async def propose(self, command, **options):
        self.commits += 1
        await asyncio.sleep(COMMIT_S)
        return await self.node.propose(command, **options)

    async def renew(self, key, idle_s, *, after_s=0.0, timeout_ms=TIMEOUT_MS):
        await asyncio.sleep(after_s)
        began = asyncio.get_running_loop().time()
        assert not (await self.batcher.renew([key], (), Deadline(timeout_ms), idle_s)).missing
        self.delays.append(delay := asyncio.get_running_loop().time() - began)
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
    assert fleet.commits <= (4 / PATIENCE_S_MAX + 2) * len(timeouts_ms)
    assert max(fleet.delays) <= PATIENCE_S_MAX + 2 * COMMIT_S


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
@given(st.lists(st.tuples(st.floats(0, 1), st.floats(0, 8), st.integers(100, 5_000)), max_size=20))
def test_the_delay_is_a_small_part_of_the_idle_time_and_of_the_timeout(heartbeats):
    async def story():
        key = await fleet.register()
        calls = [fleet.renew(key, idle_s, after_s=at, timeout_ms=timeout_ms) for at, idle_s, timeout_ms in heartbeats]
        return await asyncio.gather(*calls)

    fleet = Fleet()
    for delay, (_, idle_s, timeout_ms) in zip(run(story()), heartbeats, strict=True):
        assert delay <= max(min(idle_s / 10, timeout_ms / 4_000, PATIENCE_S_MAX), 0.01) + 2 * COMMIT_S


@pytest.mark.sample(1)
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

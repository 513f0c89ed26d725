"""Random moves, outages and takeovers. Afterwards both sides agree, and the bridge has touched no registration."""

import asyncio
from random import Random

import pytest

from artemis.api.programs.bridge import bridge, outbound
from artemis.api.programs.bridge.adapter import MARKER
from artemis.api.programs.mirror.backoff import Backoff
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged
from tests.support.old_registries import MockEureka, MockJava

SEEDS = range(12)
APPLICATIONS = [(service, name) for service in ("web", "db") for name in "abc"]
STEPS = 40


class Scenario:
    def __init__(self, world, seed):
        self.world, self.random = world, Random(seed)
        self.registered = {"old": {}, "new": {}}
        """For each side, the port and the health with which applications have registered there."""
        self.ports = iter(range(1, 10_000))
        world.old.is_cached = self.random.random() < 0.7
        world.old.drops_metadata = self.random.random() < 0.3

    async def register(self, side, application):
        port, up = self.registered[side][application] = next(self.ports), self.random.random() < 0.8
        if side == "old":
            self.world.old.start(*application, port, up=up)
        else:
            await self.world.start(*application, port, up=up)

    async def leave(self, side, application):
        if self.registered[side].pop(application, None) is None:
            return
        if side == "old":
            self.world.old.stop(*application)
        else:
            await self.world.leave(*application)

    async def move(self):
        """The old registration ends before or after the new one begins, or lingers as that of a killed process does."""
        application, (source, target) = self.random.choice(APPLICATIONS), self.random.sample(["old", "new"], 2)
        steps = [lambda: self.register(target, application), lambda: self.leave(source, application)]
        for step in self.random.sample(steps, self.random.choice([1, 2, 2])):
            await step()
            await asyncio.sleep(self.random.choice([0, 0.02]))

    async def outage(self):
        self.world.old.go_down()
        await self.move()
        self.world.old.fault = None

    async def restart_old(self):
        self.world.old.lose_data()
        await asyncio.sleep(0.02)
        for application, (port, up) in self.registered["old"].items():
            self.world.old.start(*application, port, up=up)

    async def refresh(self):
        self.world.old.refresh()

    async def replace_bridge(self):
        await self.world.stop(self.random.choice(self.world.running))
        self.world.run(renew_s=0.05)

    async def revoke_lock(self):
        await self.world.client.request("/api/locks/revoke", body={"name": "artemis-bridge/test", "force": True})

    async def step(self):
        steps = [self.move, self.refresh, self.outage, self.restart_old, self.replace_bridge, self.revoke_lock]
        await self.random.choices(steps, [10, 3, 1, 1, 1, 1])[0]()
        await asyncio.sleep(self.random.choice([0, 0.01, 0.03]))

    async def check_owners(self):
        rows = await self.world.rows()
        for application, (port, _) in self.registered["new"].items():
            row = rows["/".join(application)]
            assert (row["port"], MARKER in (row.get("metadata") or {})) == (port, False)
        # The old registry has no conditional writes. An application that loses the race registers again.
        for application, (port, up) in self.registered["old"].items():
            if not self.world.old.is_own(*application):
                self.world.old.start(*application, port, up=up)

    async def converge(self):
        for application in self.registered["old"].keys() & self.registered["new"].keys():
            await self.leave(self.random.choice(["old", "new"]), application)
        self.world.old.is_cached = False
        everyone = self.registered["old"] | self.registered["new"]
        expected = {"/".join(application): port for application, (port, up) in everyone.items() if up}
        await self.world.agree(expected, meanwhile=self.check_owners)


@pytest.fixture
def _quick_retries(monkeypatch):
    for module in bridge, outbound:
        monkeypatch.setattr(module, "Backoff", lambda *_, **__: Backoff(0.01, 0.02))
    monkeypatch.setattr(outbound, "FAILURE_PAUSE_S", 0.01)


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.usefixtures("_quick_retries")
@pytest.mark.parametrize("seed", SEEDS)
@bridged(MockEureka, MockJava)
async def test_both_sides_converge_and_owners_win(world, seed):
    scenario = Scenario(world, seed)
    for _ in range(2):
        world.run(renew_s=0.05)
    for _ in range(STEPS):
        await scenario.step()
        await scenario.check_owners()
    await scenario.converge()
    # When all originals are gone, so are all copies.
    for side, applications in scenario.registered.items():
        for application in list(applications):
            await scenario.leave(side, application)
    await world.agree({})
    await until_async(lambda: not world.old.instances)
    await until_async(lambda: is_empty(world))


async def is_empty(world):
    return not await world.rows()

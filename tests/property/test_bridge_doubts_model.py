"""Random resets, restores, changes of permissions, caches and takeovers.

- A copy disappears from Artemis only if the owner has deleted its original.
- ``--check`` passes only if switching the old registry off would lose nothing.
- When the faults end, the bridge is ready, both sides agree, and ``--check`` passes after the last move.
"""

import asyncio
from random import Random

import pytest

from artemis.api.programs.bridge import bridge
from artemis.api.programs.bridge.adapter import SourceError
from artemis.api.programs.bridge.consul import keys
from artemis.api.programs.mirror.backoff import Backoff
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged
from tests.support.consuls import MockConsul, MockNewerConsul
from tests.support.old_registries import MockEureka, MockJava

SEEDS = range(10)
STEPS = 40
INSTANCES = ["web/a", "web/b", "db/c", "db/d"]
KEYS = ["config/a", "config/a1", "config/dir/b", "config/dir/c"]
HIDEABLE = [
    *((resource, None) for resource in ("service", "node", "key", "acl")),
    *(("service", name) for name in ("web", "db")),
    *(("node", name) for name in "ac"),
    *(("key", key) for key in KEYS),
]


class Scenario:
    """The owners and their registry. Each write has a new version, which is the port of an instance."""

    def __init__(self, world, seed):
        self.world, self.old, self.random = world, world.old, Random(seed)
        self.version = 0
        self.deleted_at = {}
        """For each instance or key, the version that was current when its owner last deleted it."""
        self.copies = {}
        """The version of each copy at the last look."""
        self.live = {}
        """The instances that their owners have started and not stopped."""
        self.options = {"settle_s": 3600}
        self.steps = {self.start: 6, self.stop: 3, self.outage: 1, self.reset: 1, self.takeover: 2, self.check: 3}

    async def start(self):
        name = self.random.choice(INSTANCES)
        self.version += 1
        self.live[name] = self.version
        self.old.start(*name.split("/"), self.version)

    async def stop(self, name=None):
        name = name or self.random.choice(INSTANCES)
        self.live.pop(name, None)
        self.deleted_at[name] = self.version
        self.old.stop(*name.split("/"))

    async def outage(self):
        self.old.go_down()
        await self.random.choice([self.start, self.stop, self.reset])()
        await asyncio.sleep(0.02)
        self.old.fault = None

    async def reset(self):
        self.old.lose_data()

    async def takeover(self):
        if self.random.random() < 0.5:
            await self.world.client.request("/api/locks/revoke", body={"name": "artemis-bridge/test", "force": True})
        else:
            await self.world.stop(self.random.choice(self.world.running))
            self.world.run(**self.options)

    async def check(self):
        """Half of the checks come after the last instance has moved, and one has come back since."""
        if self.random.random() < 0.5:
            for name in INSTANCES:
                await self.stop(name)
            await self.world.polls(2)
            await self.start()
        await self.passes_check()

    async def passes_check(self):
        try:
            report = await self.world.bridge(**self.options).check()
        except SourceError:
            return False
        assert not report.can_switch_off or await self.would_lose() == []
        return report.can_switch_off

    async def would_lose(self):
        return list(self.old.listed())

    async def read_copies(self):
        return await self.world.listed()

    async def verify_copies(self):
        before, self.copies = self.copies, await self.read_copies()
        for name in before.keys() - self.copies.keys():
            assert self.deleted_at.get(name, 0) >= before[name], f"{name} is gone, and its owner has not deleted it"

    async def heal(self):
        """End the faults. Applications register again, and the time to settle passes."""
        for name, port in self.live.items():
            self.old.start(*name.split("/"), port)
        await self.world.stop()
        self.options["settle_s"] = 0
        return self.world.run(**self.options)

    async def run(self):
        for _ in range(2):
            self.world.run(**self.options)
        for _ in range(STEPS):
            await self.random.choices(list(self.steps), list(self.steps.values()))[0]()
            await self.world.polls(self.random.choice([0, 1, 3]))
            await self.verify_copies()
        last = await self.heal()
        await self.world.agree(self.live, meanwhile=self.verify_copies)
        await until_async(lambda: last.status.is_ready)
        for name in INSTANCES:
            await self.stop(name)
        await until_async(self.passes_check)


class EurekaScenario(Scenario):
    def __init__(self, world, seed):
        super().__init__(world, seed)
        self.old.is_cached = True
        self.steps[self.refresh] = 4

    async def refresh(self):
        self.old.refresh()

    async def heal(self):
        self.old.is_cached = False
        return await super().heal()


class ConsulScenario(Scenario):
    def __init__(self, world, seed):
        super().__init__(world, seed)
        self.options |= {"key_prefixes": ("config/",), "left_key_prefixes": ("other/",)}
        self.snapshots = [self.old.snapshot()]
        self.is_restore_unnoticed = False
        self.steps |= {self.put: 6, self.delete: 3, self.write_others: 2, self.hide: 4, self.snapshot: 1}
        self.steps |= {self.restore: 2, self.delete_while_watched: 1, self.settle: 4}

    async def put(self):
        self.version += 1
        self.old.put_key(self.random.choice(KEYS), b"%d" % self.version)

    async def delete(self):
        # The documented limit: Consul does not say which key a tombstone belongs to, so the bridge must have seen what
        # a restore has lost before a key nearby is deleted.
        if self.is_restore_unnoticed:
            await self.catch_up()
        prefix = self.random.choice([*KEYS, "config/dir/"])
        self.old.delete_key(prefix, recurse=prefix not in KEYS)
        deleted = [prefix] if prefix in KEYS else [key for key in KEYS if key.startswith(prefix)]
        self.deleted_at |= dict.fromkeys(deleted, self.version)

    async def delete_while_watched(self):
        key = self.random.choice(KEYS)
        self.version += 1
        self.old.put_key(key, b"%d" % self.version)
        await self.catch_up()
        self.old.delete_key(key)
        self.deleted_at[key] = self.version
        await self.write_others()

        async def has_arrived():
            return key not in await self.world.keys()

        await until_async(has_arrived)

    async def catch_up(self):
        self.old.hide()
        await self.world.key_passes()
        self.is_restore_unnoticed = False

    async def write_others(self):
        for number in range(60):
            self.old.put_key(f"other/{number}", b"")

    async def hide(self):
        self.old.hide(*self.random.sample(HIDEABLE, self.random.choice([0, 1, 1, 2])))
        await self.world.polls(3)  # permissions do not change twice between two probes

    async def settle(self):
        """The applications have registered again, and the leader's time to settle is over."""
        for name, port in self.live.items():
            self.old.start(*name.split("/"), port)
        await self.world.polls()
        for each in self.world.running:
            if each.tenure is not None and each._adapter._restores.period is not None:
                each.tenure.old._settled_at = 0

    async def snapshot(self):
        self.snapshots.append(self.old.snapshot())

    async def reset(self):
        self.old.lose_data()
        self.snapshots = [self.old.snapshot()]
        self.is_restore_unnoticed = True  # to a bridge that may not list Consul's servers, this is a restore
        await self.write_others()

    async def restore(self):
        self.old.restore(self.random.choice(self.snapshots))
        self.is_restore_unnoticed = True
        await self.write_others()

    async def would_lose(self):
        stored = await self.world.keys()
        differing = [key for key, value in self.old.keys().items() if key in KEYS and stored.get(key) != value]
        return [*self.old.originals(), *differing]

    async def read_copies(self):
        stored = await self.world.keys()
        return await self.world.listed() | {key: int(stored[key]) for key in KEYS if key in stored}

    async def heal(self):
        """A restore may have brought back instances, and the owners of the keys write them again."""
        self.old.hide()
        for name in set(INSTANCES) - self.live.keys():
            await self.stop(name)
        for key in KEYS:
            self.old.put_key(key, b"%d" % self.version)
        return await super().heal()


@pytest.fixture
def _quick_retries(monkeypatch):
    for module in bridge, keys:
        monkeypatch.setattr(module, "Backoff", lambda *_, **__: Backoff(0.01, 0.02))
    monkeypatch.setattr(keys, "WAIT_S", 0.05)


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.usefixtures("_quick_retries")
@pytest.mark.parametrize("seed", SEEDS)
@bridged(MockConsul, MockNewerConsul, MockEureka, MockJava)
async def test_only_owners_delete_and_check_passes_only_if_nothing_would_be_lost(world, seed):
    scenarios = {"consul": ConsulScenario, "eureka": EurekaScenario, "artemis": Scenario}
    await scenarios[world.old.kind](world, seed).run()

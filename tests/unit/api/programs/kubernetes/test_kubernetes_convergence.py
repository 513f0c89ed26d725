"""Whatever happens on both sides, they agree afterwards, and the sync has changed nothing of anybody else.

A seed fixes the events, but not how the sync's tasks interleave with them. ``SYNC_SEEDS=200`` runs more seeds.
"""

import asyncio
import os
import random

import pytest

from artemis.api.programs.mirror import leadership
from artemis.api.programs.mirror.leadership import Leadership
from artemis.client import InvalidInput, Refused
from jepsen_lite.waiting import until_async
from tests.support.fake_kubernetes import failure
from tests.support.sync_world import IMPORT, NAMESPACE, hurry, new_world

EXPORTS = ("db-a", "db-b", "db-c")
IMPORTS = ("web-a", "web-b", "web-c")
MACHINES = [(ip, port) for ip in ("192.0.2.1", "192.0.2.2", "2001:db8::1") for port in (80, 81)]
PODS = ("203.0.113.1", "203.0.113.2", "203.0.113.3")
STEPS = 60
SEEDS = int(os.environ.get("SYNC_SEEDS", "4"))


class Run:
    """Makes random events, and remembers what users have written."""

    def __init__(self, world, seed):
        self.world, self.kubernetes, self.random = world, world.kubernetes, random.Random(seed)
        self.machines = {}
        """The registration of each machine, whether it is up, and whether it is pulled out."""
        self.theirs = {}
        """Each object of a user as the user last wrote it, by kind and name."""
        self.running = [self.start(), self.start()]

    def start(self):
        return self.world.start("db-*", imports=(NAMESPACE,))

    def wrote(self, plural, resource):
        self.theirs[plural, resource["metadata"]["name"]] = resource

    async def machine(self):
        key = (self.random.choice(EXPORTS), *self.random.choice(MACHINES))
        if key in self.machines and not self.machines[key][2]:
            await self.machines.pop(key)[0].unregister()
        elif key not in self.machines:
            status = self.random.choice(["up", "up", "down"])
            self.machines[key] = (await self.world.register(*key, status=status), status == "up", False)

    async def drain(self):
        if self.machines:
            key = self.random.choice(sorted(self.machines))
            registration, is_up, is_out = self.machines[key]
            change = self.world.client.bring_back if is_out else self.world.client.pull_out
            await change(registration.instance, by="ann", reason="test")
            self.machines[key] = (registration, is_up, not is_out)

    async def service(self):
        """Create or delete a Service of a user, which may take the name of an export."""
        name = self.random.choice([*IMPORTS, *IMPORTS, *EXPORTS])
        if self.world.service(name) is None:
            choices = [IMPORT, {**IMPORT, "artemis/service-id": "web-a"}, {"note": "\x85"}]
            annotations = self.random.choice(choices) if name in IMPORTS else {}
            self.wrote("services", self.world.create_service(name, annotations))
        else:
            self.kubernetes.delete(NAMESPACE, "services", name)
            self.theirs.pop(("services", name), None)

    async def pods(self):
        name = f"{self.random.choice([*IMPORTS, EXPORTS[0]])}-{self.random.choice('xy')}"
        pods = {ip: self.random.random() < 0.7 for ip in PODS if self.random.random() < 0.6}
        self.wrote("endpointslices", self.world.put_slice(name, pods, self.random.choice([8081, 8082])))

    async def foreign_edit(self):
        name, edit = self.random.choice(EXPORTS), self.random.choice(["take over", "annotate", "damage", "remove"])
        slices = self.world.exported_slices(name)
        if edit == "take over" and self.world.service(name):
            spec = self.random.choice([{"selector": {"app": name}}, {"ports": [{"name": "http", "port": 80}]}])
            self.wrote("services", self.world.edit_service(name, **spec))
        elif edit == "annotate" and self.world.service(name) and ("services", name) not in self.theirs:
            self.world.edit_service(name, {"annotations": {"note": str(self.random.random())}})
        elif edit == "damage" and slices:
            wrong = [{"addresses": ["192.0.2.99"], "conditions": {"ready": True}}]
            self.kubernetes.replace(NAMESPACE, "endpointslices", slices[0] | {"endpoints": wrong})
        elif edit == "remove" and slices:
            self.kubernetes.delete(NAMESPACE, "endpointslices", slices[0]["metadata"]["name"])

    async def outage(self):
        connection = self.random.choice(self.running).connection
        connection.set_state(self.random.choice(["up", "up", "down", "silent"]))
        connection.intercept = self.random.choice([None, self.flaky])

    async def flaky(self, request):
        """Delay requests, so that their objects change meanwhile, and fail some."""
        await asyncio.sleep(random.random() / 50)
        return failure(random.choice([500, 504])) if random.random() < 0.2 else None

    async def failover(self):
        if self.random.random() < 0.5:
            await self.running.pop(self.random.randrange(2)).stop()
            self.running.append(self.start())
            return
        try:
            await asyncio.to_thread(self.world.memory.lose_lock, f"artemis-kubernetes/prod/export/{NAMESPACE}")
        except InvalidInput:
            return  # nobody holds it at the moment

    def expected(self):
        imported = {service_id: {} for service_id in IMPORTS}
        for (plural, name), each in self.theirs.items():
            service_name = name.rpartition("-")[0]
            annotations = self.theirs.get(("services", service_name), {"metadata": {}})["metadata"].get("annotations")
            if plural == "endpointslices" and "artemis/import" in (annotations or {}):
                found = imported[annotations.get("artemis/service-id", service_name)]
                for endpoint in each["endpoints"]:
                    place = (endpoint["addresses"][0], each["ports"][0]["port"])
                    found[place] = "up" if endpoint["conditions"]["ready"] or found.get(place) == "up" else "down"
        exported = {name: {} for name in EXPORTS}
        for (name, *place), (_, is_up, is_out) in self.machines.items():
            if ("services", name) not in self.theirs:
                exported[name][tuple(place)] = is_up and not is_out
        families = {
            name: {"IPv6" if ":" in ip else "IPv4" for ip, _ in each} for name, each in exported.items() if each
        }
        return imported, exported, families

    async def actual(self):
        exported = {name: self.world.endpoints(name) for name in EXPORTS}
        services = {name: self.world.service(name) for name in EXPORTS if exported[name]}
        families = {name: each and set(each["spec"]["ipFamilies"]) for name, each in services.items()}
        return {name: await self.world.instances(name) for name in IMPORTS}, exported, families


async def play(seed):
    async with new_world(["IPv4", "IPv6"]) as world:
        run = Run(world, seed)
        events = {run.machine: 5, run.drain: 1, run.service: 3, run.pods: 4, run.foreign_edit: 3, run.outage: 2}
        events[run.failover] = 1
        for event in run.random.choices(list(events), list(events.values()), k=STEPS):
            await event()
            await asyncio.sleep(run.random.choice([0, 0, 0.005, 0.03]))
        for replica in run.running:
            replica.connection.intercept = None
            replica.connection.set_state("up")
        await until_async(run.actual, equals=run.expected())
        await until_async(lambda: all(replica.status.is_ready for replica in run.running))
        for (plural, name), resource in run.theirs.items():
            assert world.kubernetes.items(NAMESPACE, plural)[name] == resource
        # Nor was an object changed that its user has rewritten or deleted since.
        for before in (each for replica in world.replicas for each in replica.connection.overwritten):
            assert before["metadata"]["labels"]["artemis/cluster"] == "prod"
            assert "kubectl" not in [each["manager"] for each in before["metadata"]["managedFields"]]
        rows = (await world.client.request("/api/instances")).content["instances"]
        assert {(row["service_id"], row["ip"], row["port"]) for row in rows if row["service_id"] in EXPORTS} == set(
            run.machines
        )


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_both_sides_agree_and_nothing_of_anybody_else_has_changed(seed, monkeypatch):
    hurry(monkeypatch)
    monkeypatch.setattr(leadership, "STEP_DOWN_S", 0.2)
    monkeypatch.setattr(leadership, "TICK_S", 0.05)
    asyncio.run(play(seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS // 4))
def test_two_replicas_agree_even_without_the_lock(seed, monkeypatch):
    """That is what the chart runs after an upgrade, until the sync's token may take locks."""

    async def refuse(_):
        raise Refused("no-permission", "this token may not hold locks")

    hurry(monkeypatch)
    monkeypatch.setattr(Leadership, "_acquire", refuse)
    asyncio.run(play(seed))

"""Simulated operators that drain and undrain instances while faults are injected.

They use a separate service, which does not appear in the histories of the other clients.
"""

from __future__ import annotations

from functools import partial

from artemis.catalog.commands import Register, Registration, Unregister
from artemis.model import Instance
from artemis.part import Command
from artemis.registry import Registry
from artemis.traffic.edits import Begin, DeleteGroup, Edit, End, Manage, PutGroup
from artemis.traffic.model import Author, GroupKey, Target
from tests.simulation.harness.clients import FOREVER_MS, PATIENCE, Answer, Door, key
from tests.simulation.harness.invariants import ObservedEngine
from tests.support.visibility import Mirror, covers, looked_up

SERVICE = "operated"
BUDGET_MS = 1_000
BLUE = GroupKey(SERVICE, "", "a", "blue")
TARGETS = (
    *(Target("instance", "", SERVICE, name=f"i{number}") for number in range(3)),
    *(Target("server", "", name=f"10.0.0.{number}") for number in range(2)),
    Target("zone", "", SERVICE, "a"),
    BLUE.target,
)


class Operator:
    """Proposes one command after another, through any node, until it is told to stop. Outcomes do not matter to it."""

    def __init__(self, name: str, door: Door, think: float) -> None:
        self._door = door
        self._think = think
        self._world = door.cluster.world
        self._rng = self._world.stream(f"operator/{name}")
        self._stopped = False

    def start(self) -> None:
        self._world.after(self._rng.expovariate(1 / self._think), self._next)

    def stop(self) -> None:
        self._stopped = True

    def _next(self) -> None:
        if self._stopped:
            return
        if self._door.cluster.settings.rest(self._world.now):
            self.start()
            return
        command = self._draw()

        def request(engine: ObservedEngine, answer: partial[None]) -> None:
            engine.proposals.propose(command, None, BUDGET_MS, answer)

        node = self._rng.choice(self._door.cluster.members)
        self._door.ask(node, request, BUDGET_MS / 1000 + PATIENCE, self._answered)  # type: ignore[arg-type]

    def _answered(self, _: Answer) -> None:
        self.start()

    def _draw(self) -> Command:
        rng = self._rng
        name = f"i{rng.randrange(8)}"
        draw = rng.random()
        if draw < 0.4:
            instance = Instance(
                service_id=SERVICE,
                instance_id=name,
                ip=f"10.0.0.{rng.randrange(3)}",
                zone_id=rng.choice("ab"),
                group_id=rng.choice((None, "blue")),
            )
            return Register((Registration(instance, FOREVER_MS),))
        if draw < 0.5:
            return Unregister((key(SERVICE, name),))
        return Manage(tuple(self._edit() for _ in range(rng.choice((1, 1, 3)))), Author("operator"))

    def _edit(self) -> Edit:
        rng = self._rng
        target = rng.choice(TARGETS)
        kind = rng.random()
        if kind < 0.5:
            return Begin(target, rng.choice(("pull-out", "maintenance")), rng.choice((None, None, 700)))
        if kind < 0.85:
            return End(target, rng.choice((None, "pull-out", "maintenance")))
        return PutGroup(BLUE, "1", None, "active") if kind < 0.95 else DeleteGroup(BLUE)


class Visibility:
    """Checks after every entry that a node's lookups agree with its change feed and its active operator overrides."""

    def __init__(self, door: Door) -> None:
        self._world = door.cluster.world
        self._mirrors: dict[str, Mirror] = {}

    def look(self, node: str, registry: Registry) -> None:
        mirror = self._mirrors.setdefault(node, Mirror(SERVICE))
        if mirror.revision == registry.revision:
            return
        wrong = mirror.follow(registry)
        if wrong is not None:
            self._world.violate(f"{node}: {wrong}")
        if registry.sweep:
            return
        view = registry.whole_service(SERVICE)
        table = registry.traffic
        out = [held.target for held in table.operations.values()]
        if (group := table.routing.groups.get(BLUE)) is None or group.deleted:
            out = [target for target in out if target.kind != "group"]
        for record in () if view is None else view.all_records:
            listed = record.instance.key in looked_up(registry, SERVICE)
            if listed == any(covers(target, record.instance) for target in out):
                self._world.violate(f"{node}: {record.instance.key} is {'' if listed else 'not '}listed; out are {out}")

"""Two simulated clusters that import each other, with the real export endpoint and the real import job.

Each region has its own faults, is restored from its backups, and changes what it exports. The routes between them are
cut and reset. Both fail over to each other, so each has imports and failover records that it must not export.
``region_checks`` checks every state of a copy; at the end both copies must be current and complete without an operator.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import product
from random import Random
from unittest.mock import patch

from artemis.access.tokens import PutToken, Token
from artemis.api.config.settings import HttpSettings
from artemis.api.jobs.imports import changes, follower
from artemis.api.jobs.imports.job import ImportJob
from artemis.api.service.access.authenticator import digest_of
from artemis.api.service.regions import export
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.cluster import backup
from artemis.consensus import engine
from artemis.consensus.settings import Limits, Timing
from artemis.consensus.storage.restore import restore
from artemis.errors import Unavailable
from artemis.model import Instance
from artemis.outcomes import Outcome, Refused
from artemis.part import Command, StateLimits
from artemis.regions.commands import LinkSettings, PutImport, SetFailover
from artemis.registry import Registry
from artemis.traffic.model import Author, Target
from tests.simulation.harness.actions import Actions
from tests.simulation.harness.cluster import CLUSTER_NAME, WALL_MS, Cluster
from tests.simulation.harness.faults import Nemesis
from tests.simulation.harness.http import Frontends, Server
from tests.simulation.harness.network import NetworkSettings
from tests.simulation.harness.region_checks import (
    ANCHORS,
    SCOPES,
    CopyChecker,
    ExporterHistory,
    copy_of,
    own_listing,
    within,
)
from tests.simulation.harness.settings import FaultKind, Settings, log_uniform
from tests.simulation.harness.wan import Wan, WanTransport
from tests.simulation.harness.world import World
from tests.support.checks import TTL
from tests.support.regions import bring_back, pull_out
from tests.support.replica import instance, register, unregister

SECRET = "the secret of both exports"
FOREVER_MS = 86_400_000
CONVERGENCE_SECONDS = 60.0
NODE_FAULTS: tuple[FaultKind, ...] = ("isolate", "one-way", "kill", "power-cut-all", "pause", "snapshot", "resign")
LINK_FAULTS = ("cut-link", "cut-some-routes", "reset-link", "restore", "change-scope")


@dataclass(frozen=True, kw_only=True)
class RegionSettings:
    """Parameters of a two-region run. Times are in seconds, and are means unless named as a maximum."""

    node_faults: tuple[FaultKind, ...] = ()
    link_faults: tuple[str, ...] = ()
    fault_pause: float = 4.0
    cut_length: float = 5.0
    think: float = 0.3
    latency_max: float = 0.04
    """Maximum one-way latency between the regions."""
    changes_max: int = 10_000
    """Capacity of the change ring buffers. If it is small, a partition forces a resync."""
    batch_changes: int = 3
    """Size of a page, and of a batch in a resync."""

    def describe(self) -> str:
        return repr(self)


class _World(World):
    """A ``World`` that returns a distinct random stream on every call, because both clusters use the same names."""

    def __init__(self, seed: int | str) -> None:
        super().__init__(seed)
        self._requests = Counter[str]()

    def stream(self, concern: str) -> Random:
        self._requests[concern] += 1
        return super().stream(f"{concern}/{self._requests[concern]}")


class Region:
    """One region across its restores: its cluster, its writers, and its link to the other region."""

    def __init__(self, world: World, name: str, settings: RegionSettings) -> None:
        self.name = name
        self.history = ExporterHistory()
        self.backups: list[bytes] = []
        self.is_writing = False
        self.faults = Counter[str]()
        self._world = world
        self._settings = settings
        self._rng = world.stream(f"region/{name}")
        self._version = 0
        self._new_cluster()

    def import_from(self, other: Region) -> None:
        self.other = other
        self.wan = Wan(self._world, lambda: other.frontends)
        self.checker = CopyChecker(self._world, other.name, other.history, self.wan)

    # The cluster

    def _new_cluster(self) -> None:
        settings = Settings(
            timing=Timing(heartbeat_ms=200, election_timeout_ms_min=700, election_timeout_ms_max=1_500),
            limits=Limits(snapshot_log_entries=100, snapshot_trailing_entries=10),
            network=NetworkSettings(latency_max=0.01),
        )
        cluster = self.cluster = Cluster(self._world, settings, prefix=self.name)
        self.frontends = Frontends(cluster, HttpSettings(region_id=self.name), self._settings.latency_max)
        self.frontends.on_started.append(self._start_import_job)
        self.nemesis = Nemesis(Actions(cluster), cluster, self._settings.node_faults, self._settings.fault_pause, 2.0)
        self._digests: dict[int, int] = {}
        cluster.watch.on_state.append(self._observe)

    def _start_import_job(self, server: Server) -> None:
        async def connect(_ca: str | None) -> WanTransport:
            return WanTransport(self.wan, server.name)

        job = ImportJob(server.node, connect, self._now_ms, self._world.stream("import job"), insecure=True)
        server.loop.create_task(job.run())

    def _now_ms(self) -> int:
        return WALL_MS + int(self._world.now * 1000)

    def _observe(self, node: str, registry: Registry) -> None:
        index, digest = registry.applied_index, registry.state_digest()
        if index not in self._digests:
            self._digests[index] = digest
            self.history.observe(registry)
            self.checker.observe(registry)
        elif self._digests[index] != digest:
            self._world.violate(f"{node} has another state at entry {index} than the first node that applied it")

    @property
    def registry(self) -> Registry | None:
        """The state of the leader."""
        leader = self.cluster.leader()
        return None if leader is None else self.cluster.engine(leader).state.registry

    def save_backup(self) -> None:
        if (registry := self.registry) is not None and self.other.name in registry.imports.by_name:
            label = backup.Label(CLUSTER_NAME, self.name, "", self._now_ms())
            self.backups.append(b"".join(backup.encode(label, registry.freeze())))

    def restore(self, data: bytes) -> None:
        """Lose every machine, and start new ones with the same names from a backup."""
        self._world.note(f"{self.name} is restored")
        self.stop_faults()
        self.cluster.lose()
        self.history.restored()
        self.checker.restored()
        self._new_cluster()
        for name, machine in self.cluster.machines.items():
            state = backup.initial_state(backup.decode(data))
            restore(machine.disk, state, node_id=name, cluster=CLUSTER_NAME, rng=self._rng, wall_ms=0)
        self.cluster.start_all()
        self.nemesis.start()

    def stop_faults(self) -> None:
        self.nemesis.stop()
        self.faults += self.nemesis.done
        self.nemesis.done.clear()

    # Writes

    def propose(self, command: Command) -> list[Outcome]:
        """Propose a command at a random node. Return a list to which the outcome is appended if it arrives."""
        outcomes: list[Outcome] = []

        async def write(server: Server) -> None:
            with suppress(Unavailable):
                outcomes.append(await server.node.propose(command, timeout_ms=3_000))
                self.history.acknowledged(outcomes[0].revision, self._now_ms())

        if servers := list(self.frontends.servers.values()):
            server = self._rng.choice(servers)
            server.process.run(lambda: server.loop.create_task(write(server)))
        return outcomes

    def commit(self, command: Command) -> None:
        """Propose a command until it is acknowledged."""
        for _ in range(20):
            outcomes = self.propose(command)
            if self._world.run_until_true(outcomes.__len__, within=3.5) and not isinstance(outcomes[0], Refused):
                return
        raise AssertionError(f"{self.name} does not commit {command}")

    def export(self, prefixes: tuple[str, ...]) -> PutToken:
        return PutToken(Token(f"export-{self.other.name}", digest_of(SECRET.encode()), "export", prefixes))

    def keep_writing(self) -> None:
        if self.is_writing:
            self.propose(self._next_write())
            self._world.after(self._rng.expovariate(1 / self._settings.think), self.keep_writing)

    def _next_write(self) -> Command:
        pick, some = self._rng.choice, self._new_version()
        target = Target("instance", self.name, some.service_id, name=some.instance_id)
        return pick(
            (
                register(some, ttl_ms=FOREVER_MS),
                register(some, ttl_ms=FOREVER_MS),
                register(*(self._new_version() for _ in range(5)), ttl_ms=pick((4_000, FOREVER_MS))),
                RegisterChecked((CheckedRegistration(some, 0, (TTL,)),)),
                ReportTtl((TtlResult(some.key, None, pick(("passing", "failing"))),)),
                unregister(some),
                pull_out(target),
                bring_back(target),
                bring_back(target),
            )
        )

    def _new_version(self) -> Instance:
        """An instance that differs from all earlier ones, so that the checker can tell every change from the others."""
        self._version += 1
        service_id, name = self._rng.choice(("orders", "Users", "private")), self._rng.choice("abCd")
        return instance(service_id, name, region_id=self.name, metadata={"version": str(self._version)})

    def has_current_copy(self) -> bool:
        """Whether the link is current, and every node has exactly what the other region exports."""
        theirs = self.other.registry
        if theirs is None or self.cluster.agreed_leader() is None:
            return False
        exported = within(own_listing(theirs), theirs.tokens.get(f"export-{self.name}").services)
        return all(
            (link := registry.imports.by_name.get(self.other.name)) is not None
            and link.state(registry.clock_ms) == "current"
            and self.other.history.moments[link.revision].generation == self.other.history.generation
            and copy_of(registry, self.other.name) == exported
            for registry in (each.state.registry for each in self.cluster.engines())
        )


class RegionsRun:
    """A two-region run. ``run`` executes it with random faults; scripted tests use ``linked`` instead."""

    def __init__(self, seed: int | str, settings: RegionSettings) -> None:
        self.world = _World(seed)
        self.settings = settings
        self.regions = self.eu, self.us = Region(self.world, "eu", settings), Region(self.world, "us", settings)
        self.eu.import_from(self.us)
        self.us.import_from(self.eu)
        self._rng = self.world.stream("link faults")
        self._has_faults = False

    @property
    def faults(self) -> Counter[str]:
        return self.eu.faults + self.us.faults

    @property
    def met(self) -> Counter[str]:
        return self.eu.checker.met + self.us.checker.met

    @property
    def seconds(self) -> float:
        return self.world.now

    def __str__(self) -> str:
        counts = ", ".join(f"{name} {count}" for name, count in sorted((self.faults + self.met).items()))
        return f"two regions, {self.world.now:.0f} s: {counts}; trace {self.world.trace.digest}"

    def run(self, seconds: float) -> RegionsRun:
        """Run under faults for ``seconds``, then heal and check that both copies converge. Raises ``Violation``."""
        with self.linked():
            self._has_faults = bool(self.settings.link_faults)
            self._schedule_fault()
            for region in self.regions:
                region.is_writing = True
                region.keep_writing()
                region.nemesis.start()
            self.world.run_for(seconds)
            self._has_faults = False
            for region in self.regions:
                region.is_writing = False
                region.stop_faults()
                region.cluster.calm()
                region.wan.cuts.clear()
                region.wan.reset_share = 0.0
            self.converge()
        return self

    @contextmanager
    def linked(self) -> Iterator[None]:
        """Start both regions and link them, with limits small enough that a few instances reach them."""
        limits, batch_changes = StateLimits(changes_max=self.settings.changes_max), self.settings.batch_changes
        with ExitStack() as stack:
            stack.enter_context(patch.object(engine, "Registry", partial(Registry, limits)))
            stack.enter_context(patch.object(export, "PAGE_CHANGES_MAX", batch_changes))
            stack.enter_context(patch.object(changes, "RESYNC_BATCH_CHANGES", batch_changes))
            stack.enter_context(patch.object(follower, "RESTORED_PAUSE_S", 3.0))
            for region in self.regions:
                stack.callback(lambda region=region: region.frontends.close())
                region.cluster.start_all()
            for region in self.regions:
                anchors = (instance(ANCHORS, name, region_id=region.name) for name in "ab")
                region.commit(register(*anchors, ttl_ms=FOREVER_MS))
                region.commit(region.export(self._rng.choice(SCOPES)))
            for region in self.regions:
                url = f"http://{region.other.name}1:8080"  # the importer discovers the other nodes from this one
                region.commit(PutImport(region.other.name, LinkSettings((url,), SECRET)))
                region.commit(SetFailover("*", (region.other.name,), 3, Author()))
            self.converge()
            for region in self.regions:
                region.save_backup()
            yield

    def converge(self) -> None:
        def is_done() -> bool:
            return all(region.has_current_copy() for region in self.regions)

        if not self.world.run_until_true(is_done, CONVERGENCE_SECONDS, step=0.25):
            behind = [region.other.name for region in self.regions if not region.has_current_copy()]
            self.world.violate(f"the copy of {' and '.join(behind)} does not converge")
            self.world.run_for(0)

    # Faults of links and of whole regions

    def _schedule_fault(self) -> None:
        self.world.after(self._rng.expovariate(1 / self.settings.fault_pause), self._strike)

    def _strike(self) -> None:
        if not self._has_faults:
            return
        kind, region = self._rng.choice(self.settings.link_faults), self._rng.choice(self.regions)
        region.faults[kind] += 1
        seconds = self._rng.expovariate(1 / self.settings.cut_length)
        if kind == "restore":
            region.restore(self._rng.choice(region.backups))
        elif kind == "change-scope":
            region.propose(region.export(self._rng.choice(SCOPES)))
        elif kind == "reset-link":
            region.wan.reset_share = self._rng.choice((0.0, 0.05, 0.3))
        else:
            self.cut(region, seconds, share=1.0 if kind == "cut-link" else 0.5)
        self._rng.choice(self.regions).save_backup()
        self._schedule_fault()

    def cut(self, importer: Region, seconds: float, share: float = 1.0) -> None:
        """Cut a random fraction ``share`` of the routes from ``importer`` to its exporter, for ``seconds``."""
        routes = product(importer.cluster.members, importer.other.cluster.members)
        cut = Counter(route for route in routes if self._rng.random() < share)
        self.world.note(f"cut for {seconds:.1f} s: {' '.join(map('>'.join, cut))}")
        importer.wan.cuts += cut
        self.world.after(seconds, partial(importer.wan.cuts.__isub__, cut))


def drawn(seed: int) -> RegionsRun:
    """Build the random two-region run for a seed."""
    rng = World(seed).stream("regions")
    settings = RegionSettings(
        node_faults=tuple(kind for kind in NODE_FAULTS if rng.random() < 0.5),
        link_faults=tuple(kind for kind in LINK_FAULTS if rng.random() < 0.6),
        fault_pause=log_uniform(rng, 2.0, 8.0),
        cut_length=log_uniform(rng, 1.0, 15.0),
        think=log_uniform(rng, 0.1, 1.0),
        latency_max=log_uniform(rng, 0.005, 0.2),
        changes_max=rng.choice((12, 30, 10_000)),
        batch_changes=rng.choice((2, 4, 250)),
    )
    return RegionsRun(seed, settings)

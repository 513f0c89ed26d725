"""One run: a fleet arrives and settles, the phases of a scenario pass, and the cluster recovers."""

from __future__ import annotations

import asyncio
import errno
import gc
import warnings
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from itertools import combinations

from artemis.api.config.settings import HttpSettings
from artemis.checks.verdicts import WINDOW_MS_MIN
from tests.simulation.harness.cluster import Cluster, Machine
from tests.simulation.harness.conditions import Conditions
from tests.simulation.harness.directed import followers_of, leader_of, settle
from tests.simulation.harness.network import NetworkSettings
from tests.simulation.harness.overload import clients
from tests.simulation.harness.overload.connections import ClientSide, encode_request
from tests.simulation.harness.overload.cpu import REAL_APPLICATIONS, Cpu
from tests.simulation.harness.overload.loop import MeteredProcess
from tests.simulation.harness.overload.member import MeteredEngine, Server, charge_raft_message, simulated_system
from tests.simulation.harness.overload.properties import Properties, Report, Sample, busiest_cores
from tests.simulation.harness.overload.scenarios import Phase, Scenario
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import World

RAMP_S = 6
SETTLE_S = 14
"""Warm-up time in which every client sends its first heartbeat, which costs more CPU than later ones."""
MEASURE_S = 6
RECOVERY_S_MAX = clients.TTL_S + 25
DEATH_INTERVAL_S = 7
TRACE_S = 5

SHARED_ADDRESS = "10.2.0.1"
FLOOD_ADDRESS = "10.2.0.2"
KINDS = {"python": clients.PythonClient, "eureka": clients.EurekaClient, "consul": clients.ConsulClient}


def simulate(scenario: Scenario, seed: int = 1) -> Report:
    """Run a scenario and return its report. Raises ``Violation`` on an unhandled exception or a broken invariant."""
    with warnings.catch_warnings():
        # A member that is killed leaves requests behind that never began.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        report = OverloadRun(scenario, seed).run()
        gc.collect()
    return report


class OverloadRun:
    def __init__(self, scenario: Scenario, seed: int) -> None:
        self.world = World(seed)
        network = NetworkSettings(latency_min=0.0001, latency_max=0.0003)
        self.cluster = Cluster(self.world, Settings(network=network, clock_drift=0.0), MeteredEngine)
        self.servers: dict[str, Server] = {}
        self._scenario = scenario
        self._rng = self.world.stream("fleet")
        self._report = Report()
        self._side = ClientSide(self.world, self.servers, tls=scenario.tls)
        self._properties = Properties(scenario, self._side, self._report)
        self._members: list[str] = []
        """The first leader, and then its followers."""
        self._phases_s = sum(phase.seconds for phase in scenario.phases)
        self._second = -SETTLE_S - MEASURE_S
        self._shed = 0
        self._disturbances: list[asyncio.Task[None]] = []

    def run(self) -> Report:
        with simulated_system(self.world):
            try:
                self._start_cluster()
                self._start_fleet()
                self._run_phases()
                self._recover()
            finally:
                self._side.loop.close()
                for server in self.servers.values():
                    server.kill()
        self._report.digest = self.world.trace.digest
        return self._report

    def _start_cluster(self) -> None:
        cluster, scenario = self.cluster, self._scenario
        settings = HttpSettings(consul=True, client_percent_exempt=(SHARED_ADDRESS,) if scenario.is_exempt else ())

        def start_server(machine: Machine) -> None:
            server = Server(machine, settings, connections_max=scenario.connections_max, tls=scenario.tls)
            self.servers[machine.name] = server

        cluster.new_process = partial(MeteredProcess, partial(Cpu, self.world, scenario.costs, scenario.applications))
        cluster.network.on_send = charge_raft_message
        cluster.on_booted.append(start_server)
        cluster.on_ending.append(lambda machine, power: self.servers[machine.name].kill())
        cluster.watch.on_changed.append(self._properties.on_change)
        cluster.start_all()
        settle(cluster)
        self.world.run_for(2)  # the members announce themselves, and agree on the newest log format
        self._members = [leader_of(cluster), *followers_of(cluster)]

    def _start_fleet(self) -> None:
        scenario = self._scenario
        services = scenario.applications // 10
        # Space re-registrations evenly. Each is charged the CPU time of several real ones, so random times would make
        # the load far too uneven.
        change_turns = self._rng.sample(range(scenario.applications), scenario.applications)
        for number, turn in enumerate(change_turns):
            kind = KINDS[scenario.clients[number % len(scenario.clients)]]
            address = SHARED_ADDRESS if scenario.one_address else None
            owner = self._add_owner(kind, f"app-{number}", f"svc-{number // 10}", address)
            owner.change_at = self.world.now + RAMP_S + clients.CHANGE_INTERVAL_S * turn / scenario.applications
            if isinstance(owner, clients.PythonClient):
                watched = sorted({f"svc-{(number // 10 + step) % services}" for step in (1, 7, 13, 29, 53)})
                self._properties.watchers.append(owner)
                self._start_later(RAMP_S + self._rng.uniform(0, 1), partial(owner.watch, watched))
        for number in range(scenario.sessions):
            self._add_owner(clients.SessionClient, f"session-{number}")

        # Stagger client deaths, so that leases and sessions come up for expiry throughout the phases.
        for second in range(SETTLE_S, SETTLE_S + self._phases_s, DEATH_INTERVAL_S):
            kind = KINDS[self._rng.choice(scenario.clients)]
            self._add_owner(kind, f"dead-{second}").dies_at = self.world.now + second
            self._add_owner(clients.SessionClient, f"dead-session-{second}").dies_at = self.world.now + second

        script = partial(clients.ScriptClient, member=self._members[1])
        for number in range(scenario.scripts):
            self._add_owner(script, f"script-{number}")
        if any(phase.flood_readers or phase.flood_connects_per_s for phase in scenario.phases):
            self._add_owner(script, "neighbour-of-the-flood", address=FLOOD_ADDRESS)
        for member in self._members:
            self._start_later(self._rng.uniform(0, RAMP_S), partial(clients.probe, self._side, member))

    def _add_owner(
        self, kind: Callable[..., clients.LeaseOwner], name: str, service: str = "svc-0", address: str | None = None
    ) -> clients.LeaseOwner:
        number = len(self._properties.owners)
        owner = kind(self._side, name, service, address or f"10.1.{number // 250}.{1 + number % 250}")
        self._properties.owners[name] = owner
        self._start_later(self._rng.uniform(0, RAMP_S), owner.run)
        return owner

    def _start_later(self, delay_s: float, work: Callable[[], Coroutine]) -> None:
        self.world.after(delay_s, lambda: self._side.loop.create_task(work()))

    def _run_phases(self) -> None:
        self._observe(SETTLE_S + MEASURE_S)
        assert not self._properties.missing_instances(), "the fleet has not arrived"
        samples = self._report.samples
        self._report.needed_cores = busiest_cores(samples[-MEASURE_S:])
        for phase in self._scenario.phases:
            self._begin(phase)
            self._observe(phase.seconds)
        self._properties.check_goodput(samples[-self._phases_s * 2 // 3 :])

    def _recover(self) -> None:
        seconds = RECOVERY_S_MAX
        if any(engine.state.registry.checks.protection.active for engine in self.cluster.engines()):
            seconds = WINDOW_MS_MIN // 1000 + 15  # self-preservation ends only after a window without mass failure
        self._begin(Phase(seconds))
        for _ in range(seconds // TRACE_S):
            self._observe(TRACE_S)
            if not self._properties.remaining_effects():
                break
        self._properties.check_recovery()

    def _begin(self, phase: Phase) -> None:
        cluster = self.cluster
        target = self._members[1]
        if phase.kills_leader:
            # Never kill ``target``: each ``ScriptClient`` knows only that member, and could not recover without it.
            leader = cluster.leader()
            cluster.kill(self._members[0] if leader in (None, target) else leader)
        for member, cap in zip(self._members, phase.caps, strict=True):
            if cap is not None:
                self.servers[member].cpu.limit(cap * self._report.needed_cores, phase.seconds)
        disks = dict(zip(self._members, phase.disks_s, strict=True))
        links = dict(zip(combinations(cluster.members, 2), phase.links_s, strict=True))
        Conditions(disks, links).apply(cluster)

        self._side.broken = set(cluster.members) - set(cluster.running)
        disk = cluster.machines[target].disk
        disk.heal()
        if phase.full_disk:
            self._side.broken.add(target)
            disk.fail("write", error=OSError(errno.ENOSPC, "No space left on device"), sticky=True)

        for task in self._disturbances:
            task.cancel()
        self._disturbances = [self._side.loop.create_task(work) for work in self._disturbing_clients(phase, target)]

    def _disturbing_clients(self, phase: Phase, target: str) -> list[Coroutine]:
        def repeat(address: str, request: bytes, pause_s: float) -> Coroutine:
            return clients.keep_requesting(self._side, address, target, request, pause_s)

        async def keep_connecting(address: str, request: bytes, interval_s: float) -> None:
            while True:
                self._side.loop.create_task(clients.request_once(self._side, address, target, request, 5.0))
                await asyncio.sleep(interval_s)

        lookup = encode_request("GET", f"{clients.API}discovery/service.json?serviceId=svc-0")
        work = []
        if phase.full_disk:
            body = {"instances": [clients.instance_of("svc-0", "unknown")]}
            heartbeat = encode_request("POST", f"{clients.API}registry/heartbeat.json", body)
            work.append(keep_connecting("10.2.0.3", heartbeat, 5.0))
        if phase.flood_readers:
            read_all = encode_request("GET", f"{clients.API}discovery/services.json")
            work += [repeat(FLOOD_ADDRESS, read_all, 0.0) for _ in range(phase.flood_readers)]
            work += [repeat(address, lookup, 0.015) for address in ("10.2.0.4", "10.2.0.5")]
        if phase.flood_connects_per_s:
            per_s = phase.flood_connects_per_s * self._scenario.applications / REAL_APPLICATIONS
            work.append(keep_connecting(FLOOD_ADDRESS, lookup, 1 / per_s))
        return work

    def _observe(self, seconds: int) -> None:
        """Let time pass, and take and check a sample after each second."""
        for _ in range(seconds):
            used_s = {server: server.cpu.used_s for server in self.servers.values()}
            counts = self._side.counts = Counter()
            self.world.run_for(1)
            self._second += 1
            if self._second % TRACE_S == 0:  # collecting the metrics is slow
                shed = int(sum(server.metric("artemis_connections_shed_total") for server in self.servers.values()))
                counts["shed"] = shed - self._shed
                self._shed = shed
            registry = max(self.cluster.engines(), key=lambda engine: engine.core.applied_index).state.registry
            sample = Sample(
                self._second,
                counts,
                cpu_s=[server.cpu.used_s - before_s for server, before_s in used_s.items()],
                watches=sum(watcher.is_watching for watcher in self._properties.watchers),
                held=len(set(registry.held_lease_ids())),
                findings=[each for member in self.cluster.running for each in self.servers[member].findings()],
            )
            self._report.samples.append(sample)
            self._properties.check_second(sample, registry)

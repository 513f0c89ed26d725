"""A simulated cluster: real engines on simulated machines, with their lifecycle and machine-level faults."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from random import Random

from artemis.consensus import environment, rollback_detection
from artemis.consensus.engine import Engine
from artemis.consensus.members import ChangeVerb, ConfigChange
from artemis.consensus.settings import StartPolicy
from artemis.consensus.status import REMOVED
from artemis.errors import DataDamaged, InvalidInput, Unavailable
from tests.simulation.harness.disk import Crashed, SimDisk
from tests.simulation.harness.invariants import Invariants, ObservedEngine
from tests.simulation.harness.network import Network, SimTransport
from tests.simulation.harness.process import NodeClock, Process
from tests.simulation.harness.queues import DiskSpeed, VirtualDiskQueue
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import World

CLUSTER_NAME = "simulated"
WALL_MS = 1_700_000_000_000

CHANGE_MS = 5_000
"""Timeout of a membership change."""

RESIGN_MS = 500
"""How long a leader that stops waits for a successor."""


class Machine:
    """The host of one node. Its disk persists across restarts; ``lives`` counts the processes started on it."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        world, settings = cluster.world, cluster.settings
        self.name = name
        self.disk = SimDisk()
        self.rng = world.stream(f"machine/{name}")
        self.speed = DiskSpeed(world.stream(f"disk/{name}"), settings.disk_job_min, settings.disk_job_max)
        offset = self.rng.uniform(-settings.clock_offset_max, settings.clock_offset_max)
        self.usual_rate = 1 + self.rng.uniform(-settings.clock_drift, settings.clock_drift)
        self.clock = NodeClock(world, offset, self.usual_rate)
        self.throttle: object | None = None
        """Sentinel of the current CPU limit. Replacing it ends the pause/resume cycle of the previous limit."""
        self.lives = 0
        self.process: Process | None = None
        self.engine: ObservedEngine | None = None
        self.may_fail = False
        """Whether a disk fault was injected since the process started, so that a fatal error is legitimate."""
        self.crash_cuts_power = False
        self.rejoin = False
        """Whether the operator starts the node with ``rejoin``, confirming that its data is lost."""
        self.bootstrap = True
        self.auto_rejoin = False
        self.upgrade_hold: int | None = None
        self.wall_error_ms = 0
        self.is_foreign = False
        """Whether the node belongs to another cluster, which exempts it from the invariants."""
        self.stop_reason = ""
        """Why a foreign node has stopped itself."""
        self.backup: tuple[SimDisk, int] | None = None
        """A copy of the disk, and the last log index at the time of the copy."""
        self.is_older_copy = False
        self.queues: tuple[VirtualDiskQueue, VirtualDiskQueue] | None = None
        self.peers = cluster.members
        """The member list in the node's configuration, fixed when the machine is created."""

    @property
    def running(self) -> bool:
        return self.process is not None


class Cluster:
    """The machines and network of one cluster. Methods act immediately; use ``world`` to schedule them."""

    def __init__(
        self, world: World, settings: Settings, engine_class: type[ObservedEngine] = ObservedEngine, prefix: str = "n"
    ) -> None:
        """Node ids are ``prefix`` plus a number: n1, n2 and so on."""
        self.world = world
        self.settings = settings
        self.members = tuple(f"{prefix}{number}" for number in range(1, settings.members + 1))
        """Machines whose node was not removed from the cluster."""
        self.network = Network(world, settings.network)
        self.network_latency_max = settings.network.latency_max
        """Baseline maximum latency, saved here because faults overwrite the network's setting."""
        self.watch = Invariants(world)
        self.machines = {name: Machine(self, name) for name in self.members}
        self.on_starting: list[Callable[[str], None]] = []
        """Called with a node's name just before its process starts."""
        self.on_booted: list[Callable[[Machine], None]] = []
        """Called once a machine's engine has started, to start the other components of the node."""
        self.on_ending: list[Callable[[Machine, bool], None]] = []
        """Called just before a process exits, with the machine and whether it loses power."""
        self.on_ended: list[Callable[[str], None]] = []
        """Called with a node's name after its process exits, so that clients can fail their connections."""
        self.new_process: Callable[..., Process] = Process
        self._engine_class = engine_class
        self._rng = world.stream("cluster")
        self.restart_after: Callable[[], float] | None = None
        """Returns the delay before a node that crashed or stopped itself is restarted. None disables such restarts."""
        self._is_lost = False

    # queries

    @property
    def running(self) -> list[str]:
        return [name for name in self.members if self.machines[name].running]

    def engines(self) -> list[ObservedEngine]:
        return [machine.engine for machine in self.machines.values() if machine.engine is not None]

    def engine(self, name: str) -> ObservedEngine | None:
        return self.machines[name].engine

    def leader(self) -> str | None:
        """The leader of the highest term, if there is one."""
        leaders = [engine for engine in self.engines() if engine.core.role == "leader"]
        return max(leaders, key=lambda engine: engine.core.term).node_id if leaders else None

    def agreed_leader(self) -> ObservedEngine | None:
        """Return the leader if all members are running, ready, and agree on it and its term. Otherwise return None."""
        engines = self.engines()
        leaders = [engine for engine in engines if engine.core.leader_ready]
        if len(leaders) != 1 or len(engines) < len(self.members):
            return None
        seen = {(engine.core.term, engine.core.leader_id) for engine in engines}
        if seen != {(leaders[0].core.term, leaders[0].node_id)}:
            return None
        return leaders[0] if all(engine.readiness.status().ready for engine in engines) else None

    def settled(self) -> bool:
        """Whether the cluster is quiescent: it has an agreed leader, and all logs are equally long and fully
        applied.
        """
        ends = {(engine.journal.last_index, engine.core.applied_index) for engine in self.engines()}
        return self.agreed_leader() is not None and len(ends) == 1 and len(set(ends.pop())) == 1

    # process lifecycle

    def start_all(self) -> None:
        for name in self.members:
            if not self.machines[name].running:
                self.start(name)

    def start(self, name: str) -> None:
        machine, world = self.machines[name], self.world
        if machine.running or self._is_lost:
            return
        for told in self.on_starting:
            told(name)
        machine.lives += 1
        machine.may_fail = False
        rng = world.stream(f"node/{name}/{machine.lives}")
        on_crashed = partial(self._crashed, name)
        process = self.new_process(world, name, machine.clock, rng, self.settings.lateness, on_crashed)
        machine.process = process
        machine.queues = (
            VirtualDiskQueue(process, machine.disk, machine.speed),
            VirtualDiskQueue(process, machine.disk, machine.speed),
        )
        world.note(f"{name} starts (life {machine.lives})")
        process.run(partial(self._boot, machine, process, rng))

    def _boot(self, machine: Machine, process: Process, rng: Random) -> None:
        assert machine.queues is not None
        # Wall clocks are skewed by up to an hour either way, and jump at each restart.
        machine.wall_error_ms = machine.rng.randint(-3_600_000, 3_600_000)
        try:
            engine = (Engine if machine.is_foreign else self._engine_class)(
                node_id=machine.name,
                members=machine.peers,
                cluster=CLUSTER_NAME,
                env=environment.Environment(
                    clock=machine.clock,
                    rng=rng,
                    scheduler=process,
                    disk=machine.disk,
                    disk_queue=machine.queues[0],
                    snapshot_queue=machine.queues[1],
                    transport=SimTransport(self.network, process, machine.name),
                    addresses={peer: (peer, 1) for peer in machine.peers},
                    wall_ms=lambda: WALL_MS + int(self.world.now * 1000) + machine.wall_error_ms,
                ),
                timing=self.settings.timing,
                limits=self.settings.limits,
                on_fatal=partial(self._fatal, machine, process),
                policy=StartPolicy(bootstrap=machine.bootstrap, auto_rejoin=machine.auto_rejoin, rejoin=machine.rejoin),
                upgrade_hold=machine.upgrade_hold,
            )
        except (DataDamaged, InvalidInput, OSError) as exc:
            if machine.may_fail and isinstance(exc, OSError):
                self._end(machine.name, power=False)
            else:
                self.world.violate(f"{machine.name} refuses to start on what a crash left: {exc}")
            return
        if machine.is_foreign:
            engine.start()
            return
        machine.engine = engine
        assign = engine.membership.assign_cluster_id
        engine.membership.assign_cluster_id = lambda: self.world.now >= self.settings.upgraded_at and assign()
        engine.observe(self.watch)
        self.watch.started(engine)
        engine.start()
        for told in self.on_booted:
            told(machine)

    def _fatal(self, machine: Machine, process: Process, reason: str) -> None:
        if reason == REMOVED:
            self.world.soon(lambda: self._removed(machine, process))
            return
        if machine.is_foreign:
            machine.stop_reason = reason
        elif machine.is_older_copy and "older copy" in reason:
            self.watch.situations["older copy of the data refused"] += 1
        elif not machine.may_fail or reason.startswith("SafetyViolation"):
            self.world.violate(f"{machine.name} stops itself: {reason}")
        self.world.soon(lambda: self._ended_by_itself(machine, process))

    def _ended_by_itself(self, machine: Machine, process: Process) -> None:
        if machine.process is process:
            self.world.note(f"{machine.name} has stopped itself")
            self._end(machine.name, power=False)
            if machine.is_older_copy:  # the operator follows the error message: wipe the disk and rejoin
                self.replace_disk(machine.name, rejoin=True)
            self._restart_later(machine.name)

    def _removed(self, machine: Machine, process: Process) -> None:
        if machine.process is process:
            self.world.note(f"{machine.name} has stopped because it was removed")
            self.watch.situations["removed member told"] += 1
            self._end(machine.name, power=False)
            self.members = tuple(name for name in self.members if name != machine.name)

    def end_stranded(self, removed: tuple[str, ...]) -> None:
        """Kill removed members that cannot learn of their removal, because all their peers were removed too."""
        for engine in list(self.engines()):
            if engine.bootstrap.done and {engine.node_id, *engine.membership._connected_to} <= set(removed):
                self._end(engine.node_id, power=False)
                self.members = tuple(name for name in self.members if name != engine.node_id)

    def add_machine(self, name: str) -> None:
        """Create a machine configured with the current members plus itself, without starting it."""
        self.members = (*self.members, name)
        lives = self.machines[name].lives if name in self.machines else 0
        self.machines[name] = Machine(self, name)
        if lives:  # reused name: keep counting starts, because the count seeds the journal id
            self.machines[name].lives = lives
            self.watch.disk_replaced(name)

    def change_members(self, verb: ChangeVerb, name: str) -> None:
        """Submit a membership change through a running member, as an operator would, and ignore the result."""
        asked = next((engine for engine in self.engines() if engine.bootstrap.done), None)
        process = None if asked is None else self.machines[asked.node_id].process
        if asked is not None and process is not None:
            self.world.note(f"{verb} {name}, says {asked.node_id}'s operator")
            change = ConfigChange(verb, name, (name, 1) if verb == "add" else None)

            def ask() -> None:
                with contextlib.suppress(Unavailable):  # the member may have just been removed
                    asked.changes.submit(change, CHANGE_MS, lambda _error: None)

            process.run(ask)

    def _crashed(self, name: str) -> None:
        machine = self.machines[name]
        self.world.note(f"{name} crashes in a disk job{' and loses power' if machine.crash_cuts_power else ''}")
        self._end(name, power=machine.crash_cuts_power)
        self._restart_later(name)

    def _restart_later(self, name: str) -> None:
        if self.restart_after is not None:
            self.world.after(self.restart_after(), partial(self.start, name))

    def kill(self, name: str) -> None:
        """kill -9."""
        if self.machines[name].running:
            self.world.note(f"{name} is killed")
            self._end(name, power=False)

    def power_cut(self, *names: str) -> None:
        """Cut the power of the named machines. Unsynced data may be lost even where no process is running."""
        self.world.note(f"power cut: {' '.join(names)}")
        for name in names:
            self._end(name, power=True)

    def lose(self) -> None:
        """All machines lose power, and none of them ever starts again."""
        self._is_lost = True
        self.power_cut(*self.members)

    def _end(self, name: str, *, power: bool) -> None:
        machine = self.machines[name]
        if machine.process is not None:
            for told_first in self.on_ending:
                told_first(machine, power)
            machine.process.alive = False
            machine.process = machine.engine = machine.queues = None
            self.network.process_ended(name, power=power)
            self.watch.ended(name)
            for told in self.on_ended:
                told(name)
        if power:
            machine.disk.power_cut(machine.rng)
        else:
            machine.disk.kill()

    def stop(self, name: str) -> None:
        """Shut a node down gracefully, as on SIGTERM."""
        machine = self.machines[name]
        if machine.process is None or machine.engine is None or machine.process.paused:
            return
        self.world.note(f"{name} stops")
        try:
            for queue in machine.queues or ():
                queue.close()
            machine.engine.close()
        except Crashed:
            self._crashed(name)
            return
        except OSError as exc:
            if not machine.may_fail:
                self.world.violate(f"{name} cannot stop in order: {exc}")
        self._end(name, power=False)

    def resign(self, name: str, *, stop: bool = False, successor: str | None = None) -> None:
        """Transfer leadership away from a node. With ``stop``, then shut it down gracefully and schedule its
        restart.
        """
        machine = self.machines[name]
        process, engine = machine.process, machine.engine
        if process is None or engine is None or process.paused:
            return
        self.world.note(f"{name} resigns{' and stops' if stop else ''}")

        def resigned() -> None:
            if stop and machine.process is process:
                self.stop(name)
                self._restart_later(name)

        process.run(
            partial(engine.leadership.transfer_leadership, RESIGN_MS, lambda: self.world.soon(resigned), successor)
        )

    def pause(self, name: str) -> None:
        process = self.machines[name].process
        if process is not None and not process.paused:
            self.world.note(f"{name} is paused")
            process.pause()

    def resume(self, name: str) -> None:
        process = self.machines[name].process
        if process is not None and process.paused:
            self.world.note(f"{name} is continued")
            process.resume()

    def throttle(self, name: str, stop_max: float) -> None:
        """A CPU limit: the node runs for 5 to 15 ms between stops of 0.1 to ``stop_max`` seconds. 0 lifts the limit."""
        machine = self.machines[name]
        limit = machine.throttle = object()

        def stop() -> None:
            if machine.throttle is limit:
                self.pause(name)
                self.world.after(machine.rng.uniform(0.1, stop_max), run)

        def run() -> None:
            self.resume(name)
            self.world.after(machine.rng.uniform(0.005, 0.015), stop)

        if stop_max:
            self.network.throttled.add(name)
            stop()
        else:
            self.network.throttled.discard(name)

    def take_snapshot(self, name: str) -> None:
        engine = self.machines[name].engine
        process = self.machines[name].process
        if engine is not None and process is not None:
            self.world.note(f"{name} takes a snapshot at {engine.core.applied_index}")
            process.run(engine.snapshots.take)

    # disks

    def crash_in_disk_job(self, name: str, *, operations: int, torn_bytes: int | None, power: bool) -> None:
        """Arm a crash ``operations`` disk operations from now. With ``power``, the machine also loses power."""
        machine = self.machines[name]
        machine.crash_cuts_power = power
        machine.disk.crash_at(machine.disk.steps + operations, torn_bytes)

    def replace_disk(self, name: str, *, rejoin: bool = False) -> None:
        """Give a stopped node an empty data directory."""
        self.world.note(f"{name} gets a new disk")
        self.machines[name].rejoin |= rejoin
        self.machines[name].disk = SimDisk()
        self.machines[name].is_older_copy = False
        self.watch.disk_replaced(name)

    def copy_disk(self, name: str) -> None:
        """Copy the data directory of a running node atomically, like a volume snapshot."""
        machine = self.machines[name]
        if machine.engine is not None:
            self.world.note(f"{name}: the disk is copied")
            machine.backup = (machine.disk.copy(), machine.engine.journal.last_index)

    def restore_copy(self, name: str) -> None:
        """Roll the disk of a stopped node back to the copy made by ``copy_disk``."""
        machine = self.machines[name]
        assert machine.backup is not None
        self.world.note(f"{name} gets the copy of its disk, which ends at entry {machine.backup[1]}")
        machine.disk, machine.is_older_copy = machine.backup[0], True
        machine.disk.kill()
        machine.backup = None
        self.watch.disk_replaced(name)

    def remembered(self, name: str) -> int:
        """Return the highest log index that all other members have durably recorded ``name`` as having reached."""
        files = [
            machine.disk.durable(rollback_detection.FILE) for machine in self.machines.values() if machine.name != name
        ]
        return min([rollback_detection.decode(data)[1].get(name, 0) if data else 0 for data in files], default=0)

    def fail_disk(self, name: str, operation: str) -> None:
        machine = self.machines[name]
        if machine.running and operation in ("write", "sync"):
            self.world.note(f"{name}: the next {operation} fails")
            machine.may_fail = True
            machine.disk.fail("sync" if operation == "sync" else "write")

    # the end of a run

    def calm(self) -> None:
        """Revert all reversible faults and start every stopped member."""
        self.world.note("calm")
        self.network.heal_all()
        self.network.settings.latency_max = self.network_latency_max
        for machine in self.machines.values():
            machine.backup = None  # turns any pending restore-copy into a no-op
            machine.speed.stalled = 0.0
            self.throttle(machine.name, 0)
            machine.disk.disarm()
            machine.clock.set_rate(
                min(1 + self.settings.clock_drift, max(1 - self.settings.clock_drift, machine.clock.rate))
            )
            self.resume(machine.name)
        self.start_all()

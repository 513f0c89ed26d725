"""Fault injections and operator actions on a simulated cluster. Each is a verb with JSON-serializable arguments.

The nemesis picks actions at random and a plan lists them. Both execute them through this module, so a run can be
recorded and replayed (``plans``). An action that no longer applies, such as killing a stopped node, is a no-op.

Fault model: any faults may be combined, within two limits beyond which a violation would not indicate a bug.

- ``replace-disk`` destroys synced data. It may hit only a minority of the machines in a run, one at a time, and only
  after the cluster has bootstrapped. No quorum protocol survives more.
- ``restore-copy`` rolls a disk back. It may happen once per run, and only after all other members have persisted that
  the machine's log was longer. Until then the rollback is undetectable (``consensus/DESIGN.md``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from tests.simulation.harness.cluster import Cluster, Machine
from tests.simulation.harness.foreign import ForeignNodes

Value: TypeAlias = "str | int | float | bool | list[str] | None"
Args: TypeAlias = Mapping[str, Value]


@dataclass(frozen=True, slots=True)
class Done:
    """An executed action, with its virtual time and arguments."""

    at: float
    do: str
    args: dict[str, Value] = field(default_factory=dict)


class Actions:
    """Executes actions on a cluster. Every action goes through ``do``, which appends it to ``log``."""

    def __init__(self, cluster: Cluster) -> None:
        self.log: list[Done] = []
        self._cluster = cluster
        self._world = cluster.world
        self._foreign = ForeignNodes(cluster)
        self._replaced: set[str] = set()
        self._verbs: dict[str, Callable[[_Arguments], None]] = {
            "cut": self._cut,
            "heal": self._heal,
            "reset": self._reset,
            "latency": self._latency,
            "round-trip": self._round_trip,
            "start": lambda args: cluster.start(args.node()),
            "kill": lambda args: cluster.kill(args.node()),
            "stop": lambda args: cluster.stop(args.node()),
            "pause": lambda args: cluster.pause(args.node()),
            "resume": lambda args: cluster.resume(args.node()),
            "throttle": lambda args: cluster.throttle(args.node(), args.number("seconds") or 0.0),
            "resign": self._resign,
            "power-cut": lambda args: cluster.power_cut(*args.nodes()),
            "crash-in-disk-job": self._crash_in_disk_job,
            "replace-disk": self._replace_disk,
            "copy-disk": lambda args: cluster.copy_disk(args.node()),
            "restore-copy": self._restore_copy,
            "disk-delay": self._disk_delay,
            "disk-fail": lambda args: cluster.fail_disk(args.node(), args.text("operation")),
            "add-member": self._add_member,
            "remove-member": self._remove_member,
            "foreign-node": self._foreign_node,
            "new-address": self._new_address,
            "refresh-name": lambda args: cluster.network.refresh_name(args.node()),
            "snapshot": lambda args: cluster.take_snapshot(args.node()),
            "clock-rate": self._clock_rate,
        }

    @property
    def verbs(self) -> Iterable[str]:
        return self._verbs.keys()

    def do(self, verb: str, **args: Value) -> None:
        """Log and execute an action immediately. Raises ``ValueError`` for an unknown verb or an invalid argument."""
        if verb not in self._verbs:
            raise ValueError(f"do: {verb!r} is not one of {', '.join(self._verbs)}")
        self.log.append(Done(self._world.now, verb, dict(args)))
        self._verbs[verb](_Arguments(verb, args, self._cluster))

    def later(self, delay: float, verb: str, **args: Value) -> None:
        self._world.after(delay, partial(self.do, verb, **args))

    # the network

    def _cut(self, args: _Arguments) -> None:
        links = args.links()
        self._world.note("cut " + " ".join(f"{a}>{b}" for a, b in links))
        for source, target in links:
            self._cluster.network.cut(source, target)

    def _heal(self, args: _Arguments) -> None:
        for source, target in args.links():
            self._cluster.network.heal(source, target)

    def _reset(self, args: _Arguments) -> None:
        links = args.links()
        self._world.note("reset " + " ".join(f"{a}>{b}" for a, b in links))
        for source, target in links:
            self._cluster.network.reset(source, target)

    def _new_address(self, args: _Arguments) -> None:
        """Kill a member and give it a new address. Its DNS name resolves to the old one until ``refresh-name``."""
        name = args.node()
        self._cluster.kill(name)
        self._world.note(f"{name} gets a new address")
        self._cluster.network.move(name)

    def _latency(self, args: _Arguments) -> None:
        """Raise the maximum network latency to ``most`` seconds. A null ``most`` restores the baseline."""
        most = args.number("most")
        usual = self._cluster.network_latency_max
        self._cluster.network.settings.latency_max = usual if most is None else max(usual, most)
        if most is not None:
            self._world.note(f"network slow: up to {most:.3f} s")

    def _round_trip(self, args: _Arguments) -> None:
        """Add ``seconds`` to the round trip of each of the links."""
        seconds = args.number("seconds") or 0.0
        for one, other in args.links():
            self._world.note(f"round trip between {one} and {other}: {seconds:.3f} s more")
            self._cluster.network.set_round_trip(one, other, seconds)

    # processes

    def _resign(self, args: _Arguments) -> None:
        """Transfer leadership. With ``stop``, then shut the node down, as on SIGTERM from a service manager."""
        self._cluster.resign(args.node(), stop=bool(args.args.get("stop")), successor=args.args.get("successor"))

    def _crash_in_disk_job(self, args: _Arguments) -> None:
        torn, operations = args.number("torn_bytes"), args.number("operations")
        self._cluster.crash_in_disk_job(
            args.node(),
            operations=int(operations or 1),
            torn_bytes=None if torn is None else int(torn),
            power=bool(args.args.get("power")),
        )

    def _replace_disk(self, args: _Arguments) -> None:
        """Power a machine off and give it an empty disk to rejoin with, if the fault model allows it."""
        name = args.node()
        cluster = self._cluster
        minority = (len(cluster.members) - 1) // 2
        if len(self._replaced | {name}) > minority or not all(map(_admitted, cluster.machines.values())):
            return
        self._replaced.add(name)
        cluster.power_cut(name)
        machine = cluster.machines[name]
        machine.auto_rejoin = bool(machine.lives % 2)
        cluster.replace_disk(name, rejoin=not machine.auto_rejoin)

    def _restore_copy(self, args: _Arguments) -> None:
        """Roll a machine's disk back to its backup, if the fault model allows it.

        This models an operator who is unaware of the danger, and so does not tell the node to rejoin.
        """
        name = args.node()
        cluster = self._cluster
        backup = cluster.machines[name].backup
        if backup is None or self._replaced or not all(map(_admitted, cluster.machines.values())):
            return
        if cluster.remembered(name) > backup[1]:
            self._replaced.update(cluster.members)
            cluster.power_cut(name)
            cluster.restore_copy(name)

    def _add_member(self, args: _Arguments) -> None:
        """Add a member on a new machine. ``node`` is either a new name or the name of a removed member."""
        name, cluster = args.text("node"), self._cluster
        is_free = name not in cluster.members and not (name in cluster.machines and cluster.machines[name].running)
        if is_free and any(map(_admitted, cluster.machines.values())):
            is_reused = name in cluster.machines
            cluster.watch.situations["name of a removed member used again"] += is_reused
            cluster.change_members("add", name)
            cluster.add_machine(name)
            # A member that missed the removal reports this node's data as lost, which is fatal without auto_rejoin.
            cluster.machines[name].auto_rejoin = is_reused
            cluster.start(name)

    def _foreign_node(self, args: _Arguments) -> None:
        """Kill a member, and run a node of another cluster at its address until the member restarts."""
        cluster, name = self._cluster, args.node()
        # Every member must have bootstrapped: a node without data could not tell which cluster is its own.
        if all(_admitted(cluster.machines[each]) for each in cluster.members):
            cluster.kill(name)
            self._foreign.start(name)

    def _remove_member(self, args: _Arguments) -> None:
        if len(self._cluster.members) > 1:
            self._cluster.change_members("remove", args.node())

    # disks and clocks

    def _disk_delay(self, args: _Arguments) -> None:
        name, seconds = args.node(), args.number("seconds") or 0.0
        self._cluster.machines[name].speed.stalled = seconds
        if seconds:
            self._world.note(f"{name}: disk jobs take {seconds:.3f} s longer")

    def _clock_rate(self, args: _Arguments) -> None:
        """Make a node's clock advance ``rate`` seconds per virtual second. A null ``rate`` restores the baseline."""
        machine, rate = self._cluster.machines[args.node()], args.number("rate")
        machine.clock.set_rate(machine.usual_rate if rate is None else rate)
        if rate is not None:
            self._world.note(f"{machine.name}: clock runs at {rate:.3f}")


def _admitted(machine: Machine) -> bool:
    return machine.engine is not None and bool(machine.engine.journal.founders)


@dataclass(frozen=True, slots=True)
class _Arguments:
    """Typed access to the arguments of an action.

    Node names may be symbolic (``leader``, ``follower0``), so a plan still works when another node wins the election.
    """

    verb: str
    args: Args
    cluster: Cluster

    def node(self) -> str:
        return self._resolve(self.text("node"))

    def nodes(self) -> list[str]:
        return [self._resolve(name) for name in self._list("nodes")]

    def links(self) -> list[tuple[str, str]]:
        pairs = []
        for link in self._list("links"):
            source, arrow, target = link.partition(">")
            if not arrow:
                raise ValueError(f"{self.verb}: links: {link!r} is not of the form n1>n2")
            pairs.append((self._resolve(source), self._resolve(target)))
        return [(source, target) for source, target in pairs if source != target]

    def text(self, name: str) -> str:
        value = self.args.get(name)
        if not isinstance(value, str):
            raise ValueError(f"{self.verb}: {name}: a text is needed, not {value!r}")
        return value

    def number(self, name: str) -> float | None:
        value = self.args.get(name)
        if value is not None and (isinstance(value, bool) or not isinstance(value, int | float)):
            raise ValueError(f"{self.verb}: {name}: a number or null is needed, not {value!r}")
        return value

    def _list(self, name: str) -> list[str]:
        value = self.args.get(name)
        if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
            raise ValueError(f"{self.verb}: {name}: a list of texts is needed, not {value!r}")
        return value

    def _resolve(self, name: str) -> str:
        return resolve(self.cluster, name)


def resolve(cluster: Cluster, name: str) -> str:
    """Resolve a node name or a symbolic name (``leader``, ``follower0``, ``follower1`` …) using the current roles.

    If there is no leader, the first member counts as the leader. Raises ``ValueError`` for an unknown name.
    """
    if name in cluster.machines:
        return name
    leader = cluster.leader() or cluster.members[0]
    if name == "leader":
        return leader
    followers = [member for member in cluster.members if member != leader]
    symbolic = {f"follower{number}": follower for number, follower in enumerate(followers)}
    if name not in symbolic:
        raise ValueError(f"node: {name!r} is not one of {', '.join([*cluster.members, 'leader', *symbolic])}")
    return symbolic[name]

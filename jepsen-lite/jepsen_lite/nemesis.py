"""Faults on real processes, of the leader and of followers: signals, links, disks, members and versions.

The plan is generated from a seed before the run, so it is repeatable. The process that a fault hits depends on the
current leader, and is recorded. A fault's start is recorded after it takes effect and its end before it is healed, so
the recorded interval lies within the real one.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import subprocess
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from jepsen_lite import diskfaults, members
from jepsen_lite.cluster import READY_S, Cluster
from jepsen_lite.history import ENDS, Detail, Event, Recorder
from jepsen_lite.powercut import ImageCluster
from jepsen_lite.process import ClusterError
from jepsen_lite.proxy import ProxiedCluster, SeverableCluster

Kind = Literal[
    "kill", "pause", "cut", "mute", "deaf", "slow-link", "distant", "full", "stuck", "wipe", "members", "upgrade"
]
"""``cut``: no byte between the node and any other; ``mute``: none from it; ``deaf``: none to it. ``full``, ``stuck``:
its disk. ``wipe``: it dies, loses its data and rejoins. ``members``: it dies, and meanwhile a member joins or leaves.
``upgrade``: it is stopped, and starts as the other version. ``slow-link``: a long round trip to one other node;
``distant``: to all others."""
NEMESES: dict[str, tuple[Kind, ...]] = {
    "kill": ("kill",),
    "pause": ("pause",),
    "cut": ("cut", "mute", "deaf"),
    "slow": ("slow-link", "distant"),
    "disk": ("full", "stuck", "wipe"),
    "members": ("members",),
    "upgrade": ("upgrade",),
}
Target = Literal["leader", "follower", "followers"]
"""``followers``: all of them, so that no majority is left."""
PROCESS_FAULTS: tuple[tuple[Kind, Target], ...] = (
    ("kill", "leader"),
    ("pause", "leader"),
    ("kill", "follower"),
    ("pause", "follower"),
)
ALL_FAULTS: tuple[tuple[Kind, Target], ...] = (
    *PROCESS_FAULTS,
    ("cut", "leader"),
    ("mute", "leader"),
    ("deaf", "leader"),
    ("cut", "follower"),
    ("mute", "follower"),
    ("pause", "followers"),
)
"""The process faults plus network faults. Requires a ``SeverableCluster``."""
LONGEST_S = 4.0
"""Maximum duration of a fault: several election timeouts, but shorter than any lease of the set workload."""
ROUND_TRIP_MS = (50, 2_000)
"""The range from which the round trip of a slow link is drawn."""
SLOW_ROUND_TRIPS = 4
"""A slow link lasts this many round trips longer than other faults, so that elections and commits complete over it."""
BACK_S = 90.0
"""Timeout for a node to become ready again. It may have to load 100,000 instances on a busy machine."""
Note = Callable[[str, str | None, Mapping[str, Detail]], None]
"""Callback that records an event: its name, the node and details."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    kind: Kind
    target: Target
    lasts_s: float
    then_quiet_s: float
    """Time from the heal to the next fault."""
    beside: Kind | None = None
    """A second fault, injected into another follower at the same time."""


def plan(
    seed: int, seconds: float, kinds: Sequence[tuple[Kind, Target]] = PROCESS_FAULTS, *, pairs: bool = False
) -> list[Fault]:
    """Plan faults for ``seconds``, in rounds. Each round has all ``kinds``, with the leader faults first.

    With ``pairs``, half of the faults get a simultaneous second fault. The cluster must then tolerate two failures.
    """
    others = [kind for kind, _ in kinds if kind not in ("members", "upgrade")] if pairs else []
    rng = random.Random(seed)
    shortest, longest = 0.8, min(LONGEST_S, max(1.2, seconds / 6))
    faults: list[Fault] = []
    used = 0.0
    while used < seconds:
        round_of_all = list(kinds)
        rng.shuffle(round_of_all)
        round_of_all.sort(key=lambda kind: kind[1] != "leader")
        for kind, target in round_of_all:
            lasts, quiet = rng.uniform(shortest, longest), rng.uniform(0.5, 1.5)
            beside = rng.choice(others) if others and kind != "members" and rng.random() < 0.5 else None
            faults.append(Fault(kind=kind, target=target, lasts_s=lasts, then_quiet_s=quiet, beside=beside))
            used += lasts + quiet
    return faults


def leader_kills(seed: int, kills: int) -> list[Fault]:
    """Whoever leads is killed, that many times."""
    rng = random.Random(seed)
    return [
        Fault(kind="kill", target="leader", lasts_s=rng.uniform(0.5, 2.0), then_quiet_s=rng.uniform(0.2, 1.0))
        for _ in range(kills)
    ]


def recorded_in(recorder: Recorder) -> Note:
    def note(f: str, node: str | None, value: Mapping[str, Detail]) -> None:
        recorder.record(Event(index=0, time=0, process="nemesis", type="info", f=f, node=node, value=dict(value)))

    return note


async def unleash(
    cluster: Cluster, faults: Sequence[Fault], note: Note, seed: int, seconds: float | None = None
) -> str:
    """Inject ``faults`` for at most ``seconds``, then heal the cluster. Return the error from healing, or ""."""
    stop = asyncio.Event()
    carried_out = asyncio.create_task(_carry_out(cluster, faults, note, stop, seed))
    await asyncio.wait([carried_out], timeout=seconds)
    stop.set()
    await carried_out
    _note_the_dead(cluster, note)
    try:
        await asyncio.to_thread(cluster.heal)
    except ClusterError as exc:
        return str(exc)
    return ""


async def _carry_out(cluster: Cluster, faults: Sequence[Fault], note: Note, stop: asyncio.Event, seed: int) -> None:
    """Until the plan ends or ``stop`` is set. Waits for healed nodes to be ready before the next fault,
    because faults that pile up leave no majority and the run would only measure waiting."""
    rng = random.Random(seed)
    for fault in faults:
        if stop.is_set():
            return
        try:
            if _note_the_dead(cluster, note):
                await asyncio.to_thread(cluster.heal)
            await _strike(cluster, fault, rng, note, stop)
        except (ClusterError, subprocess.TimeoutExpired) as exc:
            note("trouble", None, {"error": f"{fault.kind} of the {fault.target}: {exc}"[:2000]})
        await _until(stop, fault.then_quiet_s)


def _note_the_dead(cluster: Cluster, note: Note) -> bool:
    """Record each node that has exited unexpectedly between faults. Return True if there is any."""
    dead = [process for process in cluster.nodes.values() if process.state == "dead"]
    for process in dead:
        note("trouble", None, {"error": f"{process.node_id} ended with {process.exit_code}:\n{process.log_tail(5)}"})
    return bool(dead)


def _victims(cluster: Cluster, fault: Fault, leader: str, rng: random.Random) -> dict[str, Kind]:
    followers = [node for node in cluster.running() if node != leader]
    nodes = [leader] if fault.target == "leader" else followers
    if fault.target == "follower":
        nodes = [rng.choice(followers)]
    if fault.kind == "upgrade":
        nodes = [node for node in cluster.running() if cluster.is_older(node)] or nodes
    beside = {rng.choice([node for node in followers if node not in nodes]): fault.beside} if fault.beside else {}
    return beside | dict.fromkeys(nodes, fault.kind)


async def _strike(cluster: Cluster, fault: Fault, rng: random.Random, note: Note, stop: asyncio.Event) -> None:
    leader = await asyncio.to_thread(cluster.leader)
    victims, did, member = _victims(cluster, fault, leader, rng), "", ""
    lasts_s = fault.lasts_s
    round_trip_ms = 0
    if any(kind in NEMESES["slow"] for kind in victims.values()):
        round_trip_ms = rng.randint(*ROUND_TRIP_MS)
        lasts_s += SLOW_ROUND_TRIPS * round_trip_ms / 1000
    # Record the end of all faults before undoing any, because healing one link heals them all.
    with contextlib.ExitStack() as undo, contextlib.ExitStack() as ends:
        for node, kind in victims.items():
            about: dict[str, Detail] = {
                "role": "leader" if node == leader else "follower",
                "pid": cluster.nodes[node].pid,
            }
            if kind in NEMESES["slow"]:
                assert isinstance(cluster, ProxiedCluster)
                others = [other for other in cluster.ids if other != node]
                if kind == "slow-link":
                    others = [rng.choice(others)]
                undo.callback(cluster.proxies.heal)
                cluster.proxies.delay(node, others, round_trip_ms / 1000)
                about |= {"to": others, "round_trip_ms": round_trip_ms}
            elif not await asyncio.to_thread(_begin, cluster, kind, node, undo):
                note("unnoticed", node, {"kind": kind})
                continue
            note(kind, node, about)
            ends.callback(note, ENDS[kind], node, {})
        if fault.kind == "members":
            did, member = await asyncio.to_thread(members.come_or_go, cluster)
            note(did, member, {})
        await _until(stop, lasts_s)
        ends.close()
        await asyncio.to_thread(undo.close)
    for node, kind in victims.items():
        if kind == "pause":
            # A resumed node serves at once, but reports unready for some seconds after a stall. Do not wait for that.
            await asyncio.to_thread(cluster.leader)
        else:
            await asyncio.to_thread(cluster.wait_ready, [node], BACK_S)
        note("ready", node, {"pid": cluster.nodes[node].pid})
        if kind == "upgrade":
            note("to-older" if cluster.is_older(node) else "to-newer", node, {})
    if did == "join":
        await asyncio.to_thread(cluster.wait_ready, [member], BACK_S)
        await asyncio.to_thread(members.promote, cluster, member)
        note("promote", member, {})


def _begin(cluster: Cluster, kind: Kind, node: str, undo: contextlib.ExitStack) -> bool:
    """Inject a fault and add its cleanup to ``undo``. Return False if the node did not notice a disk fault."""
    match kind:
        case "kill" | "members":
            cluster.kill(node)
            undo.callback(cluster.restart, node)
        case "wipe":
            cluster.kill(node)
            shutil.rmtree(cluster.data_dir(node))
            undo.callback(cluster.restart, node, "--rejoin")
        case "upgrade":
            if code := cluster.nodes[node].terminate(READY_S):
                raise ClusterError(f"{node} ended with {code} after SIGTERM")
            cluster.change_version(node)
            undo.callback(cluster.restart, node)
        case "pause":
            cluster.pause(node)
            undo.callback(cluster.resume, node)
        case "cut" | "mute" | "deaf":
            assert isinstance(cluster, SeverableCluster)
            undo.callback(cluster.links.heal)
            for other in cluster.ids:
                if other != node and kind != "deaf":
                    cluster.links.cut(node, other)
                if other != node and kind != "mute":
                    cluster.links.cut(other, node)
        case "full" | "stuck":
            assert isinstance(cluster, ImageCluster)
            undo.enter_context((diskfaults.full if kind == "full" else diskfaults.stuck)(cluster, node))
            try:
                diskfaults.complaint(cluster, node)
            except ClusterError:
                return False
    return True


async def _until(stop: asyncio.Event, seconds: float) -> None:
    """Wait for the stop signal, at most ``seconds``."""
    try:
        async with asyncio.timeout(seconds):
            await stop.wait()
    except TimeoutError:
        return

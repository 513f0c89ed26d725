"""A simulated process in a call that takes time: nothing that it does may come before the moment its clock shows."""

from __future__ import annotations

from random import Random

import pytest

from artemis.consensus import messages
from artemis.consensus.members import PeerSet
from artemis.consensus.messages import TimeProof
from artemis.consensus.settings import Limits
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import SERVICE, engine_of, followers_of, leader_of, settled_cluster
from tests.simulation.harness.disk import SimDisk
from tests.simulation.harness.network import Network, NetworkSettings, SimTransport
from tests.simulation.harness.process import FREE_READS_PER_TURN, READ_SECONDS, NodeClock, Process
from tests.simulation.harness.queues import DiskSpeed, VirtualDiskQueue
from tests.simulation.harness.world import World

LATENCY = 0.001
SLOW_READS = 400


class Node:
    """Processes that talk, without an engine: what arrives is noted with the world's time."""

    def __init__(self, network: Network, name: str) -> None:
        self.world = network.world
        self.clock = NodeClock(self.world, 0.0, 1.0)
        self.process = Process(self.world, name, self.clock, Random(name), 0.0, lambda: None)
        self.links = SimTransport(network, self.process, name)
        self.arrived: list[tuple[float, int]] = []
        """(time, stamp)."""
        self.links.set_peers(PeerSet(dict.fromkeys({"n1", "n2"} - {name}, ("", 1)), frozenset(("n1", "n2")), "founded"))
        self.links.start(self)

    def on_connected(self, peer: str) -> None: ...

    def on_disconnected(self, peer: str) -> None: ...

    def on_read_finished(self): ...

    def on_removed(self, peer: str) -> None: ...

    def on_credentials(self, peer, credentials): ...

    def on_foreign(self, peer): ...

    def on_message(self, peer: str, message: messages.Message) -> None:
        assert isinstance(message, messages.Heartbeat)
        self.arrived.append((self.world.now, message.proof.stamp))

    def send_stamp(self, peer: str) -> None:
        self.links.send(peer, messages.Heartbeat(1, TimeProof(int(self.clock() * 1e6), 0, 0)))

    def spin(self, reads: int) -> float:
        """Read the clock repeatedly, as a busy-wait does, and return the time afterwards."""
        for _ in range(reads):
            self.clock()
        return self.clock()


@pytest.fixture
def nodes() -> tuple[Node, Node]:
    settings = NetworkSettings(latency_min=LATENCY, latency_max=LATENCY)
    network = Network(World("process"), settings)
    pair = Node(network, "n1"), Node(network, "n2")
    network.world.run_until(1.0)
    return pair


def test_a_message_leaves_at_the_time_that_it_is_stamped_with(nodes: tuple[Node, Node]) -> None:
    """Else its receiver would echo a stamp from its sender's future, which makes a state look fresher than it is."""
    sender, receiver = nodes

    def call() -> None:
        sender.send_stamp("n2")
        for _ in range(3):
            sender.spin(SLOW_READS)
            sender.send_stamp("n2")

    sender.process.run(call)
    sender.process.run(lambda: sender.send_stamp("n2"))  # waits for the end of the call
    sender.world.run_for(5.0)
    assert len(receiver.arrived) == 5
    assert receiver.arrived[3][0] > 1.0 + (3 * SLOW_READS - FREE_READS_PER_TURN) * READ_SECONDS
    for arrived_at, stamp in receiver.arrived:
        assert arrived_at == pytest.approx(stamp / 1e6 + LATENCY, abs=1e-5)
    assert receiver.arrived == sorted(receiver.arrived)


def test_a_timer_and_a_disk_job_begin_when_they_are_asked_for(nodes: tuple[Node, Node]) -> None:
    node, _ = nodes
    done: list[tuple[str, float]] = []
    queue = VirtualDiskQueue(node.process, SimDisk(), DiskSpeed(Random(1), 0.01, 0.01))
    asked_at = 0.0

    def call() -> None:
        nonlocal asked_at
        asked_at = node.spin(SLOW_READS)
        node.process.call_later(0.005, lambda: done.append(("timer", node.clock())))
        queue.submit(lambda: done.append(("job", node.clock())), lambda _: None)

    node.process.run(call)
    node.world.run_for(5.0)
    assert asked_at > 1.1
    assert [what for what, _ in done] == ["timer", "job"]
    assert [at - asked_at for _, at in done] == pytest.approx([0.005, 0.01])


def test_what_a_killed_process_had_not_sent_yet_never_leaves(nodes: tuple[Node, Node]) -> None:
    sender, receiver = nodes

    def call() -> None:
        sender.send_stamp("n2")
        sender.spin(SLOW_READS)
        sender.send_stamp("n2")

    sender.process.run(call)
    sender.world.run_for(0.05)
    sender.process.alive = False
    receiver.links._network.process_ended("n1", power=False)
    sender.world.run_for(5.0)
    assert len(receiver.arrived) == 1


@pytest.mark.slow
def test_a_leader_that_applies_a_long_log_in_one_call_knows_how_old_its_state_is() -> None:
    """Also when it is cut off during that call: ``Invariants`` compares what it says with what it lacks. Who is elected
    is up to the seed."""
    assert any(_cut_off_in_a_long_call(seed) for seed in range(26, 70)), "the restarted node is never elected"


def _cut_off_in_a_long_call(seed: int) -> bool:
    """Whether the restarted node, the only one with a log to apply, was elected. Raises ``Violation``."""
    cluster = settled_cluster(f"age{seed}", limits=Limits(apply_bytes=1 << 20))
    cluster.watch.age_drift = cluster.settings.clock_drift
    restarted = leader_of(cluster)
    for number in range(300):  # with many more, its start would outlast the election timeouts of the others
        _propose(cluster, restarted, str(number))
        cluster.world.run_for(0.004)
    cluster.kill(restarted)
    cluster.start_all()
    for name in cluster.members:
        _propose(cluster, name, name)
    process = cluster.machines[restarted].process
    assert process is not None
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=5, step=0.001)
    if cluster.leader() != restarted:
        return False
    assert cluster.world.run_until_true(lambda: process.busy, within=1, step=0.001)
    cluster.world.run_for(0.02)  # what it sent is answered
    for other in followers_of(cluster):
        cluster.network.cut(restarted, other)
        cluster.network.cut(other, restarted)
    cluster.world.run_for(3.0)
    return True


def _propose(cluster: Cluster, node: str, element: str) -> None:
    engine, process = engine_of(cluster, node), cluster.machines[node].process
    assert process is not None
    process.run(lambda: engine.proposals.propose(register(SERVICE, (element,), FOREVER_MS), None, 5000, lambda _: None))


def test_a_call_without_many_readings_takes_no_time(nodes: tuple[Node, Node]) -> None:
    node, _ = nodes

    def call() -> None:
        node.spin(FREE_READS_PER_TURN - 1)

    node.process.run(call)
    assert node.world.now == 1.0
    assert node.clock() == 1.0

"""Where connections go after a member returns: the real policy, with modelled clients and a virtual clock."""

from __future__ import annotations

from collections import Counter, defaultdict
from random import Random

import pytest

from artemis.api.jobs.rebalancing import MOVED_MAX, WARM_UP_S, Peer, plan_move
from artemis.api.load.limits import MoveRequest, ResourceLimit
from artemis.api.server.mover import ConnectionMover
from artemis.client.connection.nodes import NodeSelector
from artemis.consensus.messages import MemberLoad

REPORT_S = 2
REQUEST_S = 7
BOOKMARK_S = 10
KEEP_ALIVE_S = 90


class Connection:
    """Both the transport and its protocol."""

    def __init__(self, can_move=True):
        self.can_move, self.move_to = can_move, None

    def get_protocol(self):
        return self

    def is_closing(self):
        return False

    def ask_to_move(self, url):
        self.move_to = url
        return self.can_move


class Fleet:
    """Each client makes a request every ``REQUEST_S``. If it is asked to move, ``reconnect`` chooses its next node."""

    def __init__(self, counts, reconnect):
        self.now, self.rng, self.reconnect = 0, Random(1), reconnect
        self.limits = {node: ResourceLimit("connections_max", 100_000) for node in counts}
        self.movers = {node: ConnectionMover(limit, lambda: self.now) for node, limit in self.limits.items()}
        self.clients = [self.connect(node) for node, count in counts.items() for _ in range(count)]
        self.started = {node: -100 if count else 1 for node, count in counts.items()}
        self.requests = dict.fromkeys(counts)
        self.moves, self.history = Counter(), []
        self.now = 1

    def connect(self, node):
        connection = Connection()
        self.limits[node].acquire(None)
        self.movers[node].add(connection)
        return node, connection

    def counts(self):
        return {node: limit.used for node, limit in self.limits.items()}

    def run(self, seconds):
        for second in range(seconds):
            self.now += 1
            if second % REPORT_S == 0:
                reported = self.counts()
            for node, mover in self.movers.items():
                pending, _ = mover.move(self.requests[node])
                peers = [self.peer(other, count) for other, count in reported.items() if other != node]
                self.requests[node] = plan_move(self.limits[node].used, pending, peers, self.rng)
            self.make_requests()
            self.history.append(self.counts())

    def make_requests(self):
        for number in range(self.now % REQUEST_S, len(self.clients), REQUEST_S):
            node, connection = self.clients[number]
            if connection.move_to is not None:
                self.disconnect(node, connection)
                self.clients[number] = self.connect(self.reconnect(self, node, connection.move_to))
                self.moves[number] += 1

    def disconnect(self, node, connection):
        self.limits[node].release(None)
        self.movers[node].remove(connection)

    def peer(self, node, count):
        return Peer(node, MemberLoad({"connections_max": (count, 100_000)}, 1000 * (self.now - self.started[node])))


class PythonFleet(Fleet):
    """Each client has a streamed watch, and a newer connection for heartbeats, as after a failover.

    The watches get their lines at the same time. When one moves, the heartbeats follow on a new connection, and their
    old one stays open until the node closes it.
    """

    def __init__(self, counts):
        super().__init__(counts, follows)
        self.now = 0
        self.heartbeats = [self.connect(node) for node, _ in self.clients]
        self.abandoned = defaultdict(list)
        self.now = 1

    def make_requests(self):
        for each in self.abandoned.pop(self.now - KEEP_ALIVE_S, ()):
            self.disconnect(*each)
        for number, (node, watch) in enumerate(self.clients):
            beats_at, beats = self.heartbeats[number]
            if self.now % BOOKMARK_S == 0 and watch.move_to is not None:
                self.disconnect(node, watch)
                self.clients[number] = self.connect(watch.move_to)
                if beats_at != watch.move_to:
                    self.abandoned[self.now].append((beats_at, beats))
                    self.heartbeats[number] = self.connect(watch.move_to)
            elif (self.now + number) % REQUEST_S == 0 and beats.move_to is not None:
                self.disconnect(beats_at, beats)
                self.heartbeats[number] = self.connect(beats.move_to)


def follows(_fleet, _node, url):
    return url


def through_a_balancer(fleet, _node, _url):
    return fleet.rng.choice(list(fleet.limits))


def knows_one_address(_fleet, node, _url):
    return node


@pytest.mark.sample(1)
@pytest.mark.parametrize("reconnect", [follows, through_a_balancer])
@pytest.mark.parametrize("counts", [(1_500, 1_500, 0), (1_100, 1_900, 0), (1_000, 1_000, 1_000, 0, 0)])
def test_connections_spread_out_and_then_stay(counts, reconnect):
    fleet = Fleet({f"n{number}": count for number, count in enumerate(counts)}, reconnect)
    fleet.run(400)
    mean = sum(counts) / len(counts)
    assert all(0.85 * mean < count < 1.15 * mean for count in fleet.counts().values()), fleet.counts()
    assert all(each == fleet.counts() for each in fleet.history[-60:])
    assert max(fleet.moves.values()) == 1
    returned = [each[f"n{len(counts) - 1}"] for each in fleet.history]
    assert returned == sorted(returned)
    assert not any(returned[:WARM_UP_S])


@pytest.mark.parametrize("clients", [12, 24, 300])
def test_clients_with_two_connections_do_not_overfill_the_member_that_has_returned(clients):
    fleet = PythonFleet({"n1": clients, "n2": clients, "n3": 0})
    fleet.run(300)
    mean = 4 * clients / 3
    assert all(0.8 * mean <= count <= 1.25 * mean for count in fleet.counts().values()), fleet.counts()


def test_a_client_that_comes_straight_back_is_asked_once():
    fleet = Fleet({"n1": 300, "n2": 300, "n3": 0}, knows_one_address)
    fleet.run(300)
    assert fleet.counts() == {"n1": 300, "n2": 300, "n3": 0}
    assert Counter(fleet.moves.values()) == {1: 600}


def test_clients_that_chose_among_running_members_are_left_alone():
    fleet = Fleet({"n1": 900, "n2": 10, "n3": 10}, follows)
    fleet.run(60)
    assert not fleet.moves


def peer(connections, capacity=1_000_000, serving_ms=60_000):
    return Peer("http://n2", MemberLoad({"connections_max": (connections, capacity)}, serving_ms))


def test_the_rate_is_bounded():
    assert plan_move(1_000, 0, [peer(0)], Random()).connections == 10
    assert plan_move(100_000, 0, [peer(0)], Random()).connections == MOVED_MAX
    assert plan_move(1_000, 500, [peer(0)], Random()).connections == 0


@pytest.mark.parametrize(
    ("connections", "peers"),
    [(1_000, []), (8, [peer(0)]), (1_000, [peer(950)]), (1_000, [peer(80, 100)]), (1_000, [peer(0, serving_ms=0)])],
    ids=["single node", "few clients", "nearly even", "small member is nearly full", "member does not serve"],
)
def test_nothing_moves(connections, peers):
    assert plan_move(connections, 0, peers, Random()) is None


def test_workers_share_a_request_and_can_withdraw_it():
    limit = ResourceLimit("connections_max", 100)
    limit.acquire(None, 40)
    mover, connections = ConnectionMover(limit), [Connection(can_move=False), *(Connection() for _ in range(9))]
    for connection in connections:
        mover.add(connection)
    request = MoveRequest("http://n2", 2, older_than_s=-1)
    assert [mover.move(request) for _ in range(4)] == [(0, 0), (1, 0), (1, 0), (2, 0)]
    mover.remove(connections[1])
    assert connections[2].move_to == "http://n2"
    assert mover.move(None) == (0, 1)
    assert connections[2].move_to is None


NODES = ["http://n1", "http://n2", "http://n3"]


@pytest.mark.parametrize("seed", range(5))
def test_the_python_client_moves_to_the_named_node_although_it_once_failed(seed):
    nodes = NodeSelector(NODES, Random(seed))
    returned = nodes.pick(0)
    nodes.failed(returned, 0)
    full = nodes.pick(0)
    nodes.move(full, returned + "/")
    assert nodes.pick(1) == returned
    nodes.move(full, "http://unknown")  # from its second connection to the node that it has left
    assert nodes.pick(1) == returned
    nodes.move(returned, "http://unknown")
    assert nodes.pick(1) in set(NODES) - {returned}


def test_the_python_client_does_not_leave_its_load_balancer():
    nodes = NodeSelector(["http://balancer"], Random(0))
    nodes.set_discovered(NODES)
    nodes.move("http://balancer", "http://n3")
    assert nodes.pick(0) == "http://balancer"

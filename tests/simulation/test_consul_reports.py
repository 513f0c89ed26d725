"""Ten faults of keys, sessions and locks that were reported for etcd and Consul, tried through Consul's API.

The cluster is simulated, so the tests can use real TTLs. Each docstring names the report.
"""

from __future__ import annotations

from base64 import b64decode, b64encode

import pytest

from artemis.api.config.settings import HttpSettings
from tests.simulation.harness.http import Frontends
from tests.simulation.harness.http_calls import Exchange, Request
from tests.simulation.harness.scenario import Run
from tests.simulation.harness.settings import Settings

LIFETIME_S = 20
"""Of a session with a TTL of 10 s."""


class Script:
    """Three members that serve Consul's API, and no other clients."""

    def __init__(self):
        run = Run("reports", Settings(clients=0, lease_owners=0))
        self.cluster, self.world = run.cluster, run.world
        self.frontends = Frontends(self.cluster, HttpSettings(consul=True), latency_max=0.002)
        self._rng = self.world.stream("script")
        run.start()
        self.until(self.cluster.settled)
        self.leader = self.cluster.leader()
        self.followers = [name for name in self.cluster.members if name != self.leader]

    def until(self, condition, within=60.0):
        assert self.world.run_until_true(condition, within)

    def send(self, node, method, path, body=None, done=lambda exchange: None):
        """Does not wait for the response."""
        request = Request(method=method, path=f"/v1/{path}", body=body)
        return Exchange(self.frontends, node, request, patience=600.0, done=done, rng=self._rng)

    def reply_to(self, exchange):
        self.until(lambda: exchange.done_at <= self.world.now)
        return exchange.reply

    def call(self, node, method, path, body=None):
        """Returns the body of the response, which must have status 200."""
        reply = self.reply_to(self.send(node, method, path, body))
        assert reply.status == 200, reply
        return reply.body

    def entry(self, node, key):
        reply = self.reply_to(self.send(node, "GET", f"kv/{key}"))
        assert reply.status in (200, 404), reply
        return reply.body[0] if reply.status == 200 else None

    def watch(self, node, target):
        """Start a blocking query with the current index."""
        index = self.reply_to(self.send(node, "GET", f"kv/{target}")).headers["x-consul-index"]
        exchange = self.send(node, "GET", f"kv/{target}&index={index}")
        self.world.run_for(0.1)
        assert exchange.reply is None
        return exchange

    def session(self, node, **fields):
        return self.call(node, "PUT", "session/create", {"TTL": "10s", "LockDelay": "0s", **fields})["ID"]

    def hold(self, node, key, **fields):
        """Returns the new session that has acquired the key."""
        session = self.session(node, **fields)
        assert self.call(node, "PUT", f"kv/{key}?acquire={session}", "held") is True
        return session

    def keep_renewing(self, node, session, every=5.0):
        """Returns a list that grows by the time at which each acknowledged renewal was sent."""
        acknowledged = []

        def done(exchange):
            if exchange.reply is not None and exchange.reply.status == 200:
                acknowledged.append(exchange.called_at)

        def renew():
            self.send(node, "PUT", f"session/renew/{session}", done=done)
            self.world.after(every, renew)

        renew()
        self.until(lambda: acknowledged)
        return acknowledged

    def take_over(self, node, key, within=120):
        """Try to acquire a key twice a second. Returns when the successful attempt was sent."""
        session = self.session(node, TTL="1h")
        for _ in range(2 * within):
            sent = self.world.now
            if self.call(node, "PUT", f"kv/{key}?acquire={session}"):
                return sent
            self.world.run_for(0.5)
        raise AssertionError(f"{key} is still held after {within} s")


@pytest.fixture
def script():
    script = Script()
    yield script
    script.frontends.close()


@pytest.mark.slow
def test_a_leader_that_is_stuck_in_fsync_acknowledges_no_renewal_in_vain_and_ends_no_live_session(script):
    """etcd-io/etcd#15247"""
    stuck, healthy = script.leader, script.followers[0]
    acknowledged = script.keep_renewing(stuck, script.hold(stuck, "at-stuck"))
    alive = script.hold(stuck, "alive")
    script.keep_renewing(healthy, alive)
    script.cluster.machines[stuck].speed.stalled = 45.0
    script.world.run_for(1)
    script.cluster.machines[stuck].speed.stalled = 0.0
    contender = script.session(healthy, TTL="1h")
    taken_at = None
    for _ in range(50):
        if script.call(healthy, "PUT", f"kv/at-stuck?acquire={contender}"):
            taken_at = taken_at or script.world.now
        script.world.run_for(1)
    assert script.cluster.leader() != stuck
    assert taken_at is None or taken_at >= max(acknowledged) + LIFETIME_S
    script.until(script.cluster.settled)
    assert script.entry(stuck, "alive")["Session"] == alive


@pytest.mark.slow
def test_a_waiter_whose_session_has_expired_does_not_get_the_lock(script):
    """etcd-io/etcd#11456"""
    node, paused = script.followers
    holder, waiter = script.hold(node, "lock", TTL="1h"), script.session(node)
    waiting = script.watch(node, "lock?consistent")
    script.cluster.pause(paused)
    delayed = script.send(paused, "PUT", f"kv/lock?acquire={waiter}")
    script.world.run_for(LIFETIME_S + 2)
    assert script.call(node, "PUT", f"kv/lock?release={holder}") is True
    assert "Session" not in script.reply_to(waiting).body[0]
    script.cluster.resume(paused)
    assert script.reply_to(delayed).status == 500
    assert script.reply_to(script.send(node, "PUT", f"kv/lock?acquire={waiter}")).status == 500
    lock = [{"KV": {"Verb": "lock", "Key": "lock", "Session": waiter}}]
    assert script.reply_to(script.send(node, "PUT", "txn", lock)).status == 409
    assert "Session" not in script.entry(node, "lock")


@pytest.mark.slow
def test_a_session_expires_although_elections_are_frequent(script):
    """etcd-io/etcd#9888"""
    began = script.world.now
    script.hold(script.leader, "lock", Behavior="delete")
    while script.entry(script.cluster.leader(), "lock") is not None:
        assert script.world.now < began + 2 * LIFETIME_S
        leader = script.cluster.leader()
        script.cluster.kill(leader)
        script.until(lambda: script.cluster.leader() not in (None, leader))  # noqa: B023
        script.cluster.start(leader)
        script.world.run_for(3)
    assert script.world.now >= began + LIFETIME_S


@pytest.mark.slow
@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_a_lock_key_and_its_session_may_end_in_either_order(script, behavior):
    """etcd-io/etcd#6093"""
    node = script.leader
    deletions = {
        "plain": ("DELETE", "kv/plain"),
        "tree": ("DELETE", "kv/tr?recurse"),
        "txn": ("PUT", "txn", [{"KV": {"Verb": "delete", "Key": "txn"}}]),
    }
    for key, deletion in deletions.items():
        ended_first = script.hold(node, key, Behavior=behavior)
        script.call(node, "PUT", f"session/destroy/{ended_first}")
        script.call(node, *deletion)
        script.hold(node, key, Behavior=behavior)
        script.call(node, *deletion)
        assert script.entry(node, key) is None
    successor = script.hold(node, "plain", TTL="1h")
    script.world.run_for(LIFETIME_S + 2)
    for member in script.cluster.members:
        assert [each["ID"] for each in script.call(member, "GET", "session/list")] == [successor]
        assert [(each["Key"], each["Session"]) for each in script.call(member, "GET", "kv/?recurse")] == [
            ("plain", successor)
        ]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_holder_on_a_member_that_is_cut_off_stops_before_another_gets_the_lock(script, role):
    """hashicorp/consul#1843. The holder acts as ``consul lock``, which repeats a failed query three times."""
    own, other = script.leader if role == "leader" else script.followers[0], script.followers[1]
    session = script.hold(own, "lock", TTL="15s", LockDelay="15s")
    query, failures = f"kv/lock?consistent&index={script.entry(own, 'lock')['ModifyIndex']}", []

    def monitor(ended=None):
        if ended is None:
            script.send(own, "GET", query, done=monitor)
            return
        assert ended.reply.status == 500
        failures.append(script.world.now)
        script.world.after(1.0, monitor)

    monitor()
    script.keep_renewing(own, session, every=7.5)
    script.world.run_for(7.4)  # the worst moment: the next renewal is due
    for member in script.cluster.members:
        if member != own:
            script.cluster.network.cut(own, member)
            script.cluster.network.cut(member, own)
    script.until(lambda: script.cluster.leader() not in (None, own))
    taken_at = script.take_over(other, "lock")
    assert len([at for at in failures if at < taken_at]) >= 4


@pytest.mark.slow
def test_a_rolling_restart_costs_no_holder_its_lock(script):
    """hashicorp/consul#1290. A holder takes any status but 200 and 500 for the loss of its lock."""
    own = script.followers[0]
    session = script.hold(own, "lock")
    script.keep_renewing(own, session)
    monitor = script.watch(own, "lock?consistent")
    for member in (script.leader, script.followers[1], own):
        assert monitor.done_at > script.world.now, "the restart of another member has ended the query"
        script.cluster.stop(member)
        script.world.run_for(3)
        script.cluster.start(member)
        script.until(script.cluster.settled)
    assert monitor.reply is None or monitor.reply.status in (200, 500)
    script.world.run_for(LIFETIME_S + 2)
    assert script.entry(own, "lock")["Session"] == session


@pytest.mark.slow
def test_the_removal_of_a_failed_member_frees_no_lock_early(script):
    """hashicorp/consul#6793"""
    failed, other = script.followers
    began = script.world.now
    script.hold(failed, "abandoned")
    renewed = script.hold(failed, "renewed")
    script.keep_renewing(other, renewed)
    script.cluster.kill(failed)
    script.world.run_for(2)
    script.cluster.change_members("remove", failed)
    script.until(lambda: len(script.call(other, "GET", "status/peers")) == 2, within=10)
    assert script.take_over(other, "abandoned") >= began + LIFETIME_S
    script.world.run_for(5)
    assert script.entry(other, "renewed")["Session"] == renewed


@pytest.mark.sample(1)
@pytest.mark.parametrize("deletion", ["app/a/old", "app/a/?recurse"])
def test_deleting_one_key_wakes_the_watchers_of_its_prefixes(script, deletion):
    """hashicorp/consul#195. The deleted key is not the one with the highest index."""
    for key in ("app/a/old", "app/new"):
        script.call(script.leader, "PUT", f"kv/{key}", 1)
    targets = ("app/?recurse", "app/?keys", "app/a/?recurse")
    watches = [script.watch(script.followers[0], target) for target in targets]
    script.call(script.leader, "DELETE", f"kv/{deletion}")
    entries, names, emptied = replies = [script.reply_to(watch) for watch in watches]
    assert ([each["Key"] for each in entries.body], names.body, emptied.status) == (["app/new"], ["app/new"], 404)
    for watch, reply in zip(watches, replies, strict=True):
        assert int(reply.headers["x-consul-index"]) > int(watch.request.path.rpartition("=")[2])


def test_a_cas_with_an_unchanged_value_returns_the_stored_index(script):
    """hashicorp/consul#7826"""
    node = script.leader
    script.call(node, "PUT", "kv/key", 1)
    index = script.entry(node, "key")["ModifyIndex"]
    for value in (b"1", b"2", b"2"):
        cas = {"Verb": "cas", "Key": "key", "Value": b64encode(value).decode(), "Index": index}
        index = script.call(node, "PUT", "txn", [{"KV": cas}])["Results"][0]["KV"]["ModifyIndex"]
        assert index == script.entry(node, "key")["ModifyIndex"]


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["acquire", "release"])
def test_cas_is_not_ignored_beside_a_lock_operation(script, verb):
    """hashicorp/consul#432"""
    node = script.leader
    session = script.hold(node, "key")
    outdated = script.entry(node, "key")["ModifyIndex"]
    script.call(node, "PUT", "kv/key", 2)
    assert script.reply_to(script.send(node, "PUT", f"kv/key?cas={outdated}&{verb}={session}", 1)).status == 400
    entry = script.entry(node, "key")
    assert (b64decode(entry["Value"]), entry["Session"]) == (b"2", session)

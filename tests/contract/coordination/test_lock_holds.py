"""Locks that stay taken after their holder has finished, over HTTP on two nodes."""

import pytest

from artemis import snapshot
from artemis.commands import LOG_FORMAT
from artemis.coordination.commands import HoldLock
from tests.support.coordination import Caller
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster

DAY_MS = 86_400_000


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2")


@pytest.fixture
def caller(cluster):
    return Caller(Api(cluster["n1"]).app)


def finish(caller, hold_ms, **fields):
    """Take the lock ``job``, put it on hold, and return the session."""
    session = caller.session()
    assert caller.acquire("job", session, queue=False, **fields)
    assert hold(caller, session, hold_ms)
    return session


def hold(caller, session, hold_ms, **fields):
    return caller.post("locks/hold", name="job", session=session, hold_ms=hold_ms, **fields)["on_hold"]


def history(caller):
    return [each["type"] for each in caller.get("locks/history")["events"]]


@pytest.mark.parametrize("hold_ms", [2_000, 7 * DAY_MS], ids=["shorter than the TTL", "longer than any TTL"])
def test_a_hold_lasts_its_time_whatever_the_client_sends(cluster, caller, hold_ms):
    session = finish(caller, hold_ms)
    cluster.advance(hold_ms - 1_000)
    assert caller.send("POST", "sessions/renew", id=session).status_code == 404
    assert hold(caller, session, hold_ms), "a retry"
    cluster["n2"].install_snapshot(cluster["n1"])
    (holder,) = Caller(Api(cluster["n2"]).app).get("locks")["locks"][0]["holders"]
    assert 1_000 <= holder["hold_left_ms"] <= 1_500

    waiter = caller.session()
    assert caller.acquire("job", waiter)["state"] == "waiting"
    cluster.advance(1_500)
    assert caller.claims("job") == {waiter: "held"}
    assert history(caller) == ["granted", "on-hold", "released", "granted"]
    assert [list(node.registry.sessions.by_id) for node in cluster.nodes.values()] == [[waiter]] * 2


@pytest.mark.parametrize("path", ["locks/revoke", "locks/release"])
def test_a_hold_can_be_ended_at_once_and_leaves_no_session(cluster, caller, path):
    session = finish(caller, DAY_MS)
    if path == "locks/revoke":
        assert caller.post(path, name="job")["ended"]
    else:
        assert caller.post(path, name="job", session=session)["released"]
    assert (caller.claims("job"), cluster["n1"].registry.sessions.by_id) == ({}, {})


def test_a_hold_occupies_one_slot_and_a_working_holder_is_still_revoked_safely(caller):
    finish(caller, DAY_MS, limit=2)
    working = caller.session()
    assert caller.acquire("job", working, limit=2, queue=False)
    assert caller.acquire("job", caller.session(), limit=2, queue=False) is None
    assert "ended" not in caller.post("locks/revoke", name="job")
    assert caller.claims("job") == {working: "revoked"}


def test_only_a_holder_can_put_a_lock_on_hold(caller):
    holder, waiter = caller.session(), caller.session()
    for session in holder, waiter:
        caller.acquire("job", session)
    assert not hold(caller, holder, DAY_MS, dry_run=True)
    caller.post("locks/revoke", name="job")
    assert [hold(caller, session, DAY_MS) for session in (holder, waiter, "gone")] == [False] * 3
    assert history(caller) == ["granted", "revoked"]


def test_a_hold_keeps_nothing_else_of_its_session_and_outlasts_its_instance(cluster, caller):
    caller.register("orders", "a")
    session = caller.session()
    caller.acquire("job", session, instance={"service_id": "orders", "instance_id": "a"})
    caller.acquire("other", session)
    caller.put("ephemeral", session=session)
    assert hold(caller, session, DAY_MS)
    assert (caller.claims("other"), caller.keys()) == ({}, [])
    for _ in range(5):
        cluster.advance(3_600_000)
    assert caller.claims("job") == {session: "held"}


def test_a_hold_from_a_backup_does_not_block_the_restored_cluster():
    cluster = LoopbackCluster("n1")
    caller = Caller(Api(cluster["n1"]).app)
    finish(caller, DAY_MS)
    restored = snapshot.decode(b"".join(snapshot.encode(cluster["n1"].registry.freeze())))
    restored.start_new_cluster(0)
    cluster.restore(restored, 1_800_000_000_000)
    cluster.advance(11_000)
    assert caller.claims("job") == {}


def test_the_lock_of_a_primary_cannot_be_put_on_hold(caller):
    caller.register("orders", "a")
    session = caller.campaign("orders", "a")["session"]
    assert caller.send("POST", "locks/hold", name="primary/orders", session=session, hold_ms=1).status_code == 400


def test_a_dry_run_is_refused_until_the_upgrade_is_finalized():
    cluster = LoopbackCluster("n1", log_format=HoldLock.since_format - 1)
    caller = Caller(Api(cluster["n1"]).app)
    session = caller.session()
    caller.acquire("job", session)
    refusal = caller.send("POST", "locks/hold", name="job", session=session, hold_ms=1, dry_run=True)
    assert (refusal.status_code, "finalized" in refusal.text) == (409, True)
    cluster.log_format = LOG_FORMAT
    cluster.advance(0)
    assert hold(caller, session, 1)

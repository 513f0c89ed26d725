"""Sessions and locks over HTTP, on two nodes."""

from __future__ import annotations

import asyncio

import pytest

from artemis.api.common.coordination import limits
from jepsen_lite.waiting import until_async
from tests.support.coordination import Caller, encoded, succeeded
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster


class Nodes:
    def __init__(self, **options):
        self.cluster = LoopbackCluster("n1", "n2", **options)
        self.apps = [Api(node).app for node in self.cluster.nodes.values()]
        self.one, self.two = map(Caller, self.apps)

    def waiting(self):
        return sum(app.state.deps.layer.wakeups.waiting["session"] for app in self.apps)


@pytest.fixture
def nodes():
    return Nodes()


def code_of(response):
    return response.status_code, response.json().get("code")


def test_a_retry_on_a_node_that_lags_gets_the_same_token_or_place(nodes):
    nodes.cluster["n2"].follows = False
    holder, waiter = nodes.one.session(), nodes.one.session()
    held, queued = nodes.one.acquire("a", holder, value=encoded(b"\0\xff")), nodes.one.acquire("a", waiter)
    assert (held["state"], held["value"], queued["state"], queued["position"]) == ("held", "AP8=", "waiting", 1)
    assert nodes.two.acquire("a", holder, value="AP8=") == held
    assert nodes.two.acquire("a", waiter) == queued
    assert nodes.two.acquire("a", nodes.two.session(), queue=False) is None


def test_a_release_wakes_only_the_next_waiter(nodes):
    first, second, third = (nodes.one.session() for _ in range(3))
    token = nodes.one.acquire("a", first)["token"]

    async def hand_over():
        waits = []
        for session in second, third:
            request = nodes.two.sending("POST", "locks/acquire", name="a", session=session, wait_ms=20_000)
            waits.append(asyncio.create_task(request))
            await until_async(lambda: nodes.waiting() == len(waits))
        entries = len(nodes.cluster.log)
        await nodes.one.sending("POST", "locks/release", name="a", session=first)
        granted = succeeded(await waits[0])["claim"]
        assert (granted["state"], len(nodes.cluster.log) - entries) == ("held", 1)
        assert granted["token"] > token
        assert (waits[1].done(), nodes.waiting()) == (False, 1)
        await nodes.one.sending("POST", "sessions/close", id=third)
        assert code_of(await waits[1]) == (404, "session-not-found")

    asyncio.run(hand_over())


def test_a_waiter_whose_session_has_expired_is_skipped(nodes):
    holder, dead, alive = nodes.one.session(5_000), nodes.one.session(5_000), nodes.one.session(5_000)
    for session in holder, dead, alive:
        nodes.one.acquire("a", session)
    nodes.cluster.advance(5_000)
    assert nodes.two.post("sessions/renew", id=alive)["session"]["claims"][0]["state"] == "waiting"
    assert nodes.one.claims("a")[holder] == "held"
    nodes.cluster.advance(300)
    assert nodes.one.claims("a") == {alive: "held"}
    assert code_of(nodes.one.send("POST", "sessions/renew", id=dead)) == (404, "session-not-found")
    events = nodes.one.get("locks/history", name="a")["events"]
    assert [(each["type"], each["session"]) for each in events] == [
        ("granted", holder),
        ("expired", holder),
        ("granted", alive),
    ]


def test_a_cancellation_may_overtake_its_acquisition(nodes):
    session = nodes.one.session()
    assert nodes.two.post("locks/release", name="a", session=session, attempt=1)["released"] is False
    late = nodes.one.send("POST", "locks/acquire", name="a", session=session, attempt=1)
    assert (*code_of(late), late.headers["x-artemis-outcome"]) == (409, "stale-attempt", "not-applied")
    assert nodes.one.acquire("a", session, attempt=2)["state"] == "held"


def test_a_lost_response_is_reported_as_unknown(nodes):
    session = nodes.one.session()
    nodes.cluster["n1"].loses_answers = 1
    lost = nodes.one.send("POST", "locks/acquire", name="a", session=session)
    assert (lost.status_code, lost.headers["x-artemis-outcome"]) == (503, "unknown")
    assert nodes.two.claims("a") == {session: "held"}


def test_a_revoked_holder_is_told_at_once_and_succeeded_at_its_deadline(nodes):
    holder, waiter = nodes.one.session(5_000), nodes.one.session(60_000)
    token = nodes.one.acquire("a", holder)["token"]
    nodes.one.acquire("a", waiter)

    async def revoke():
        watch = asyncio.create_task(nodes.two.sending("GET", "sessions/watch", id=holder, since=token))
        await until_async(nodes.waiting)
        assert succeeded(await nodes.one.sending("POST", "locks/revoke", name="a"))["revoked"] == [token]
        return succeeded(await watch)["session"]["claims"]

    assert [(claim["state"], claim["reason"]) for claim in asyncio.run(revoke())] == [("revoked", "operator")]
    nodes.cluster.advance(5_000)
    nodes.one.post("sessions/renew", id=holder)
    assert nodes.one.claims("a") == {holder: "revoked", waiter: "waiting"}
    nodes.cluster.advance(300)
    assert nodes.one.claims("a") == {waiter: "held"}


def test_a_retried_revocation_spares_the_successor(nodes):
    holder, waiter = nodes.one.session(), nodes.one.session()
    nodes.one.acquire("a", holder)
    nodes.one.acquire("a", waiter)
    for caller in nodes.one, nodes.two:
        caller.post("locks/revoke", name="a", force=True, headers={"x-artemis-request-id": "r1"})
    assert nodes.one.claims("a") == {waiter: "held"}


def test_a_semaphore_has_one_limit(nodes):
    states = [nodes.one.acquire("a", nodes.one.session(), limit=2)["state"] for _ in range(3)]
    assert states == ["held", "held", "waiting"]
    other = nodes.one.send("POST", "locks/acquire", name="a", session=nodes.one.session(), limit=3)
    assert (code_of(other), other.json()["message"][:16]) == ((409, "conflict"), "limit: must be 2")


@pytest.mark.slow
def test_protection_holds_no_session(nodes):
    sessions = [nodes.one.session(5_000) for _ in range(40)]
    for session in sessions:
        nodes.one.post("sessions/renew", id=session)
    nodes.cluster.advance(5_300)
    assert nodes.one.get("sessions")["sessions"] == []


@pytest.mark.slow
def test_listings_have_pages(nodes):
    sessions = sorted(nodes.one.session() for _ in range(3))
    for name in "b/2", "a", "b/1":
        nodes.one.acquire(name, sessions[0])
    page = nodes.one.get("locks", prefix="b/", limit=1)
    assert ([lock["name"] for lock in page["locks"]], page["more"]) == (["b/1"], True)
    page = nodes.one.get("locks", prefix="b/", limit=1, after="b/1")
    assert ([lock["name"] for lock in page["locks"]], page["more"]) == (["b/2"], False)
    page = nodes.one.get("sessions", after=sessions[0], limit=1)
    assert ([each["id"] for each in page["sessions"]], page["more"]) == ([sessions[1]], True)


@pytest.mark.slow
def test_a_node_without_a_quorum_never_says_that_a_session_has_ended(nodes):
    nodes.cluster["n2"].follows, nodes.cluster["n2"].cut_off = False, True
    session = nodes.one.session()
    assert nodes.two.send("POST", "sessions/renew", id=session).status_code == 503
    assert nodes.two.send("POST", "locks/release", name="a", session=session).status_code == 503
    assert nodes.two.send("GET", "locks").status_code == 503


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "body"),
    [
        ("name", {"name": ""}),
        ("name", {"name": "ü" * 513}),
        ("name", {"name": "a\nb"}),
        ("value", {"value": "not base64"}),
        ("value", {"value": encoded(bytes(limits.LOCK_VALUE_BYTES_MAX + 1))}),
        ("limit", {"limit": 0}),
        ("limit", {"limit": 1_001}),
        ("attempt", {"attempt": 2**64}),
        ("wait_ms", {"wait_ms": 10**9}),
        ("standby", {"standby": True}),
        ("instance", {"name": "primary/orders"}),
        ("name", {"name": "primary/other", "instance": {"service_id": "orders", "instance_id": "1"}}),
        ("body", {"ttl_ms": 5}),
    ],
)
def test_an_invalid_acquisition_names_the_field_and_changes_nothing(nodes, field, body):
    session = nodes.one.session()
    entries = len(nodes.cluster.log)
    response = nodes.one.send("POST", "locks/acquire", **{"name": "a", "session": session, **body})
    assert (response.status_code, response.json()["message"].partition(":")[0]) == (400, field)
    assert len(nodes.cluster.log) == entries

"""``/v1/session``, and locks on keys."""

import asyncio

import pytest

from artemis import snapshot
from artemis.api.config.settings import HttpSettings
from artemis.cluster import backup
from artemis.leases.overload import ReportOverload
from tests.support.consul_keys import Consul
from tests.support.coordination import Caller
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster

WEB = {"Name": "web", "Check": {"TTL": "60s", "Status": "passing"}}
HOST = "192.0.2.7"


@pytest.fixture
def cluster():
    return LoopbackCluster()


@pytest.fixture
def consul(cluster):
    return Consul(Api(cluster["n1"], HttpSettings(consul=True)).app)


def test_a_session_is_shown_as_it_was_sent(consul):
    sent = {"name": "pg", "checks": [], "lockdelay": "0.001s", "behavior": "delete", "ttl": "15.0s"}  # Patroni's
    session = consul.write("session/create", sent)["ID"]
    index = consul.index("session/list")
    expected = {"ID": session, "Name": "pg", "Node": HOST, "LockDelay": 10**6, "Behavior": "delete"}
    expected |= {"TTL": "15.0s", "NodeChecks": [], "ServiceChecks": None, "CreateIndex": index, "ModifyIndex": index}
    for path in f"session/info/{session}", "session/list", f"session/node/{HOST}":
        assert consul.get(path).json() == [expected]
    assert consul.write(f"session/renew/{session}") == [expected]
    assert [consul.write(f"session/destroy/{session}") for _ in range(2)] == [True, True]
    assert consul.send("PUT", f"session/renew/{session}").status_code == 404


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ({"TTL": "9s"}, 500, "Invalid Session TTL '9000000000', must be between [10s=24h0m0s]"),
        ({"TTL": 10}, 400, "TTL: must be a string"),
        ({"Behavior": "keep"}, 500, "Invalid Behavior setting 'keep'"),
        ({"Node": "nowhere"}, 500, "Missing node registration"),
        ({"Checks": ["none"]}, 500, "Missing check 'none' registration"),
    ],
)
def test_invalid_sessions(consul, body, status, text):
    response = consul.send("PUT", "session/create", body)
    assert (response.status_code, response.text, consul.get("session/list").json()) == (status, text, [])


def test_a_session_lasts_twice_its_ttl(cluster, consul):
    session = consul.session(TTL="10s")
    cluster.advance(19_999)
    consul.write(f"session/renew/{session}")
    cluster.advance(20_000)
    assert consul.is_alive(session)
    cluster.advance(200)
    assert not consul.is_alive(session)


def test_acquire_and_release(consul):
    first, second = consul.session(), consul.session()
    assert [consul.put(f"a?acquire={each}") for each in (first, first, second)] == [True, True, False]
    assert consul.entry("a").items() >= {"Session": first, "LockIndex": 1}.items()
    assert [consul.put(f"a?release={each}", b"done") for each in (second, first, first)] == [False, True, False]
    assert "Session" not in consul.entry("a")
    assert consul.put(f"a?acquire={second}") is True, "a release starts no lock-delay"
    assert consul.entry("a")["LockIndex"] == 2


def test_writes_through_either_api_leave_the_holder(consul):
    session, native = consul.session(), Caller(consul.app)
    consul.put(f"a?acquire={session}")
    consul.put("a", b"plain")
    native.put("a", b"native")
    assert native.send("POST", "keys/put", key="a", value="", session=native.session()).status_code == 409
    assert consul.entry("a").items() >= {"Session": session, "Value": b"native"}.items()
    assert native.send("POST", "locks/acquire", name="a", session=session).status_code == 409


@pytest.mark.parametrize(("behavior", "delay", "delay_ms"), [("release", None, 15_000), ("delete", 120, 60_000)])
def test_the_end_of_a_session_frees_its_keys_after_the_lock_delay(cluster, consul, behavior, delay, delay_ms):
    session, waiter = consul.session(Behavior=behavior, LockDelay=delay), consul.session(TTL="")
    consul.put(f"a?acquire={session}")
    woken = consul.watch("kv/a", ("PUT", f"session/destroy/{session}"))
    assert woken.status_code == (200 if behavior == "release" else 404)
    assert b"Session" not in woken.content
    consul.delete("a")
    cluster["n1"].install_snapshot(cluster["n1"])
    cluster.advance(delay_ms)
    assert (consul.put(f"a?acquire={waiter}"), cluster["n1"].registry.clock_needed) == (False, True)
    cluster.advance(200)
    assert consul.put(f"a?acquire={waiter}") is True


def test_the_successor_of_patroni_needs_only_one_attempt(cluster, consul):
    session, waiter = consul.session(LockDelay="0.001s"), consul.session()
    consul.put(f"a?acquire={session}")
    consul.write(f"session/destroy/{session}")
    cluster.advance(1)
    assert consul.put(f"a?acquire={waiter}") is True


def test_a_session_that_nothing_bounds_is_noticed(cluster, consul):
    created = consul.send("PUT", "session/create")
    locked = consul.send("PUT", f"kv/a?acquire={created.json()['ID']}")
    assert all("keeps its locks until it is destroyed" in each.headers["warning"] for each in (created, locked))
    cluster.advance(10**9)
    assert "artemis_sessions_unbounded_holders 1.0" in Api(cluster["n1"]).get("/metrics").text
    assert consul.write(f"session/renew/{created.json()['ID']}")[0]["NodeChecks"] == ["serfHealth"]
    assert "warning" not in consul.send("PUT", "session/create", {"TTL": "10s"}).headers


def written_check(status, service_id=""):
    check = {"CheckID": f"written{service_id}", "Status": status, "ServiceID": service_id}
    return "catalog/register", {"Node": HOST, "Address": HOST, "Check": check}


@pytest.mark.parametrize(
    ("check", "event", "survives"),
    [
        ("service:web", ("agent/check/fail/service:web",), False),
        ("service:web", ("agent/check/deregister/service:web",), False),
        ("service:web", ("agent/service/deregister/web",), False),
        ("service:web", 61_000, False),
        ("service:web", ("agent/check/warn/service:web",), True),
        ("service:web", ("agent/check/fail/disk",), True),
        ("service:web", ("agent/service/register", WEB | {"Port": 81}), True),
        ("service:web", ("agent/service/maintenance/web?enable=true",), True),
        ("service:web", ("agent/maintenance?enable=true",), True),
        ("disk", ("agent/check/fail/disk",), False),
        ("disk", ("agent/check/deregister/disk",), False),
        ("disk", 61_000, False),
        ("disk", ("agent/check/warn/disk",), True),
        ("written", written_check("critical"), False),
        ("writtenweb", written_check("critical", "web"), False),
        ("serfHealth", ("catalog/deregister", {"Node": HOST}), False),
    ],
)
def test_a_session_ends_with_its_check(cluster, consul, check, event, survives):
    consul.write("agent/service/register", WEB)
    consul.write("agent/check/register", {"Name": "disk", "TTL": "60s", "Status": "passing"})
    for service_id in "", "web":
        consul.write(*written_check("passing", service_id))
    # The service is hidden already, so the event changes nothing that a lookup shows.
    consul.write("agent/check/register", {"Name": "failing", "ServiceID": "web", "TTL": "1h"})
    session = consul.session(TTL="", Checks=[check])
    consul.put(f"a?acquire={session}")
    cluster["n1"].install_snapshot(cluster["n1"])
    cluster.advance(event) if isinstance(event, int) else consul.write(*event)
    assert (consul.is_alive(session), "Session" in consul.entry("a")) == (survives, survives)
    if not survives and check != "serfHealth":
        assert consul.send("PUT", "session/create", {"Checks": [check]}).status_code == 500


def test_after_a_restore_nobody_locks_until_former_holders_have_stopped(cluster, consul):
    holder, forever = consul.session(LockDelay="0s"), consul.session(TTL="", LockDelay="0s")
    consul.put(f"a?acquire={holder}")
    consul.put(f"b?acquire={forever}")
    saved = b"".join(backup.encode(backup.Label("lab", "n1", "", 0), cluster["n1"].registry.freeze()))
    consul.put("a", b"after the backup")
    seen = consul.index("kv/a")
    initial = b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state))
    cluster.restore(snapshot.decode(initial), 1_800_000_000_000)

    assert consul.get(f"kv/a?index={seen}&raw").content == b"v"
    assert consul.send("PUT", f"session/renew/{holder}").status_code == 404
    waiter = consul.session(TTL="1h")
    cluster.advance(19_000)
    assert [consul.put(f"{key}?acquire={waiter}") for key in "abc"] == [False] * 3
    cluster.advance(42_000)
    assert [consul.put(f"{key}?acquire={waiter}") for key in "abc"] == [True] * 3


@pytest.mark.parametrize("service_id", ["", "api"])
def test_an_overload_holds_a_ttl_check_but_no_session(cluster, consul, service_id):
    consul.write("agent/service/register", {"Name": "api", "Address": "10.0.0.1", "Port": 80})
    consul.write("agent/check/register", {"Name": "beat", "ServiceID": service_id, "TTL": "30s", "Status": "passing"})
    sessions = [consul.session(TTL="", Checks=["beat"]), consul.session(TTL="10s")]
    for _ in range(16):
        asyncio.run(cluster["n1"].propose(ReportOverload("n2"), request=None, timeout_ms=1_000))
        cluster.advance(2_000)
    assert len(consul.get("health/service/api?passing").json()) == 1
    assert [consul.is_alive(session) for session in sessions] == [False, False]

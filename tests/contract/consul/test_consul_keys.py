"""``/v1/kv``: Consul's keys, their indexes, and who may read them."""

import asyncio

import orjson
import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.protocols.consul import coordination
from artemis.api.server.connection_limiter import refusal_response
from artemis.api.service.consul import keys
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.keys import tombstones
from jepsen_lite.waiting import until_async
from tests.support.consul_keys import Consul, kv
from tests.support.coordination import Caller, encoded
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.secured_api import Secured

SETTINGS = HttpSettings(consul=True)


@pytest.fixture
def cluster():
    return LoopbackCluster()


@pytest.fixture
def consul(cluster):
    return Consul(Api(cluster["n1"], SETTINGS).app)


def test_both_apis_have_the_same_keys(consul):
    native = Caller(consul.app)
    assert consul.put(f"a%20b/ü?flags={2**64 - 1}", b"\0\xff") is True
    entry = native.get("keys/get", key="a b/ü")["entry"]
    assert (entry["value"], entry["flags"]) == (encoded(b"\0\xff"), 2**64 - 1)
    revision = native.put("a b/ü", b"", expected_revision=consul.entry("a b/ü")["ModifyIndex"])["revision"]
    response = consul.get("kv/a b/ü")
    indexes = {"CreateIndex": entry["revision"], "ModifyIndex": revision}
    assert response.json() == [{"LockIndex": 0, "Key": "a b/ü", "Flags": 0, "Value": None, **indexes}]
    assert response.headers["x-consul-index"] == str(revision)


def test_listings(consul):
    assert consul.get("kv/?keys").json() == []
    for key in "d/b/1", "d/b/2", "d/a", "dz", "e/":
        consul.put(key, key.encode())
    assert [each["Key"] for each in consul.get("kv/d?recurse=false").json()] == ["d/a", "d/b/1", "d/b/2", "dz"]
    assert consul.get("kv/d/?keys&recurse&separator=/").json() == ["d/a", "d/b/"]
    assert consul.get("kv/?keys&seperator=/").json() == ["d/", "dz", "e/"]
    assert consul.get("kv/e/?raw").content == b"e/"
    assert consul.get("kv//d//a?raw").content == b"d/a"
    missing = consul.get("kv/x?keys")
    assert (missing.status_code, missing.content, missing.headers["x-consul-lastcontact"]) == (404, b"", "0")


def test_a_listing_that_readers_share_is_never_outdated(consul, monkeypatch):
    monkeypatch.setattr(keys, "LIGHT_BATCH_SIZE", 0)
    for key in "a/1", "a/2", "b":
        consul.put(key)
    assert [len(consul.get(f"kv/{prefix}?keys").json()) for prefix in ("a", "a", "", "b", "")] == [2, 2, 3, 1, 3]
    consul.delete("a/1")
    assert consul.get("kv/?keys").json() == ["a/2", "b"]


def test_a_prefix_that_is_too_long_for_any_key_is_not_searched(consul, monkeypatch):
    """The search for deletions above a prefix is quadratic in its length."""
    longest = "k" * 1024
    consul.put(longest)
    assert consul.get(f"kv/{longest}?keys").json() == [longest]
    monkeypatch.delattr(tombstones.KeyTombstones, "last_deletion")
    assert consul.get(f"kv/{longest}k?keys").status_code == 404
    assert consul.index(f"kv/{longest}k?keys") == consul.index("kv/absent")


def test_the_root_of_the_keys_needs_its_slash(consul):
    assert "begin with /v1/kv/" in consul.get("kv?recurse").json()["message"]


def test_a_session_id_may_be_in_upper_case(consul):
    session = consul.session()
    assert (consul.put(f"a?acquire={session.upper()}"), consul.entry("a")["Session"]) == (True, session)
    verbs = [kv("check-session", "a", Session=session.upper()), kv("lock", "b", Session=session.upper())]
    assert consul.send("PUT", "txn", verbs).status_code == 200
    assert (consul.put(f"b?release={session.upper()}"), "Session" in consul.entry("b")) == (True, False)


def test_compare_and_swap(consul):
    assert [consul.put("a?cas=7"), consul.put("a?cas=0"), consul.put("a?cas=0")] == [False, True, False]
    index = consul.entry("a")["ModifyIndex"]
    assert consul.put(f"a?cas={index}") is True
    assert consul.entry("a")["ModifyIndex"] == index, "the write has changed nothing"
    assert [consul.put(f"a?cas={index}", b"new"), consul.delete(f"a?cas={index}")] == [True, False]
    assert [consul.delete(f"a?cas={each}") for each in (0, index + 1, 5)] == [False, True, True]


@pytest.mark.parametrize(
    ("method", "path", "status", "text"),
    [
        ("GET", "kv/", 400, "Missing key name"),
        ("DELETE", "kv/", 400, "Missing key name"),
        # Clients follow a redirect with GET and report success, or repeat the write on the wrong keys.
        ("DELETE", "kv//?recurse", 400, "key: has an empty segment"),
        ("PUT", "kv//a", 400, "key: has an empty segment"),
        ("PUT", "kv/a?cas=1&acquire=x", 400, "Conflicting flags"),
        ("DELETE", "kv/a?cas=1&recurse", 400, "Conflicting flags"),
        ("PUT", f"kv/a?flags={2**64}", 500, "flags: must be"),
        ("PUT", "kv/a?acquire=nobody", 500, 'invalid session "nobody"'),
        ("PUT", "kv/a?release=", 500, "missing session"),
        ("PUT", "kv/%ff", 400, "key: must be UTF-8"),
        pytest.param("PUT", "kv/" + "k" * 1025, 400, "key: must have at most 1024", id="long"),
        ("PUT", "kv/a?dc=mars", 500, "No path to datacenter"),
        ("GET", "kv/a?stale&consistent", 400, "stale: cannot"),
        ("POST", "kv/a", 405, "method: must be"),
    ],
)
def test_errors_are_plain_text_and_change_nothing(consul, method, path, status, text):
    consul.put("a")
    before = consul.get("kv/?recurse").json()
    response = consul.send(method, path)
    assert (response.status_code, response.headers["content-type"]) == (status, "text/plain; charset=utf-8")
    assert response.text.startswith(text)
    assert consul.get("kv/?recurse").json() == before


def test_limits(cluster, consul):
    assert consul.put("a", bytes(512 * 1024)) is True
    assert consul.send("PUT", "kv/a", bytes(512 * 1024 + 1)).status_code == 413
    asyncio.run(cluster["n1"].propose(SetCoordinationQuota(CoordinationQuota(keys=1)), timeout_ms=1_000))
    for response in consul.send("PUT", "kv/b"), consul.send("PUT", "txn", [kv("set", "b")]):
        assert (response.status_code, "quota_keys = 1" in response.text) == (507, True)


@pytest.mark.parametrize(
    ("path", "write", "status"),
    [
        ("kv/a/1", ("PUT", "kv/a/1", b"new"), 200),
        ("kv/a/1", ("PUT", "kv/a/1", b"v"), None),
        ("kv/a/1", ("PUT", "kv/a/2", b"new"), None),
        ("kv/a/1", ("DELETE", "kv/a?recurse"), 404),
        ("kv/new", ("PUT", "kv/new"), 200),
        ("kv/a/?recurse", ("PUT", "kv/b"), None),
        ("kv/a/?recurse", ("DELETE", "kv/a/absent"), None),
        ("kv/a/?recurse", ("DELETE", "kv/a/1"), 200),
        ("kv/a/?keys", ("DELETE", "kv/?recurse"), 404),
        ("kv/missing/?recurse", ("PUT", "kv/b"), 404),  # as Spring needs
        ("kv/deleted/?recurse", ("PUT", "kv/b"), 404),
        ("session/list", ("PUT", "session/create"), 200),
        ("session/list", ("PUT", "kv/b"), None),
    ],
)
def test_what_wakes_a_blocking_query(consul, path, write, status):
    for key in "a/1", "a/2", "deleted/1":
        consul.put(key)
    consul.delete("deleted/1")
    before, response = consul.index(path), consul.watch(path, write)
    assert (response and response.status_code) == status
    assert consul.index(path) == (before if response is None else int(response.headers["x-consul-index"]))
    assert response is None or consul.index(path) > before


@pytest.mark.parametrize(("path", "write"), [("kv/a", "kv/a"), ("session/list", "session/create")])
def test_the_first_write_of_a_cluster_wakes_its_watchers(consul, path, write):
    assert consul.index(path) == 1
    assert consul.watch(path, ("PUT", write)).status_code == 200


def test_a_wait_ends_with_the_current_state(consul):
    consul.put("a")
    for index in consul.index("kv/a"), 10**9:
        assert consul.get(f"kv/a?index={index}&wait=20ms&raw").content == b"v"


def test_the_index_of_a_prefix_never_falls_when_tombstones_are_merged(consul, monkeypatch):
    monkeypatch.setattr(tombstones, "TOMBSTONES_MAX", 3)
    for key in "config/a", "quiet/a", "config/b":
        consul.put(key)
    consul.delete("config/b")
    deleted, quiet = consul.index("kv/config/?recurse"), consul.index("kv/quiet/?recurse")
    for number in range(4):
        consul.put(f"locks/{number}")
        consul.delete(f"locks/{number}")
        assert consul.index("kv/config/?recurse") >= deleted > quiet


# Failures that must not cost a lock


def test_without_a_quorum_only_stale_reads_are_served(cluster, consul):
    cluster.leader_id = None
    assert consul.get("kv/config/?recurse").status_code == 404, "a cluster without keys has always said so"
    cluster.leader_id = "n1"
    session = consul.session()
    consul.put("a")
    cluster.leader_id = None
    for request in ("GET", "kv/a"), ("PUT", "kv/a"), ("PUT", f"session/renew/{session}"), ("PUT", "txn", []):
        response = consul.send(*request, x_artemis_timeout_ms="50")
        assert (response.status_code, response.text[:17]) == (500, "No cluster leader")
    assert consul.get("kv/a?stale").headers["x-consul-knownleader"] == "false"


@pytest.mark.parametrize("request_", [("GET", "kv/a?consistent"), ("PUT", "kv/a"), ("PUT", "session/renew/{}")])
def test_a_request_waits_through_an_election(cluster, consul, request_):
    session = consul.session()
    consul.put("a")

    async def run():
        cluster.leader_id = None
        asyncio.get_running_loop().call_later(0.06, setattr, cluster, "leader_id", "n1")
        return await consul.sending(request_[0], request_[1].format(session))

    assert asyncio.run(run()).status_code == 200


def test_a_holder_that_watches_a_member_learns_that_it_is_cut_off(cluster, consul, monkeypatch):
    monkeypatch.setattr(coordination, "LEADER_CHECK_S", 0.02)
    monkeypatch.setattr(coordination, "LEADER_WAIT_MS_MIN", 1)
    consul.put("a")
    path = f"kv/a?consistent&index={consul.index('kv/a')}"

    async def run():
        query = asyncio.ensure_future(consul.sending("GET", path))
        await until_async(consul.app.state.deps.layer.wakeups.waiting.total)
        cluster["n1"].cut_off, cluster["n1"].apply_lag_ms = True, 7_000
        return await asyncio.wait_for(query, 60)

    assert asyncio.run(run()).status_code == 500


def test_overload_is_a_status_that_holders_retry(cluster):
    consul = Consul(Api(cluster["n1"], HttpSettings(consul=True, rate_limits={"heartbeat": 1})).app)
    path = f"session/renew/{consul.session()}"
    assert {consul.send("PUT", path).status_code for _ in range(4)} == {200, 500}
    paths = "/v1/kv/a", "/v1/session/renew/1", "/v1/txn", "/v1/catalog/services"
    assert [refusal_response("full", each).status_code for each in paths] == [500, 500, 500, 503]


def test_a_retry_is_applied_once(cluster, consul):
    cluster["n1"].loses_answers = 1
    first, second = (consul.send("PUT", "kv/a?cas=0", x_artemis_request_id="r") for _ in range(2))
    assert (first.status_code, first.headers["x-artemis-outcome"], second.json()) == (500, "unknown", True)


# Permissions


@pytest.fixture
def secured():
    return Secured(http=SETTINGS, anonymous_read=("0.0.0.0/0",))


def client(secured, name, right="none", **prefixes):
    return Consul(secured.site.app, secured.admin.post("tokens/create", id=name, right=right, **prefixes)["token"])


def test_readers_without_a_prefix_get_empty_lists_and_no_key(secured):
    secured.admin.put("config/application/password", b"secret")
    for reader in Consul(secured.site.app), client(secured, "spring", "register"):
        for path in "kv/config/application/?recurse", "kv/config/application/?keys":
            response = reader.get(path)
            assert (response.status_code, response.headers["x-consul-index"]) == (404, "1")
            assert "read_keys" in response.headers["warning"]
        assert reader.get("kv/config/application/password").status_code == 403
        for request in ("PUT", "kv/a"), ("PUT", "session/create"), ("PUT", "txn", [kv("get-tree", "config/")]):
            assert reader.send(*request).status_code in (401, 403)
        node = {"Node": {"Verb": "delete", "Node": {"Node": "n1"}}}
        assert reader.send("PUT", "txn", [node]).status_code == (200 if reader.headers else 403)


def test_a_token_reaches_its_prefixes_and_sessions_only(secured):
    for key in "config/a/1", "config/b/1":
        secured.admin.put(key)
    own, other = client(secured, "a", write_keys=["config/a/"]), client(secured, "b", write_keys=["config/"])
    assert own.get("kv/config/?keys").json() == ["config/a/1"]
    assert (own.get("kv/config/a/1").status_code, own.get("kv/config/a/missing").status_code) == (200, 404)
    for path in "config/b/1", "config/b/missing", "config/b/1?raw", "config/b/1?index=9&wait=1m", "config/b/1?stale":
        response = own.get(f"kv/{path}")
        assert (response.status_code, response.text.startswith("Permission denied")) == (403, True)
    session = other.session()
    for method, path, body in (
        ("PUT", "kv/config/b/1", None),
        ("DELETE", "kv/config/?recurse", None),
        ("PUT", "txn", [kv("set", "config/a/1"), kv("check-index", "config/b/1", Index=1)]),
        ("PUT", "txn", [{"Node": {"Verb": "get", "Node": {"Node": "n1"}}}]),
        ("PUT", f"kv/config/a/1?acquire={session}", None),
        ("PUT", f"session/renew/{session}", None),
        ("PUT", f"session/destroy/{session}", None),
    ):
        assert own.send(method, path, body).status_code == 403, path
    assert (own.get("session/list").json(), own.is_alive(session)) == ([], True)


def test_the_audit_log_has_names_and_no_values(secured):
    consul = client(secured, "a", write_keys=[""])
    secured.audit.clear()
    session = consul.session()
    consul.put(f"a?acquire={session}", b"hunter2")
    consul.write("txn", [kv("set", "b", b"hunter2"), kv("delete-tree", "c/")])
    created, locked, transacted = secured.audit
    assert (created["session"], locked["keys"], locked["locked_by"]) == (session, ["a"], [session])
    assert (transacted["keys"], transacted["deleted_prefixes"]) == (["b"], ["c/"])
    logged = orjson.dumps(list(secured.audit)).decode() + repr(secured.site.node.proposed)
    assert "hunter2" not in logged
    assert encoded(b"hunter2") not in logged

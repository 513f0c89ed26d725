"""Keys over HTTP."""

from __future__ import annotations

import asyncio

import pytest

from artemis.api.common.coordination import limits
from artemis.coordination.commands import SetCoordinationQuota
from artemis.coordination.model import CoordinationQuota
from artemis.part import StateLimits
from jepsen_lite.waiting import until_async
from tests.support.coordination import Caller, encoded, succeeded
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2", limits=StateLimits(changes_max=20))


@pytest.fixture
def app(cluster):
    return Api(cluster["n1"]).app


@pytest.fixture
def caller(app):
    return Caller(app)


def put(key, value=b"v"):
    return {"op": "put", "key": key, "value": encoded(value)}


@pytest.mark.parametrize("value", [b"", bytes(range(256)), bytes(limits.KEY_VALUE_BYTES_MAX)], ids=len)
def test_a_value_comes_back_unchanged_from_a_node_that_lags(cluster, caller, value):
    cluster["n2"].follows = False
    revision = caller.put("ü/a b+&%", value, flags=2**64 - 1)["revision"]
    entry = Caller(Api(cluster["n2"]).app).get("keys/get", key="ü/a b+&%")["entry"]
    assert (entry["value"], entry["flags"], entry["revision"]) == (encoded(value), 2**64 - 1, revision)


def test_compare_and_swap(caller):
    first = caller.put("a", b"1", expected_revision=0)["revision"]
    assert caller.put("a", b"2", expected_revision=0)["failed"] == [{"index": 0, "revision": first}]
    retry = {"expected_revision": first, "headers": {"x-artemis-request-id": "r1"}}
    second = caller.put("a", b"3", **retry)
    assert second["succeeded"]
    assert caller.put("a", b"3", **retry) == second
    assert not caller.post("keys/delete", key="a", expected_revision=first)["succeeded"]
    entry = caller.get("keys/get", key="a")["entry"]
    assert (entry["value"], entry["create_revision"]) == (encoded(b"3"), first)


def test_a_transaction_is_fenced_by_a_lock(caller):
    session = caller.session()
    fence = [{"key": "a", "revision": 0}, {"lock": "l", "token": caller.acquire("l", session)["token"]}]
    assert caller.post("keys/transaction", conditions=fence, operations=[put("b"), put("c")])["succeeded"]
    caller.post("locks/release", name="l", session=session)
    caller.acquire("l", session)
    late = caller.post("keys/transaction", conditions=fence, operations=[put("a"), {"op": "delete", "prefix": "b"}])
    assert (late["failed"], caller.keys()) == ([{"index": 1, "revision": 0}], ["b", "c"])


def test_the_keys_of_a_session_end_with_it(cluster, caller):
    session = caller.session(5_000)
    caller.put("a", session=session)
    caller.put("b", session=session)
    caller.put("b")
    cluster.advance(5_300)
    assert caller.keys() == ["b"]
    assert caller.send("POST", "keys/put", key="a", value="", session=session).json()["code"] == "session-not-found"


def test_pages_fold_at_a_separator(caller):
    caller.post("keys/transaction", operations=[put(key) for key in ("p/a", "p/b/1", "p/b/2", "p/c", "p/d/1", "q")])
    rows, page = [], {"more": True, "next": ""}
    while page["more"]:
        page = caller.get("keys", prefix="p/", separator="/", limit=1, after=page["next"], values="false")
        rows += page["prefixes"] + [(entry["key"], entry["value"]) for entry in page["entries"]]
    assert rows == [("p/a", None), "p/b/", ("p/c", None), "p/d/"]


def test_a_page_is_bounded_in_size(caller):
    for key in "abc":
        caller.put(key, bytes(limits.KEY_VALUE_BYTES_MAX))
    page = caller.get("keys")
    assert (len(page["entries"]), page["next"]) == (2, "b")


def test_a_watch_gets_whole_transactions_and_is_not_compacted_by_other_keys(app, caller):
    since = caller.put("a/0")["revision"]

    async def watching():
        watch = asyncio.create_task(caller.sending("GET", "keys/watch", prefix="a/", since=since))
        await until_async(lambda: app.state.deps.layer.wakeups.waiting["prefix"])
        for _ in range(30):
            await caller.sending("POST", "keys/put", key="other", value="")
        assert not watch.done()
        await caller.sending("POST", "keys/transaction", operations=[put("a/1"), {"op": "delete", "key": "a/0"}])
        return succeeded(await watch)

    found = asyncio.run(watching())
    assert [(each["type"], each["key"], each["revision"]) for each in found["changes"]] == [
        ("put", "a/1", found["revision"]),
        ("delete", "a/0", found["revision"]),
    ]
    assert caller.get("keys/watch", prefix="a/", since=found["revision"], wait_ms=0)["changes"] == []
    for unknown in since, 10**9:
        response = caller.send("GET", "keys/watch", prefix="a/", since=unknown)
        assert (response.status_code, response.json()["code"]) == (410, "compacted")


@pytest.mark.slow
def test_writes_of_keys_and_locks_do_not_compact_a_service_watcher(caller):
    caller.register("orders", "1")
    session = caller.session()
    for _ in range(25):
        caller.put("a")
        caller.acquire("l", session)
        caller.post("locks/release", name="l", session=session)
    caller.register("orders", "2")
    assert len(caller.get("watch", since=0, wait=0)["changes"]) == 2


def test_a_full_store_refuses_whole_transactions_and_no_registration(cluster, caller):
    asyncio.run(cluster["n1"].propose(SetCoordinationQuota(CoordinationQuota(keys=2)), timeout_ms=1_000))
    caller.put("a")
    refused = caller.send("POST", "keys/transaction", operations=[put("b"), put("c")])
    assert (refused.status_code, refused.json()["code"], caller.keys()) == (409, "quota", ["a"])
    assert "quota_keys = 2" in refused.json()["message"]
    caller.post("keys/transaction", operations=[put("b"), put("c"), {"op": "delete", "key": "a"}])
    caller.register("orders", "1")


@pytest.mark.parametrize(
    ("path", "field", "body"),
    [
        ("put", "key", {"key": "", "value": ""}),
        ("put", "key", {"key": "k" * 1_025, "value": ""}),
        ("put", "value", {"key": "a", "value": encoded(bytes(limits.KEY_VALUE_BYTES_MAX + 1))}),
        ("put", "value", {"key": "a", "value": 5}),
        ("put", "flags", {"key": "a", "value": "", "flags": 2**64}),
        ("delete", "key", {}),
        ("delete", "key", {"key": "a", "prefix": "a"}),
        ("delete", "expected_revision", {"prefix": "a", "expected_revision": 1}),
        ("transaction", "operations", {"operations": [put("a")] * 129}),
        ("transaction", "operations", {"operations": [put("a", bytes(400_000))] * 3}),
        ("transaction", "operations[1].key", {"operations": [put("a"), put("\0")]}),
        ("transaction", "operations[0].value", {"operations": [{"op": "put", "key": "a"}]}),
        ("transaction", "conditions[0]", {"operations": [put("a")], "conditions": [{"key": "a"}]}),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_invalid_write_names_the_field_and_changes_nothing(cluster, caller, path, field, body):
    entries = len(cluster.log)
    response = caller.send("POST", f"keys/{path}", **body)
    assert (response.status_code, response.json()["message"].partition(":")[0]) == (400, field)
    assert (response.headers["x-artemis-outcome"], len(cluster.log)) == ("not-applied", entries)

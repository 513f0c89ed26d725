"""A view of keys reports changes, can be closed, and keeps its keys when the cluster is rebuilt."""

import asyncio
import gc
import threading
import weakref

import httpx
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.client import ArtemisClient, InvalidInput, KeyChange, KeyChanges, KeyEntry, KeyState, RetryPolicy
from artemis.client.coordination.key_watch import RebuildFilter, apply_changes
from artemis.client.testing import registry
from jepsen_lite.waiting import until, until_async

QUICK = RetryPolicy(budget_s=5, backoff_max_s=0.01, attempts_max=2)


@pytest.fixture
def running():
    with registry() as running:
        with running.client() as client:
            client.keys.put("shop/color", "blue")
        yield running


def values(view):
    return {name: entry.value.decode() for name, entry in view.items()}


def test_the_callback_gets_each_later_state_once_and_may_fail(running, caplog):
    seen = []

    def on_change(keys):
        seen.append(values(keys))
        raise RuntimeError("a bug of the application")

    with running.client() as client:
        view = client.keys.follow("shop/", on_change=on_change)
        assert client.keys.follow("shop/", on_change=on_change) is view
        assert client.keys.follow("shop/") is not view
        client.keys.put("other/key", "1")
        client.keys.put("shop/size", "9")
        until(lambda: seen)
        client.keys.delete("shop/color")
        until(lambda: seen, equals=[{"color": "blue", "size": "9"}, {"size": "9"}])
        with pytest.raises(InvalidInput, match="on_change"):
            client.keys.follow("shop/", on_change="reload")
    assert "a bug of the application" in caplog.text


def test_calls_of_an_async_callback_do_not_overlap(running):
    async def scenario():
        steps, may_end = [], asyncio.Event()

        async def on_change(keys):
            steps.append(values(keys)["color"])
            await may_end.wait()
            steps.append("done")

        async with running.async_client() as client, await client.keys.follow("shop/", on_change=on_change) as view:
            await client.keys.put("shop/color", "red")
            await until_async(lambda: steps)
            await client.keys.put("shop/color", "green")
            await client.keys.put("shop/color", "black")
            may_end.set()
            await until_async(lambda: steps, equals=["red", "done", "black", "done"])
        assert view.stale

    asyncio.run(scenario())


def test_a_shared_view_ends_with_its_last_user(running):
    with running.client() as client:
        view = client.keys.follow("shop/")
        with client.keys.follow("shop/") as shared:
            assert shared is view
        client.keys.put("shop/color", "red")
        until(lambda: values(view), equals={"color": "red"})
        assert not view.stale
        view.close()
        view.close()
        client.keys.put("shop/color", "green")
        assert values(client.keys.follow("shop/")) == {"color": "green"}
        assert (values(view), view.stale) == ({"color": "red"}, True)


def test_closed_views_are_freed(running):
    with running.client() as client:
        views = []
        for number in range(20):
            with client.keys.follow(f"shop/{number}/") as view:
                views.append(weakref.ref(view))
        del view
        # The long polls of a custom transport cannot be aborted, so end them with a change each.
        for number in range(20):
            client.keys.put(f"shop/{number}/key", "2")
        until(lambda: gc.collect() >= 0 and not any(each() is not None for each in views))


@pytest.mark.slow  # the long poll of the former registry runs to its end
def test_a_reset_of_the_test_registry_is_no_rebuild(running):
    with running.client() as client:
        view = client.keys.follow("shop/")
        running.reset()
        until(lambda: (len(view), view.stale), equals=(0, False))


class Clusters(httpx.BaseTransport):
    """One address, behind which a cluster can be replaced."""

    def __init__(self):
        self.rebuild({"shop/color": "blue"}, "first", revision=50)

    def rebuild(self, keys, cluster_id, revision):
        self.state = keys, cluster_id, revision

    def handle_request(self, request):
        keys, cluster_id, revision = self.state
        if request.url.path.endswith("/keys/watch"):
            threading.Event().wait(0.01)
            if int(request.url.params["since"]) == revision:
                body = {"revision": revision}
            else:
                return httpx.Response(410, json={"code": "compacted"}, headers={"x-artemis-cluster-id": cluster_id})
        else:
            entries = [KeyEntry(key, value.encode(), 1, 1) for key, value in keys.items()]
            body = {"revision": revision, "entries": entries}
        return httpx.Response(200, content=msgspec.json.encode(body), headers={"x-artemis-cluster-id": cluster_id})

    def client(self, directory):
        return ArtemisClient(["n1", "n2", "n3"], transport=self, policy=QUICK, cache_dir=directory)


@pytest.mark.parametrize("revision", [1, 50, 900])
def test_an_empty_rebuilt_cluster_leaves_the_keys_in_memory_and_on_disk(tmp_path, caplog, revision):
    clusters = Clusters()
    with clusters.client(tmp_path) as client:
        seen = []
        view = client.keys.follow("shop/", persist=True, on_change=seen.append)
        clusters.rebuild({}, "second", revision)
        until(lambda: "the cluster was rebuilt" in caplog.text)
        assert (values(view), view.stale, seen) == ({"color": "blue"}, True, [])
    with clusters.client(tmp_path) as client:
        view = client.keys.follow("shop/", persist=True)
        assert (values(view), view.stale) == ({"color": "blue"}, True)
        clusters.rebuild({"shop/size": "9"}, "second", revision + 1)
        until(lambda: (values(view), view.stale), equals=({"size": "9"}, False))
        clusters.rebuild({}, "second", revision + 2)
        until(lambda: (values(view), view.stale), equals=({}, False))


def test_keys_that_were_deleted_while_no_process_ran_are_gone(tmp_path):
    clusters = Clusters()
    with clusters.client(tmp_path) as client:
        client.keys.follow("shop/", persist=True)
    clusters.rebuild({}, "first", 51)
    with clusters.client(tmp_path) as client:
        view = client.keys.follow("shop/", persist=True)
        assert (values(view), view.stale) == ({}, False)
        # Nor is there anything to keep in a rebuild.
        clusters.rebuild({}, "second", 1)
        until(lambda: (view.revision, view.stale), equals=(1, False))


@given(st.lists(st.sampled_from(["put a", "put b", "delete a", "delete b", "rebuild", "compact", "idle"])))
def test_a_follower_has_the_keys_of_the_last_cluster_that_has_had_any(steps):
    cluster, followed, expected = {}, {}, {}
    rebuild, is_untouched = RebuildFilter(), False
    for revision, step in enumerate(steps, 1):
        verb, _, key = step.partition(" ")
        event = KeyChanges(revision)
        if verb == "rebuild":
            cluster, is_untouched = {}, True
        if verb in ("rebuild", "compact"):
            event = KeyState(revision, tuple(cluster.values()), "rebuilt" if verb == "rebuild" else "compacted")
        elif verb == "put" or key in cluster:
            entry = KeyEntry(key, b"", revision, revision) if verb == "put" else None
            event, is_untouched = KeyChanges(revision, (KeyChange(key, revision, entry),)), False
            apply_changes(cluster, event.changes)
        if not is_untouched:
            expected = dict(cluster)
        passed = rebuild.filter(event, had_keys=bool(followed))
        if isinstance(passed, KeyState):
            followed = {entry.key: entry for entry in passed.entries}
        elif passed is not None:
            apply_changes(followed, passed.changes)
        assert followed == expected
        assert rebuild.is_withholding == (followed != cluster)

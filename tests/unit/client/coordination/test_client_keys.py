"""Keys through both clients, and the examples of ``docs/coordination.md``, against the registry in memory."""

import asyncio
import re
from datetime import UTC, datetime

import pytest

import artemis.client
from artemis.client import ConditionFailed, Delete, InvalidInput, KeyState, LockLost, Put, RetryPolicy, Unavailable
from artemis.client.testing import registry
from jepsen_lite.waiting import until
from tests.support.paths import ROOT

PAGE = ROOT / "docs/coordination.md"
OUTPUTS = [
    "batch 0\nbatch 1\nbatch 2\n",
    "True\nFalse\n",
    "True\n",
    "b'40'\n['config/orders/maximum']\n",
]


@pytest.fixture
def running():
    with registry() as started:
        yield started


@pytest.fixture
def client(running):
    with running.client() as opened:
        yield opened


def test_the_examples_of_the_manual_run_as_they_stand(running, monkeypatch, capsys):
    monkeypatch.setattr(artemis.client, "ArtemisClient", lambda _nodes: running.client())
    blocks = re.findall(r"^```python\n(.*?)^```$", PAGE.read_text("utf-8"), re.MULTILINE | re.DOTALL)
    for block, output in zip(blocks, OUTPUTS, strict=True):
        exec(compile(block, PAGE.name, "exec"), {})
        assert capsys.readouterr().out == output


@pytest.mark.parametrize("key", ["a", "a b/../ü?x=1&y#z%41+", " "])
def test_keys_and_values_come_back_unchanged(client, key):
    value = bytes(range(256))
    revision = client.keys.put(key, value, flags=2**64 - 1)
    entry = client.keys.get(key)
    assert (entry.key, entry.value, entry.flags, entry.revision) == (key, value, 2**64 - 1, revision)
    assert client.keys.list(key) == (entry,)
    assert [client.keys.delete(key), client.keys.delete(key), client.keys.get(key)] == [True, False, None]


def test_representations_hide_values(client):
    client.keys.put("password", "hunter2")
    shown = [client.keys.get("password"), client.keys.follow(), Put("password", "hunter2"), next(client.keys.watch())]
    assert "hunter2" not in repr(shown)


def test_a_failed_condition_changes_nothing_and_names_the_key(client):
    revision = client.keys.put("a", b"1", expected_revision=0)
    with pytest.raises(ConditionFailed, match="'a' has revision") as raised:
        client.keys.transaction([Put("b", b"2"), Delete("a")], expected_revisions={"b": 0, "a": revision + 1})
    assert raised.value.revision == revision
    assert [entry.key for entry in client.keys.list()] == ["a"]


def test_a_former_holder_cannot_write(running, client):
    with pytest.raises(LockLost), client.lock("job") as lock:  # noqa: PT012
        client.keys.put("a", b"1", lock=lock)
        running.lose_lock("job")
        with pytest.raises(LockLost):
            client.keys.put("a", b"2", lock=lock)
        assert lock.wait_lost(60)
    assert client.keys.get("a").value == b"1"


def test_the_keys_of_a_session_end_with_it(client):
    with client.session() as session:
        client.keys.put("workers/1", b"", session=session)
        assert client.keys.get("workers/1").session == session.id
    assert (session.alive, client.keys.list()) == (False, ())


@pytest.mark.parametrize(
    ("key", "value"), [("", b""), (None, b""), ("\ud800", b""), ("a", 7), ("a", bytes(600_000))], ids=range(5)
)
def test_invalid_input_is_refused(client, key, value):
    with pytest.raises(InvalidInput, match=r"key|value"):
        client.keys.put(key, value)
    assert client.keys.list() == ()


def test_a_list_of_several_pages_shows_one_revision(running, client, monkeypatch):
    for key in "abcdef":
        client.keys.put(key, bytes(400_000))
    answer, moves = running.answer, [[Delete("a"), Put("z", b"moved")]]

    def move_between_pages(request, body):
        if "after" in request.url.params and moves:
            client.keys.transaction(moves.pop())
        return answer(request, body)

    monkeypatch.setattr(running, "answer", move_between_pages)
    assert "".join(entry.key for entry in client.keys.list()) == "bcdefz"


def test_a_watch_gives_the_state_and_then_each_change(client):
    client.keys.put("config/a", b"1")
    events = client.keys.watch("config/")
    state = next(events)
    assert isinstance(state, KeyState)
    client.keys.put("other", b"")
    revision = client.keys.transaction([Put("config/b", b"2"), Delete("config/a")])
    changes = next(event.changes for event in events if event.changes)
    assert {(each.key, each.revision, each.entry and each.entry.value) for each in changes} == {
        ("config/a", revision, None),
        ("config/b", revision, b"2"),
    }


def test_a_view_keeps_its_keys_through_an_outage_and_catches_up(running, client):
    client.keys.put("config/a", b"1")
    with running.client(policy=RetryPolicy(attempts_max=1, backoff_max_s=0.02)) as reader:
        view = reader.keys.follow("config/")
        before = view.snapshot()
        running.available = False
        with pytest.raises(Unavailable):
            reader.keys.follow("other/")
        assert view["a"].value == b"1"
        running.available = True
        client.keys.transaction([Put("config/b", b"2"), Delete("config/a")])
        until(lambda: list(view) == ["b"] and not view.stale)
        assert list(before) == ["a"]


def test_keys_work_with_asyncio(running):
    async def use():
        async with running.async_client() as client:
            view = await client.keys.follow("config/")
            await client.keys.put("config/a", "ü")
            await asyncio.to_thread(until, lambda: "a" in view)
            return view["a"].value

    assert asyncio.run(use()) == "ü".encode()


def test_the_example_of_versions_runs_as_it_stands(running, monkeypatch, capsys):
    monkeypatch.setattr(artemis.client, "ArtemisClient", lambda _nodes: running.client())
    exec(re.search(r"```python\n(.*?)```", (ROOT / "docs/key-versions.md").read_text("utf-8"), re.DOTALL)[1], {})
    assert capsys.readouterr().out == "b'50'\n1\n"


def test_dry_runs_change_nothing_and_a_follower_sees_an_undo_and_survives_a_purge(client):
    client.keys.put("k/a", b"1")
    view = client.keys.follow("k/")
    revision = client.keys.transaction([Delete("k/a"), Put("k/b", b"secret")])
    assert client.keys.delete_prefix("k/", dry_run=True) == 1
    steps = client.keys.undo(revision, dry_run=True).steps
    assert [(each.key, each.action) for each in steps] == [("k/a", "restore"), ("k/b", "delete")]
    until(lambda: list(view) == ["b"])
    client.keys.undo(revision)
    assert client.keys.purge("k/b") == 1
    until(lambda: list(view) == ["a"])
    assert [each.value for each in next(client.keys.watch("k/", since=0)).entries] == [b"1"]
    page = client.keys.history("k/a", exact=True, limit=2)
    assert len(client.keys.history("k/a", before=page.older).events) == 1


def test_a_prefix_is_restored_to_a_revision_or_a_time_with_a_zone(client):
    good = client.keys.put("k/a", b"good")
    client.keys.transaction([Put("k/a", b"wrong"), Put("k/b", b""), Put("k/held", b"", session=client.session())])
    view = client.keys.follow("k/")
    steps = client.keys.restore("k/", good, dry_run=True).steps
    assert [(each.key, each.action) for each in steps] == [("k/held", "skip"), ("k/a", "restore"), ("k/b", "delete")]
    result = client.keys.restore("k/", to=good)
    assert (result.restored, result.deleted, result.session_keys, result.undoable) == (1, 1, ("k/held",), "all")
    until(lambda: sorted(view) == ["a", "held"])
    assert client.keys.purge("k/a", dry_run=True) == client.keys.purge("k/a") == 2
    assert client.keys.restore("k/", datetime(2000, 1, 1, tzinfo=UTC)).deleted == 1
    for target in datetime(2000, 1, 1), "3", True:
        with pytest.raises(InvalidInput, match="to: must be a revision, or a datetime with a time zone"):
            client.keys.restore("k/", target)

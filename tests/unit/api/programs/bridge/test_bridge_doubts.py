"""The bridge and a Consul that hides or loses data. The slow cases run against the real Consul, with default deny."""

import asyncio
import json
import os
import subprocess
import sys

import httpx
import pytest

from artemis.api.programs.bridge.adapter import SourceError
from artemis.api.programs.bridge.consul import keys
from artemis.client import Put, testing
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged
from tests.support.consuls import MockConsul, MockNewerConsul, RealConsul

REAL = pytest.param(RealConsul, marks=[pytest.mark.slow, pytest.mark.needs("consul")])
ONE_VERSION = MockConsul, REAL
ALL_VERSIONS = MockConsul, MockNewerConsul, REAL
KEYS = {"key_prefixes": ("config/",)}


@pytest.fixture(autouse=True)
def _short_blocking_queries(monkeypatch):
    monkeypatch.setattr(keys, "WAIT_S", 0.05)


def reports(bridge, text):
    return any(text in line for line in bridge.status.describe())


async def has_keys(world, *names):
    await until_async(lambda: has_keys_now(world, *names))


async def has_keys_now(world, *names):
    return {key.removeprefix("config/") for key in await world.keys()} == set(names)


async def copied_keys(world, *names):
    """Start a bridge that has copied these keys."""
    for name in names:
        world.old.put_key(f"config/{name}", b"1")
    bridge = world.run(**KEYS)
    await until_async(lambda: includes_keys(world, names))
    await until_async(lambda: bridge.status.is_ready)
    return bridge


async def includes_keys(world, names):
    return {f"config/{name}" for name in names} <= (await world.keys()).keys()


def write_unrelated_keys(world):
    for number in range(60):
        world.old.put_key(f"other/{number}", b"1")


# Lost keys


@pytest.mark.ci_sample(4)
@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@pytest.mark.parametrize("loss", ["restart", "restore"])
@bridged(*ONE_VERSION)
async def test_keys_that_consul_has_lost_stay_although_others_write(world, loss, is_running):
    empty = world.old.snapshot()
    bridge = await copied_keys(world, "a", "b", "dir/c")
    if not is_running:
        await world.stop()
    if loss == "restart":
        world.old.lose_data()
    else:
        world.old.restore(empty)
    write_unrelated_keys(world)
    if not is_running:
        bridge = world.run(**KEYS)

    async def has_decided():
        return reports(bridge, "seems to have lost") or not await world.keys()

    await until_async(has_decided)
    await world.key_passes()
    assert await has_keys_now(world, "a", "b", "dir/c")
    report = await world.bridge(**KEYS).check()
    assert sum("seems to have lost" in line for line in report.blockers) == 3

    # A key that returns is a copy like any other.
    world.old.put_key("config/a", b"1")
    await world.key_passes()
    world.old.delete_key("config/a")
    world.old.put_key("other/0", b"2")
    await has_keys(world, "b", "dir/c")


@pytest.mark.slow
@bridged(*ONE_VERSION)
async def test_after_a_restore_deletions_arrive_and_lost_keys_outlive_a_takeover(world):
    await copied_keys(world, "a", "a10", "b")
    snapshot = world.old.snapshot()
    world.old.put_key("config/a1", b"1")
    await has_keys(world, "a", "a1", "a10", "b")
    world.old.restore(snapshot)
    write_unrelated_keys(world)
    await world.key_passes()
    assert await has_keys_now(world, "a", "a1", "a10", "b")
    await world.stop()
    world.old.delete_key("config/a10")  # its tombstone is below the prefix config/a1 too
    world.old.put_key("other/0", b"2")
    world.run(**KEYS)
    await has_keys(world, "a", "a1", "b")
    await world.key_passes()
    assert await has_keys_now(world, "a", "a1", "b")


@pytest.mark.slow
@pytest.mark.parametrize("is_last_write", [False, True], ids=["then a write", "as the last write"])
@bridged(*ONE_VERSION)
async def test_the_deletion_of_other_keys_after_a_restore_takes_no_lost_key_with_it(world, is_last_write):
    world.old.put_key("config/kept", b"1")
    snapshot = world.old.snapshot()
    lost = ["dir/a"] if is_last_write else ["a", "b", "c", "dir/a", "locks/a", "other/a"]
    await copied_keys(world, "kept", *lost)
    await world.stop()
    world.old.restore(snapshot)
    for name in "a/.lock", "b2", "cé", "dir/tmp", "locks/.lock", "other/ü":
        world.old.put_key(f"config/{name}", b"")
        world.old.delete_key(f"config/{name}")
    if not is_last_write:
        write_unrelated_keys(world)
    bridge = world.run(**KEYS)
    await until_async(lambda: reports(bridge, "seems to have lost"))
    await world.key_passes()
    assert await has_keys_now(world, "kept", *lost)


@pytest.mark.slow
@bridged(*ONE_VERSION)
async def test_deletions_arrive_whenever_they_were_made(world):
    left = {"a", "b", "c", "one/a", "one/b", "two/a", "two/b", "three/a", "y", "z"}
    await copied_keys(world, *left)
    for prefixes, is_last_write in [
        (["a"], True),
        (["b", "c"], False),
        (["one/"], True),
        (["two"], False),
        (["three/"], False),
    ]:
        await world.stop()
        for prefix in prefixes:
            world.old.delete_key(f"config/{prefix}", recurse=prefix not in left)
        if not is_last_write:
            world.old.put_key("other/a", repr(prefixes).encode())
        left = {name for name in left if not name.startswith(tuple(prefixes))}
        world.run(**KEYS)
        await has_keys(world, *left)
    await world.key_passes()
    world.old.delete_key("conf", recurse=True)  # leaves no tombstone below the prefix
    await has_keys(world)

    async def has_no_receipts():
        return not await world.client.keys.list("_bridge/")

    await until_async(has_no_receipts)


@pytest.mark.slow
@bridged(*ONE_VERSION)
async def test_an_emptied_prefix_looks_like_a_restore_until_the_next_write(world):
    await copied_keys(world, "a")
    await world.stop()
    world.old.delete_key("config/a")
    bridge = world.run(**KEYS)
    await until_async(lambda: reports(bridge, "the next change of any key"))
    assert await has_keys_now(world, "a")
    world.old.put_key("other/a", b"1")
    await has_keys(world)


@bridged(MockConsul)
async def test_the_receipts_of_version_0_4_0_still_mark_copies(world):
    for name in "abc":
        world.old.put_key(f"config/{name}", b"1")
    receipt = json.dumps({"prefix": "config/", "consul_index": world.old.snapshot().key_index})
    written = {"config/a": "1", "config/b": "1", "config/c": "1", "_bridge/test/0123": receipt}
    await world.client.keys.transaction([Put(key, value) for key, value in written.items()])
    world.old.delete_key("config/a")
    world.run(**KEYS)
    await has_keys(world, "b", "c")
    world.old.lose_data()
    write_unrelated_keys(world)
    await world.key_passes()
    assert await has_keys_now(world, "b", "c")


# Keys that were written in Artemis


@pytest.mark.slow
@bridged(MockConsul)
async def test_a_copy_that_was_written_with_its_own_value_survives_the_tidying_of_consul(world):
    await copied_keys(world, "native", "set", "cas", "txn", "untouched")
    revision = (await world.client.keys.get("config/cas")).revision
    await world.client.keys.put("config/native", b"1")
    async with httpx.AsyncClient(transport=world.consul_api(), base_url=testing.URL) as http:
        (await http.put("/v1/kv/config/set", content=b"1")).raise_for_status()
        assert (await http.put(f"/v1/kv/config/cas?cas={revision}", content=b"1")).json() is True
        operation = {"KV": {"Verb": "set", "Key": "config/txn", "Value": "MQ=="}}
        (await http.put("/v1/txn", json=[operation])).raise_for_status()
        # It is no copy any more, so the same write now changes nothing, as in Consul.
        own = await world.client.keys.get("config/set")
        await http.put("/v1/kv/config/set", content=b"1")
        assert await world.client.keys.get("config/set") == own
    world.old.delete_key("config/", recurse=True)
    await world.key_passes()
    assert await has_keys_now(world, "native", "set", "cas", "txn")


@pytest.mark.slow
@pytest.mark.parametrize("adopt", [False, True])
@bridged(MockConsul)
async def test_a_copy_that_was_applied_survives_the_tidying_of_consul(world, adopt):
    await copied_keys(world, "applied", "untouched")
    objects = {"keys": [{"key": "config/applied", "value": "1"}]}
    body = {"set": "team", "by": "ann", "adopt": adopt, "objects": objects}
    for changes in 1, 0:
        assert len((await world.client.request("/api/apply", body=body)).content["result"]["changes"]) == changes
    world.old.delete_key("config/", recurse=True)
    await world.key_passes()
    assert await has_keys_now(world, "applied")


@bridged(MockConsul)
async def test_check_lists_a_key_that_differs(world):
    await copied_keys(world, "a", "b")
    await world.client.keys.put("config/a", b"mine")
    await world.client.keys.put("config/b", b"1")
    report = await world.bridge(**KEYS).check()
    assert [line.partition(";")[0] for line in report.blockers] == [
        "key 'config/a': it was written in Artemis and differs"
    ]
    world.old.delete_key("config/a")
    report = await world.bridge(**KEYS).check()
    assert (report.can_switch_off, report.notes) == (True, [])


@pytest.mark.slow
@bridged(MockConsul)
async def test_check_fails_until_every_key_is_copied_or_left_behind(world):
    await copied_keys(world, "a")

    async def blockers(**settings):
        report = await world.bridge(**settings).check()
        assert report.can_switch_off == report.has_moved == (not report.blockers)
        return " ".join(report.blockers)

    assert "not copied: 'config/'; add --keys PREFIX" in await blockers()
    assert await blockers(**KEYS) == await blockers(left_key_prefixes=("",)) == ""
    for key in "other/", "other/a/1", "other/b/1":
        world.old.put_key(key, b"")
    assert "not copied: 'other/';" in await blockers(**KEYS)
    assert "not copied: 'other/b/';" in await blockers(**KEYS, left_key_prefixes=("other/a/",))
    assert await blockers(**KEYS, left_key_prefixes=("other/a/", "/other/b")) == ""


# Permissions


@pytest.mark.slow
@bridged(*ALL_VERSIONS)
async def test_check_fails_while_anything_may_be_hidden(world):
    async def check(*hidden):
        world.old.hide(*hidden)
        report = await world.bridge(**KEYS).check()
        return "" if report.can_switch_off else " ".join(report.blockers)

    assert await check() == ""
    # An older Consul reveals a rule for one name only to those who may read the rules.
    assert ('acl = "read"' in await check(("acl", None))) is not world.old.reports_filtering

    world.old.put_key("config/secret", b"1")
    assert "key_prefix" in await check(("key", None))
    assert await check(("key", "config/secret"))
    world.old.delete_key("config/secret")

    world.old.start("secret", "host")
    for hidden in ("service", None), ("service", "secret"), ("node", None), ("node", "host"):
        assert await check(hidden), hidden
    assert await check(("service", "secret"), ("acl", None))
    world.old.stop("secret", "host")

    assert await check() == ""
    world.old.open_session()
    assert "session_prefix" in await check(("session", None))


@bridged(*ALL_VERSIONS)
async def test_without_a_token_no_command_says_that_it_is_done(world):
    await world.start("web", "new", 2)
    world.run()
    await world.agree({"web/new": 2})
    await world.stop()
    world.old.has_token = False
    bridge = world.bridge(directions=("in",))
    await bridge.dry_run(pytest.fail)
    assert (reports(bridge, "may not read"), bridge.status.is_ready) == (True, False)
    assert not (await world.bridge().check()).has_moved
    with pytest.raises(SourceError, match="more may be left"):
        await world.bridge().clean()
    world.old.has_token = True
    assert await world.bridge().clean() == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("hidden", [("service", None), ("node", None), ("service", "web"), ("node", "a")], ids=str)
@bridged(*ALL_VERSIONS)
async def test_a_bridge_that_loses_permissions_removes_nothing_and_recovers(world, hidden):
    everyone = {"web/a": 1, "db/b": 2, "db/c": 3}
    for name, port in everyone.items():
        world.old.start(*name.split("/"), port)
    first = world.run()
    await world.agree(everyone)
    second = world.run()
    await until_async(lambda: first.status.is_ready and second.status.role == "standby")

    world.old.hide(hidden)
    world.old.start("web", "a", 4)  # so the cached service is read again
    await until_async(lambda: not first.status.is_ready, seconds=20)
    await world.polls()
    assert await world.listed() == everyone
    await world.stop(first)
    await until_async(lambda: second.status.role == "leader" and reports(second, "may not read"))
    await world.polls()
    assert (await world.listed(), second.status.is_ready) == (everyone, False)

    world.old.stop("db", "c")
    if hidden[1] is not None:  # it still sees that service
        await until_async(lambda: is_listed(world, {"web/a": 1, "db/b": 2}))
    world.old.hide()
    await world.agree({"web/a": 4, "db/b": 2})
    await until_async(lambda: second.status.is_ready)


async def is_listed(world, expected):
    return await world.listed() == expected


@pytest.mark.parametrize("hidden", [("service", "web"), ("node", "a")], ids=str)
@bridged(*ONE_VERSION)
async def test_the_cached_permissions_of_a_client_agent_are_no_proof(world, hidden):
    async def allow_everything(request):
        return httpx.Response(200, json=[{"Allow": True}]) if request.url.path.endswith("/authorize") else None

    world.old.start("web", "a", 1)
    bridge = world.run()
    await world.agree({"web/a": 1})
    world.old.fault = allow_everything
    world.old.hide(hidden)
    world.old.start("web", "a", 2)  # so the cached service is read again
    await until_async(lambda: not bridge.status.is_ready, seconds=20)
    await world.polls()
    assert await world.listed() == {"web/a": 1}


@bridged(*ALL_VERSIONS)
async def test_hidden_keys_stay_and_the_others_follow(world):
    bridge = await copied_keys(world, "a", "b", "c")
    world.old.hide(("key", "config/b"))
    world.old.delete_key("config/a")
    await has_keys(world, "b", "c")
    await until_async(lambda: not bridge.status.is_ready)
    world.old.hide(("key", None))
    world.old.delete_key("config/c")
    await until_async(lambda: reports(bridge, "2 not current"))
    assert (await has_keys_now(world, "b", "c"), bridge.status.is_ready) == (True, False)
    world.old.hide()
    await has_keys(world, "b")
    await until_async(lambda: bridge.status.is_ready)


@bridged(*ONE_VERSION)
async def test_the_write_of_a_hidden_key_is_not_taken_for_a_deletion(world):
    async def restore_permissions_after_the_listing(request):
        if request.url.path == "/v1/health/service/consul" and ("GET", "/v1/kv/config/") in world.old.requests:
            world.old.hide()

    empty = world.old.snapshot()
    await copied_keys(world, "dir/lost")
    await world.stop()
    world.old.restore(empty)
    world.old.put_key("config/dir/new", b"1")
    write_unrelated_keys(world)
    world.old.hide(("key", None))
    world.old.requests.clear()
    world.old.fault = restore_permissions_after_the_listing
    writes = []
    await world.bridge(**KEYS).dry_run(writes.append)
    assert writes == []


@pytest.mark.slow
@bridged(MockConsul)
async def test_a_standby_without_permissions_is_not_ready(world):
    world.old.hide(("service", None))
    async with world.client.lock("artemis-bridge/test"):
        standby = world.run()
        await until_async(lambda: reports(standby, "may not read"), seconds=20)
        assert not standby.status.is_ready
        world.old.hide()
        await until_async(lambda: standby.status.is_ready)
        await world.stop()


# Instances


@pytest.mark.slow
@bridged(*ONE_VERSION)
async def test_instances_that_a_restore_has_lost_stay_while_consul_settles(world):
    world.old.start("web", "a", 1)
    world.old.start("web", "b", 2)
    snapshot = world.old.snapshot()
    world.old.start("web", "c", 3)
    bridge = world.run(settle_s=3600)
    await world.agree({"web/a": 1, "web/b": 2, "web/c": 3})
    await world.polls()
    bridge.tenure.old._settled_at = 0
    world.old.restore(snapshot)
    world.old.start("web", "d", 4)  # the indexes are now higher than before
    await until_async(lambda: has_instance(world, "web/d"))
    await world.polls()
    assert await world.listed() == {"web/a": 1, "web/b": 2, "web/c": 3, "web/d": 4}
    await until_async(lambda: bridge._adapter._restores.period)
    await world.polls()
    world.old.stop("web", "a")
    await until_async(lambda: is_listed(world, {"web/b": 2, "web/c": 3, "web/d": 4}))


async def has_instance(world, name):
    return name in await world.listed()


@bridged(*ONE_VERSION)
async def test_an_address_with_a_trailing_dot_is_copied_in_both_directions(world):
    world.old.start("web", "old", 1, address="old.example.")
    await world.start("web", "new", 2, ip="new.example.", url="http://new.example.:2/")
    world.run()
    await asyncio.wait_for(world.agree({"web/old": 1, "web/new": 2}), 20)
    assert (await world.rows())["web/old"]["url"] == "http://old.example.:1/"


@pytest.mark.slow
def test_the_cases_with_the_real_consul_skip_without_it():
    command = [sys.executable, "-m", "pytest", "-n0", "-q", "-pno:cacheprovider", "-kRealConsul", __file__]
    done = subprocess.run(command, env=os.environ | {"PATH": ""}, capture_output=True, text=True, check=False)
    assert (done.returncode, "needs consul on PATH" in done.stdout) == (0, True), done.stdout

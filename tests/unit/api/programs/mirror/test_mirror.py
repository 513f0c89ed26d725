"""What the bridge and the Kubernetes sync share: conditional and fenced writes, adoption, and standby."""

import asyncio
import base64
import time
from email.utils import formatdate

import httpx
import pytest

from artemis.api.programs.mirror import leadership as leadership_module
from artemis.api.programs.mirror.backoff import RETRY_AFTER_S_MAX, Backoff, retry_after_s
from artemis.api.programs.mirror.leadership import Leadership
from artemis.api.programs.mirror.reconciler import TAKEN, Owned, Reconciler
from artemis.api.programs.mirror.registry import Registry, Write, instance_of
from artemis.api.programs.mirror.status import BaseStatus
from artemis.client import AsyncArtemisClient, Instance, LockLost, RetryPolicy, testing
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.model import ForeignRegistration
from jepsen_lite.waiting import until_async
from tests.support.bridge import in_memory, set_session_quota


def web(name, **fields):
    return Instance(**{"service_id": "web", "instance_id": name, "url": "http://127.0.0.1:1/", **fields})


def mine(name, **fields):
    return web(name, metadata={"owner": "mirror"}, **fields)


def new_status():
    return BaseStatus("test", ["in"], ["registry"], ["registry"])


async def rows(client):
    return {row["instance_id"]: row async for row in Registry(client).rows("mirror/instances")}


async def new_reconciler(client):
    reconciler = Reconciler(Registry(client), new_status(), "in", 60)
    found = [row for row in (await rows(client)).values() if row.get("metadata")]
    reconciler.adopt(Owned(instance_of(row), row["lease_epoch"], row["lease_ttl_ms"]) for row in found)
    return reconciler


def keyed(*instances):
    return {each.key: each for each in instances}


class Altered(httpx.AsyncBaseTransport):
    """Responds with a status to the paths that contain some text."""

    def __init__(self, memory, status, *texts):
        self.inner, self.status, self.texts = testing._Transport(memory), status, texts

    async def handle_async_request(self, request):
        if any(text in request.url.path for text in self.texts):
            return httpx.Response(self.status, json={"message": "no"})
        return await self.inner.handle_async_request(request)

    def client(self):
        return AsyncArtemisClient([testing.URL], transport=self, policy=RetryPolicy(attempts_max=2))


@in_memory
async def test_an_instance_of_somebody_else_is_never_replaced_renewed_or_removed(memory, client):
    reconciler = await new_reconciler(client)
    await reconciler.write(keyed(mine("changed"), mine("removed"), mine("renewed")))
    others = [web(name) for name in ("changed", "removed", "renewed", "added")]
    await Registry(client).register([Write(each, None) for each in others], 30_000)
    before = await rows(client)
    memory.advance(20)
    await reconciler.write(keyed(mine("changed", port=1), mine("renewed"), mine("added")))
    assert reconciler.rejected[web("added").key].why == TAKEN
    await reconciler.renew()
    assert (await rows(client), reconciler.owned) == (before, {})
    memory.advance(11)
    assert await rows(client) == {}


@in_memory
async def test_kept_instances_are_renewed_but_never_registered_again(memory, client):
    await (await new_reconciler(client)).write(keyed(mine("a"), mine("b")))
    reconciler = await new_reconciler(client)
    await Registry(client).unregister([Write(mine("b"), None)])
    memory.advance(50)
    await reconciler.renew()
    await reconciler.write({}, keep=lambda _: True)
    memory.advance(50)
    assert list(await rows(client)) == ["a"]


@in_memory
async def test_a_bad_instance_is_rejected_alone(memory, client):
    consul = Registration(CatalogNode("n", "127.0.0.1"), Service("a", "web"), (Check("c", status="passing"),))
    other = Registration(CatalogNode("n", "127.0.0.1"), Service("a", "other"))
    writes = [
        Write(web("good"), 0, consul.encode()),
        Write(web("large", metadata={"a": "x" * 70_000}), 0),
        Write(web("huge", metadata={"a": "x" * 3_000_000}), 0),
        Write(web("port", port=70_000), 0),
        Write(web("name"), 0, other.encode()),
        Write(web("consul"), 0, ForeignRegistration("consul", b"\xc1")),
        Write(web("eureka"), 0, ForeignRegistration("eureka", b"[")),
        Write(web("unknown"), 0, ForeignRegistration("unknown", b"")),
    ]
    results = await Registry(client).register(writes, 60_000)
    assert [key.instance_id for key, result in results.items() if result.error is None] == ["good"]
    ((name, row),) = (await rows(client)).items()
    assert (name, base64.b64decode(row["native"]["data"])) == ("good", consul.encode().data)


@in_memory
async def test_the_heartbeat_of_a_moved_java_client_does_not_renew_its_copy(memory, client):
    registry = Registry(client)
    results = await registry.register(
        [Write(web("a"), 0, ForeignRegistration("copy", b"")), Write(web("b"), 0)], 60_000
    )
    keys = [{"region_id": "", "service_id": "web", "instance_id": name} for name in "ab"]
    reply = await client.request("/api/registry/heartbeat", body={"instance_keys": keys}, changes=False)
    assert [row["instance_id"] for row in reply.content["failed_instance_keys"]] == ["a"]
    body = {"instances": [{"service_id": "web", "instance_id": "a", "url": "http://127.0.0.1:1/"}]}
    reply = await client.request("/api/registry/heartbeat", body=body, changes=False)
    assert reply.content["failed_instances"][0]["error_code"] == "data-not-found"
    assert await registry.renew([Write(web("a"), results[web("a").key].epoch)]) == set()


class Replica:
    def __init__(self, client):
        self.status, self.is_working = new_status(), False
        self.leadership = Leadership(client, "test", self.status, 120)
        self.registry = Registry(client, self.leadership)
        self.task = asyncio.create_task(self.leadership.run(self.work))

    async def work(self):
        self.is_working = True
        try:
            await asyncio.Event().wait()
        finally:
            self.is_working = False

    async def stop(self):
        self.task.cancel()
        await asyncio.wait([self.task])


@pytest.mark.slow
@in_memory
async def test_a_standby_takes_over_and_the_replaced_process_cannot_write(memory, client):
    first = Replica(client)
    await until_async(lambda: first.is_working)
    second = Replica(client)
    await until_async(lambda: second.status.role == "standby")
    assert (second.is_working, second.status.is_ready) == (False, True)
    await first.registry.register([Write(web("a"), 0)], 60_000)

    fence = first.leadership.check()
    await asyncio.to_thread(memory.lose_lock, "test")
    await until_async(lambda: second.is_working and first.status.role == "standby")
    assert not first.is_working
    with pytest.raises(LockLost, match="does not hold"):
        await first.registry.renew([Write(web("a"), None)])
    first.leadership.check = lambda: fence  # as if it had been paused after the check
    for write in (
        first.registry.register([Write(web("b"), 0)], 60_000),
        first.registry.unregister([Write(web("a"), None)]),
    ):
        with pytest.raises(LockLost, match="has taken over"):
            await write
    assert list(await rows(client)) == ["a"]

    await second.stop()  # the clock of this registry stands still, so only a release frees the lock
    await until_async(lambda: first.is_working)
    await first.stop()


@in_memory
async def test_a_replica_without_locks_works_alone_until_it_can_wait(memory, client, monkeypatch):
    monkeypatch.setattr(leadership_module, "ALONE_RETRY_S", 0.02)
    transport = Altered(memory, 403, "/sessions/")
    async with transport.client() as limited, client.lock("test"):
        replica = Replica(limited)
        await until_async(lambda: replica.is_working)
        await replica.registry.register([Write(web("a"), 0)], 60_000)
        assert "[!]alone: works without the lock" in replica.status.describe()[-1]
        transport.texts = ()
        await until_async(lambda: replica.status.role == "standby")
        assert not replica.is_working
        await replica.stop()
    assert list(await rows(client)) == ["a"]


@in_memory
async def test_an_outage_is_no_reason_to_work_alone(memory, client):
    async with Altered(memory, 503, "/").client() as cut_off:
        replica = Replica(cut_off)
        await until_async(lambda: replica.status.problems("in"))
        assert (replica.is_working, replica.status.is_ready) == (False, False)
        await replica.stop()


@pytest.mark.slow
@in_memory
async def test_a_full_quota_of_sessions_is_no_reason_to_work_alone(memory, client):
    await asyncio.to_thread(set_session_quota, memory, 1)
    leader = Replica(client)
    await until_async(lambda: leader.is_working)
    async with memory.async_client() as other:
        standby = Replica(other)
        await until_async(lambda: standby.is_working or standby.status.problems("in"))
        assert (standby.is_working, standby.status.is_ready) == (False, False)
        assert "quota_sessions" in standby.status.problems("in")[0].message
        await asyncio.to_thread(set_session_quota, memory, 10)
        await until_async(lambda: standby.status.role == "standby" and standby.status.is_ready)
        await standby.stop()
    await leader.stop()


@pytest.mark.parametrize(("path", "works"), [("/sessions/", True), ("/", False)], ids=["anonymous", "wrong token"])
@in_memory
async def test_anonymous_access_works_alone_and_a_wrong_token_does_not(memory, client, path, works):
    async with Altered(memory, 401, path).client() as limited:
        replica = Replica(limited)
        await until_async(lambda: replica.is_working or replica.status.problems("in"))
        assert replica.is_working is works
        await replica.stop()


def test_backoff_grows_to_its_bound_and_honours_retry_after():
    backoff = Backoff(1, 8)
    assert all(most / 2 <= backoff.delay_s() <= most for most in (1, 2, 4, 8, 8))
    backoff.reset()
    assert backoff.delay_s(30) == 30
    assert backoff.delay_s() <= 2


def test_retry_after_is_limited_and_a_date_counts_from_the_local_clock():
    assert retry_after_s("3600") == RETRY_AFTER_S_MAX
    assert 20 < retry_after_s(formatdate(time.time() + 50, usegmt=True)) <= 50

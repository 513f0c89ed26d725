"""Locks and campaigns of both clients, against the registry in memory."""

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from artemis.client import ClientClosed, Instance, InvalidInput, LockLost, LockTimeout, RetryPolicy, Unavailable
from artemis.client.runtime.base import Environment
from artemis.client.testing import _Transport, registry
from jepsen_lite.waiting import until
from tests.support.forks import holds_in_child


@pytest.fixture
def running():
    with registry() as started:
        yield started


@pytest.fixture
def client(running):
    with running.client() as opened:
        yield opened


def instance(name):
    return Instance(service_id="Orders", instance_id=name, url=f"http://{name}.test/")


def claims(client, name="job"):
    listed = client.request("/api/locks", {"name": name}).content["locks"]
    return [(each["session_name"], each["state"]) for lock in listed for each in (*lock["holders"], *lock["waiters"])]


def sessions(client):
    return client.request("/api/sessions").content["sessions"]


def test_waiters_are_served_in_order_with_increasing_tokens(client):
    served = []

    def contend(name):
        with client.lock("job", owner=name) as lock:
            served.append((name, lock.token))

    threads = [threading.Thread(target=contend, args=(name,)) for name in "abc"]
    with client.lock("job") as first:
        for count, thread in enumerate(threads, 2):
            thread.start()
            until(lambda count=count: len(claims(client)) == count)
        assert served == []
    for thread in threads:
        thread.join()
    assert [name for name, _ in served] == ["a", "b", "c"]
    assert first.token < served[0][1] < served[1][1] < served[2][1]
    assert (first.held, sessions(client)) == (False, [])


@pytest.mark.parametrize("timeout_s", [0, 0.05])
def test_a_contender_that_gives_up_leaves_nothing_behind(client, timeout_s):
    with client.lock("job", owner="holder"):
        with pytest.raises(LockTimeout, match="'job'"), client.lock("job", timeout_s=timeout_s):
            pass
        assert (claims(client), len(sessions(client))) == ([("holder", "held")], 1)


def test_a_semaphore_has_as_many_holders_as_its_limit(client):
    locks = [client.lock("job", limit=2, timeout_s=0) for _ in range(3)]
    assert [lock.acquire() for lock in locks] == [True, True, False]
    locks[0].release()
    assert locks[2].acquire()


def test_a_holder_knows_its_deadline_without_the_network(running):
    skipped_s = 0.0
    with running.client(runtime=Environment(clock=lambda: time.monotonic() + skipped_s)) as client:
        began = time.monotonic()
        with pytest.raises(LockLost), client.lock("job", ttl_ms=1_000_000) as lock:  # noqa: PT012
            assert began + 1000 <= lock.deadline <= time.monotonic() + 1000
            running.available = False
            skipped_s = 800.0
            assert lock.held
            skipped_s = 901.0
            assert (lock.held, lock.lost_reason) == (False, "no renewal was acknowledged in time")
            running.available, skipped_s = True, 0.0
            assert not lock.held, "a loss is final"


def test_the_deadline_counts_from_when_a_renewal_was_sent(running, monkeypatch):
    sent, answer = [], running.answer

    def record(request, body):
        if request.url.path.endswith("/renew"):
            sent.append(time.monotonic())
        return answer(request, body)

    monkeypatch.setattr(running, "answer", record)
    with running.client() as client, client.lock("job", ttl_ms=2_000) as lock:
        first = lock.deadline
        until(lambda: lock.deadline > first)
        assert lock.deadline <= sent[-1] + 2


def test_a_revoked_holder_is_told_and_its_successor_waits_for_the_release(client):
    with pytest.raises(LockLost), client.lock("job", ttl_ms=600_000) as lock:  # noqa: PT012
        client.request("/api/locks/revoke", body={"name": "job"})
        assert lock.wait_lost(30)
        assert lock.lost_reason == "an operator revoked it"
        assert not client.lock("job", timeout_s=0).acquire()
    assert client.lock("job", timeout_s=0).acquire()


def test_a_waiter_whose_session_expired_joins_the_queue_again(running, client):
    waiter = client.lock("job", ttl_ms=60_000)
    thread = threading.Thread(target=waiter.acquire)
    with client.lock("job", ttl_ms=600_000):
        thread.start()
        until(lambda: len(claims(client)) == 2)
        before = {each["id"] for each in sessions(client)}
        running.advance(61)
        until(lambda: len(claims(client)) == 2)
        assert {each["id"] for each in sessions(client)} != before
        assert not waiter.held
    thread.join()
    assert waiter.held


def test_an_acquisition_with_an_unknown_outcome_leaves_no_lock(running, client, monkeypatch):
    answer = running.answer

    def lose_the_response(request, body):
        response = answer(request, body)
        if request.url.path.endswith("/acquire"):
            response.result()
            raise httpx.ReadError("lost", request=request)
        return response

    monkeypatch.setattr(running, "answer", lose_the_response)
    with running.client(policy=RetryPolicy(attempts_max=2)) as unlucky, pytest.raises(Unavailable):
        unlucky.lock("job").acquire()
    assert claims(client) == []


def test_closing_the_client_releases_its_locks_and_ends_its_waits(running, client):
    other, errors = running.client(), []

    def wait():
        with pytest.raises(ClientClosed) as raised:
            other.lock("job").acquire()
        errors.append(raised.value)

    held = other.lock("job")
    held.acquire()
    thread = threading.Thread(target=wait)
    thread.start()
    until(lambda: len(claims(client)) == 2)
    other.close()
    thread.join()
    assert (held.held, len(errors), claims(client)) == (False, 1, [])


def test_a_lock_that_is_granted_while_its_client_closes_is_not_entered(running, client, monkeypatch):
    closing, holder = running.client(), client.lock("job")
    holder.acquire()
    release = closing._parts.coordinator.release

    async def release_after_the_grant(given_up):
        holder.release()
        until(acquisition.done)
        await release(given_up)

    monkeypatch.setattr(closing._parts.coordinator, "release", release_after_the_grant)
    with ThreadPoolExecutor() as pool:
        acquisition = pool.submit(closing.lock("job").acquire)
        until(lambda: closing._parts.coordinator._owned)
        closing.close()
    assert isinstance(acquisition.exception(), ClientClosed)
    assert claims(client) == []


@pytest.mark.parametrize(
    ("arguments", "field"),
    [({"name": 7}, "name"), ({"name": ""}, "name"), ({"ttl_ms": 1.5}, "ttl_ms"), ({"timeout_s": -1}, "timeout_s")],
)
def test_invalid_arguments_name_the_field(client, arguments, field):
    with pytest.raises(InvalidInput) as raised:
        client.lock(**{"name": "job", **arguments}).acquire()
    assert (raised.value.field, sessions(client)) == (field, [])


def lose(running, lock):
    running.lose_lock(lock.name)
    assert lock.wait_lost(60)


@pytest.mark.parametrize("timeout_s", [None, 0])
@pytest.mark.parametrize("is_released", [False, True])
def test_a_block_that_has_lost_its_lock_raises_at_its_end(running, client, timeout_s, is_released):
    handle = client.lock("job", timeout_s=timeout_s)
    with pytest.raises(LockLost, match="'job' was lost: it was taken away by force"), handle as lock:  # noqa: PT012
        lose(running, lock)
        if is_released:
            lock.release()
    with handle as lock:  # the loss belongs to the earlier block, and an early release is none
        assert lock.held
        if is_released:
            lock.release()


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt, SystemExit])
def test_a_lost_lock_does_not_hide_the_exception_of_its_block(running, client, error):
    with pytest.raises(error), client.lock("job") as lock:  # noqa: PT012
        lose(running, lock)
        raise error


@pytest.mark.parametrize("lost", ["outer", "inner"])
def test_of_nested_blocks_the_one_that_has_lost_raises_and_both_release(running, client, lost):
    with pytest.raises(LockLost, match=lost), client.lock("outer") as outer, client.lock("inner") as inner:
        lose(running, outer if lost == "outer" else inner)
    assert client.request("/api/locks").content["locks"] == []


def test_with_asyncio_a_lost_lock_cancels_the_body(running):
    async def hold():
        async with running.async_client() as client:
            with pytest.raises(LockLost, match="by force"):  # noqa: PT012
                async with client.lock("job"):
                    running.lose_lock("job")
                    await asyncio.sleep(60)
            assert asyncio.current_task().cancelling() == 0
            # Neither an early release nor the body's own timeout is a loss.
            with pytest.raises(TimeoutError):  # noqa: PT012
                async with client.lock("job") as lock:
                    await lock.release()
                    await asyncio.wait_for(asyncio.Event().wait(), 0.01)

    asyncio.run(hold())


def test_with_asyncio_a_cancelled_waiter_leaves_the_queue(running, client):
    async def cancel():
        async with running.async_client() as waiter:
            task = asyncio.create_task(waiter.lock("job").acquire())
            await asyncio.to_thread(until, lambda: len(claims(client)) == 2)
            task.cancel()
            await asyncio.wait({task})
            assert claims(client) == [("holder", "held")]

    with client.lock("job", owner="holder"):
        asyncio.run(cancel())


def test_a_drained_primary_is_deposed_before_its_successor_is_elected(client):
    events, orders = [], client.follow("orders")

    def compete(name):
        return client.campaign(
            client.register(instance(name)),
            on_elected=lambda campaign: events.append((name, campaign.token)),
            on_deposed=lambda: events.append((name, None)),
        )

    first = compete("a")
    until(lambda: events)
    second = compete("b")
    until(lambda: orders.primary is not None and len(claims(client, "primary/orders")) == 2)
    assert (orders.primary.instance_id, int(orders.primary.metadata["primary_token"])) == ("a", first.token)
    client.pull_out(instance("a"), by="ann", reason="a test")
    until(lambda: len(events) == 3 and orders.primary is not None and orders.primary.instance_id == "b")
    assert events[1:] == [("a", None), ("b", second.token)]
    assert not first.is_primary
    second.resign()
    assert events[3:] == [("b", None)]


def test_a_campaign_ends_with_its_registration(client):
    registration = client.register(instance("a"))
    campaign = client.campaign(registration)
    until(lambda: orders_primary(client) == "a" and campaign.is_primary)
    registration.unregister()
    until(lambda: not sessions(client))
    client.register(instance("a"))
    assert orders_primary(client) is None


def orders_primary(client):
    listed = client.request("/api/primaries").content["primaries"]
    return listed[0]["instance_id"] if listed else None


def test_an_instance_that_fails_to_start_does_not_stay_the_primary(running, caplog):
    with running.client(policy=RetryPolicy(backoff_max_s=0.05)) as client:
        client.campaign(client.register(instance("a")), on_elected=lambda: 1 / 0)
        until(lambda: "on_elected raised" in caplog.text)
        healthy = client.campaign(client.register(instance("b")))
        until(lambda: healthy.is_primary)


def test_with_asyncio_on_elected_is_cancelled_before_on_deposed_runs(running):
    events = []

    async def compete():
        elected = asyncio.Event()

        async def serve():
            elected.set()
            try:
                await asyncio.sleep(60)
            finally:
                events.append("stopped")

        async with running.async_client() as client:
            registration = await client.register(instance("a"))
            await client.campaign(registration, on_elected=serve, on_deposed=lambda: events.append("deposed"))
            await elected.wait()

    asyncio.run(compete())
    assert events == ["stopped", "deposed"]


def test_a_campaign_that_resigns_while_its_session_is_created_is_not_elected(running, client, monkeypatch):
    events = []
    created, resigning = asyncio.Event(), asyncio.Event()
    send = _Transport.handle_async_request

    async def delay_the_session(transport, request):
        response = await send(transport, request)
        if request.url.path.endswith("/sessions/create"):
            created.set()
            await resigning.wait()
        return response

    monkeypatch.setattr(_Transport, "handle_async_request", delay_the_session)

    async def compete():
        async with running.async_client() as candidate:
            registration = await candidate.register(instance("a"))
            campaign = await candidate.campaign(registration, on_elected=lambda: events.append("elected"))
            await created.wait()
            resigning.set()  # the response is delivered when this task next waits, which is inside resign
            await campaign.resign()
            assert (events, sessions(client)) == ([], [])

    asyncio.run(compete())


def test_with_asyncio_a_body_that_never_awaits_still_learns_of_the_loss(running):
    skipped_s = 0.0

    async def hold():
        nonlocal skipped_s
        async with running.async_client(runtime=Environment(clock=lambda: time.monotonic() + skipped_s)) as client:
            with pytest.raises(LockLost, match="in time"):
                async with client.lock("job"):
                    skipped_s = 60.0

    asyncio.run(hold())


@pytest.mark.slow
def test_a_forked_child_leaves_the_campaign_to_its_parent(client):
    campaign = client.campaign(client.register(instance("a")))
    until(lambda: campaign.is_primary)

    def resigns():
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        campaign.resign()
        return campaign.lock.lost_reason == "it belongs to the parent process"

    assert holds_in_child(resigns)
    assert campaign.is_primary

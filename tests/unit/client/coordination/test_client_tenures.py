"""A lock excludes the application's work: handles of past tenures, other threads, closing, and suspend."""

import asyncio
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from multiprocessing.pool import ThreadPool

import pytest

from artemis.client import Instance, InvalidInput, LockLost
from artemis.client.testing import registry
from jepsen_lite.waiting import until
from tests.support.forks import holds_in_child

LONG_MS = 600_000


@pytest.fixture
def running():
    with registry() as started:
        yield started


@pytest.fixture
def client(running):
    with running.client() as opened:
        yield opened


@pytest.fixture
def other_thread():
    """Runs a function in one other thread, and returns its result."""
    with ThreadPoolExecutor(1) as pool:
        yield lambda function, *arguments: pool.submit(function, *arguments).result(60)


def instance(name):
    return Instance(service_id="orders", instance_id=name, url=f"http://{name}.test/")


def is_taken(client):
    return bool(client.request("/api/locks", {"name": "job"}).content["locks"])


def move_primary(client, to):
    until(lambda: client.request("/api/primaries").content["primaries"][0]["candidates"])
    client.request("/api/primaries/move", body={"service_id": "orders"})
    until(lambda: to.is_primary)


# Handles of past tenures


def test_a_worker_of_an_earlier_term_cannot_overwrite_the_update_of_another_primary(client):
    a = client.campaign(client.register(instance("a")))
    kept = a.lock  # possibly before the election
    until(lambda: a.is_primary)
    client.keys.put("state", "of a", lock=kept)
    b = client.campaign(client.register(instance("b")))
    move_primary(client, b)
    client.keys.put("state", "of b", lock=b.lock)
    with pytest.raises(LockLost):
        client.keys.put("state", "between terms", lock=a.lock)
    move_primary(client, a)

    with pytest.raises(LockLost):
        client.keys.put("state", "outdated", lock=kept)
    kept.release()
    assert client.keys.get("state").value == b"of b"
    assert (kept.held, kept.lost_reason, a.lock.held) == (False, "an operator moved the primary", True)
    assert kept.token < b.lock.token < a.lock.token


def test_the_handle_of_a_with_statement_belongs_to_its_tenure(client):
    lock = client.lock("job")
    with lock as first:
        pass
    with lock as second:
        with pytest.raises(LockLost):
            client.keys.put("state", "outdated", lock=first)
        first.release()
        assert (first.held, second.held, lock.held) == (False, True, True)
        second.release()
        assert second.acquire()
        client.keys.put("state", "current", lock=second)
    assert not is_taken(client)


def test_the_lock_of_a_blocking_campaign_waits_for_its_loss(running, client):
    campaign = client.campaign(client.register(instance("a")), ttl_ms=LONG_MS)
    until(lambda: campaign.is_primary)
    lock = campaign.lock
    assert lock.wait_lost(0.01) is False
    running.lose_lock("primary/orders")
    assert lock.wait_lost() is True


def test_releasing_the_lock_of_a_campaign_frees_it_only_after_on_deposed(client):
    deposed, stopped = threading.Event(), threading.Event()
    a = client.campaign(client.register(instance("a")), on_deposed=lambda: (deposed.set(), stopped.wait(60)))
    until(lambda: a.is_primary)
    b = client.campaign(client.register(instance("b")))
    until(lambda: client.request("/api/primaries").content["primaries"][0]["candidates"])
    a.lock.release()
    assert deposed.wait(60)
    assert client.request("/api/primaries").content["primaries"][0]["instance_id"] == "a"
    stopped.set()
    until(lambda: b.is_primary)


# Closing the client


@pytest.mark.slow
@pytest.mark.parametrize("how", ["with", "acquire"])
def test_closing_the_client_does_not_free_the_lock_of_another_thread(running, client, other_thread, how):
    closing = running.client()
    lock = closing.lock("job", ttl_ms=LONG_MS)
    other_thread(lock.__enter__ if how == "with" else lock.acquire)
    closing.close()
    assert (lock.held, lock.lost_reason, is_taken(client)) == (False, "the client was closed", True)
    with pytest.raises(LockLost) if how == "with" else nullcontext():
        other_thread(lock.__exit__ if how == "with" else lock.release)
    assert not is_taken(client)


@pytest.mark.slow
def test_a_lock_that_its_holder_never_releases_expires_after_the_client_is_closed(running, client, other_thread):
    with running.client() as closing:
        other_thread(closing.lock("job", ttl_ms=60_000).acquire)
    running.advance(61)
    assert not is_taken(client)


@pytest.mark.sample(1)
@pytest.mark.parametrize("has_other_thread", [False, True])
def test_closing_frees_the_lock_of_an_ended_thread_unless_another_may_have_it(
    running, client, monkeypatch, has_other_thread
):
    of_pytest = set(threading.enumerate()) - {threading.current_thread()}
    monkeypatch.setattr(threading, "enumerate", lambda listed=threading.enumerate: set(listed()) - of_pytest)
    with ThreadPoolExecutor(1) as pool, running.client() as closing:
        lock = closing.lock("job")
        in_new_thread(lock.acquire)
        if has_other_thread:
            pool.submit(lambda: None)
    assert is_taken(client) == has_other_thread
    lock.release()


def test_closing_the_client_inside_a_with_statement_frees_the_lock_at_its_end(running, client):
    closing = running.client()
    with pytest.raises(LockLost, match="the client was closed"), closing.lock("job"):  # noqa: PT012
        closing.close()  # as a signal handler would
        assert is_taken(client)
    assert not is_taken(client)


def test_with_asyncio_closing_the_client_lets_the_body_clean_up_under_the_lock(running, client):
    async def main():
        entered, was_taken = asyncio.Event(), []

        async def work():
            async with closing.lock("job"):
                entered.set()
                try:
                    await asyncio.sleep(60)
                finally:
                    await asyncio.sleep(0.05)
                    was_taken.append(is_taken(client))

        async with running.async_client() as closing:
            worker = asyncio.create_task(work())
            await entered.wait()
        with pytest.raises(LockLost, match="closed"):
            await worker
        assert (was_taken, is_taken(client)) == ([True], False)

    asyncio.run(main())


# Releasing in another thread or task


@pytest.mark.parametrize("is_error_handled", [False, True])
def test_a_refused_thread_does_not_release_the_lock(client, other_thread, is_error_handled):
    lock = client.lock("job")

    def intrude():
        try:
            with suppress(*[InvalidInput] * is_error_handled):
                lock.acquire()
        finally:
            lock.release()

    assert lock.acquire()
    with suppress(InvalidInput):
        other_thread(intrude)
    assert (lock.held, is_taken(client)) == (True, True)
    other_thread(lock.release)  # now it is handed over
    assert not is_taken(client)


def test_a_thread_that_timed_out_may_be_handed_a_later_tenure(client, other_thread):
    lock = client.lock("job", timeout_s=0)
    with client.lock("job"):
        assert not other_thread(lock.acquire)
    assert lock.acquire()
    other_thread(lock.release)
    assert not is_taken(client)


def test_a_thread_whose_with_statement_was_refused_does_not_release_the_lock(client, other_thread):
    lock = client.lock("job")
    assert lock.acquire()
    with pytest.raises(InvalidInput):
        other_thread(lock.__enter__)
    other_thread(lock.release)
    assert (lock.held, is_taken(client)) == (True, True)


def test_a_former_holder_that_repeats_its_release_does_not_free_a_with_statement(client, other_thread):
    lock = client.lock("job")
    other_thread(lock.acquire)
    other_thread(lock.release)
    with lock:
        other_thread(lock.release)
        assert (lock.held, is_taken(client)) == (True, True)


def test_a_refused_thread_does_not_disturb_one_that_waits(client):
    lock = client.lock("job")
    with ThreadPoolExecutor(1) as pool:
        with client.lock("job"):
            waiting = pool.submit(lock.acquire)
            until(lambda: client.request("/api/locks").content["locks"][0]["waiters"])
            for _ in range(2):
                with pytest.raises(InvalidInput):
                    lock.acquire()
                lock.release()
        assert waiting.result(60)
    lock.release()
    assert not is_taken(client)


def in_new_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    thread.join()


@pytest.fixture(params=["executor", "multiprocessing", "thread"])
def delegate(request, other_thread):
    with ThreadPool(1) as pool:
        yield {"executor": other_thread, "multiprocessing": pool.apply, "thread": in_new_thread}[request.param]


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_with_statement_releases_what_a_finished_job_has_acquired(client, delegate, is_wrapped):
    lock = client.lock("job")
    for pauses in 1, 2:
        with lock:
            for _ in range(pauses):
                delegate(lock.release)
                assert not lock.held
                delegate((lambda: lock.acquire()) if is_wrapped else lock.acquire)
                assert lock.held
        assert not is_taken(client)


@pytest.mark.sample(2)
@pytest.mark.parametrize("how", ["with", "acquire", "in a function", "in a coroutine"])
def test_a_with_statement_leaves_the_lock_to_a_running_job(client, how):
    lock = client.lock("job")
    working, finish = threading.Event(), threading.Event()

    def work():
        {"with": lock.__enter__, "in a function": lambda: lock.acquire()}.get(how, lock.acquire)()
        working.set()
        finish.wait(60)
        lock.release()

    async def work_in_loop():
        lock.acquire()
        await asyncio.to_thread(lambda: (working.set(), finish.wait(60)))
        lock.release()

    with ThreadPoolExecutor(1) as pool:
        with lock:
            lock.release()
            job = pool.submit(asyncio.run, work_in_loop()) if how == "in a coroutine" else pool.submit(work)
            assert working.wait(60)
        was_taken = is_taken(client)
        finish.set()
        job.result()
    assert (was_taken, is_taken(client)) == (True, False)


@pytest.mark.sample(3)
@pytest.mark.parametrize("through", [lambda work: asyncio.wait_for(work, 60), asyncio.gather, lambda work: work])
@pytest.mark.parametrize("is_rival", [False, True])
def test_with_asyncio_a_with_statement_releases_only_what_its_body_has_acquired(running, through, is_rival):
    async def main():
        async def rival():
            await released.wait()
            await through(lock.acquire())
            working.set()
            await asyncio.Event().wait()

        released, working = asyncio.Event(), asyncio.Event()
        async with running.async_client() as client:
            lock = client.lock("job")
            task = asyncio.create_task(rival())
            async with lock:
                await lock.release()
                if is_rival:
                    released.set()
                    await working.wait()
                else:
                    await through(lock.acquire())
            assert lock.held == is_rival
            task.cancel()
            await lock.release()

    asyncio.run(main())


def test_a_with_statement_may_end_in_another_thread(client, other_thread):
    stack = ExitStack()
    stack.enter_context(client.lock("job"))
    other_thread(stack.close)
    assert not is_taken(client)


def test_a_forked_child_leaves_a_with_statement_while_a_thread_of_its_parent_is_busy(client, other_thread):
    busy = client._parts.runtime.lock

    def leaves():
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        lock.release()
        lock.__exit__()
        return not lock.held

    with client.lock("job") as lock:
        other_thread(busy.acquire)
        try:
            assert holds_in_child(leaves)
        finally:
            other_thread(busy.release)
        assert is_taken(client)


def test_with_asyncio_a_refused_task_does_not_release_the_lock(running):
    async def intrude(lock):
        try:
            await asyncio.create_task(lock.acquire())  # as wait_for does before Python 3.12
        finally:
            await lock.release()

    async def main():
        async with running.async_client() as client, client.lock("job") as lock:
            with pytest.raises(InvalidInput):
                await asyncio.create_task(intrude(lock))
            assert lock.held

    asyncio.run(main())


# Deadlines


@pytest.mark.slow
def test_force_after_a_revocation_shortens_the_deadline(running, client):
    with pytest.raises(LockLost), client.lock("job", ttl_ms=LONG_MS) as lock:  # noqa: PT012
        client.request("/api/locks/revoke", body={"name": "job"})
        assert lock.wait_lost(60)
        assert lock.deadline > time.monotonic() + 300
        running.lose_lock("job")
        until(lambda: lock.deadline <= time.monotonic() + 2)
        assert lock.lost_reason == "an operator revoked it"


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(time, "CLOCK_BOOTTIME"), reason="simulates the clocks of Linux")
def test_a_suspend_counts_towards_the_deadline(running, client, monkeypatch):
    def after_suspend(clock_id, read=time.clock_gettime):
        return read(clock_id) + (3_600 if clock_id == time.CLOCK_BOOTTIME else 0)

    registration = client.register(instance("a"), ttl_ms=LONG_MS)
    with pytest.raises(LockLost), client.lock("job", ttl_ms=LONG_MS) as lock, client.session(ttl_ms=LONG_MS) as session:  # noqa: PT012
        with pytest.raises(LockLost), client.lock("other", ttl_ms=LONG_MS) as other, ThreadPoolExecutor(1) as pool:  # noqa: PT012
            waiting = pool.submit(other.wait_lost, 60)
            until(waiting.running)
            monkeypatch.setattr(time, "clock_gettime", after_suspend)
            assert waiting.result(30)
        assert (lock.held, session.alive, registration.state) == (False, False, "lost")
        assert lock.deadline < time.monotonic()
        assert registration.last_renewed < time.monotonic() - 3_000
    with client.lock("job", ttl_ms=LONG_MS) as lock:
        assert time.monotonic() + 500 < lock.deadline <= time.monotonic() + 600

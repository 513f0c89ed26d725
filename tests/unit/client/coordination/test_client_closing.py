"""Closing a client that holds several locks releases them concurrently."""

import asyncio
import threading

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient
from artemis.client.coordination import coordinator
from artemis.client.runtime.base import Environment
from artemis.client.runtime.clock import now
from artemis.client.testing import _Transport, registry

LOCKS, AT_ONCE = 6, 3
LONG_S = 60.0


class Intercepting(_Transport):
    """Calls ``before_close`` before each request that closes a session."""

    def __init__(self, running, before_close):
        super().__init__(running)
        self._before_close = before_close

    def handle_request(self, request):
        if request.url.path.endswith("/sessions/close"):
            self._before_close()
        return super().handle_request(request)

    async def handle_async_request(self, request):
        if request.url.path.endswith("/sessions/close"):
            await self._before_close()
        return await super().handle_async_request(request)


@pytest.fixture
def running(monkeypatch):
    monkeypatch.setattr(coordinator, "CONCURRENT_RELEASES_MAX", AT_ONCE)
    monkeypatch.setattr(coordinator, "release_budget_s", lambda count: LONG_S)  # however slow the machine is
    with registry() as started:
        yield started


def holding(running, before_close, **options):
    client = ArtemisClient(["http://node.test"], transport=Intercepting(running, before_close), **options)
    locks = [client.lock(f"job-{number}", ttl_ms=600_000) for number in range(LOCKS)]
    assert all(lock.acquire() for lock in locks)
    return client, locks


async def nothing(*_):
    return


def session_count(running):
    with running.client() as client:
        return len(client.request("/api/sessions").content["sessions"])


def test_all_locks_count_as_lost_before_they_are_released_concurrently(running):
    barrier, still_held = threading.Barrier(AT_ONCE), []

    def before_close():
        still_held.extend(lock for lock in locks if lock.held)
        barrier.wait(LONG_S)

    client, locks = holding(running, before_close)
    assert session_count(running) == LOCKS
    client.close()
    assert (still_held, session_count(running)) == ([], 0)


def test_the_asyncio_client_releases_concurrently(running):
    async def hold_and_close():
        transport = Intercepting(running, asyncio.Barrier(AT_ONCE).wait)
        async with AsyncArtemisClient(["http://node.test"], transport=transport) as client:
            for number in range(LOCKS):
                await client.lock(f"job-{number}", ttl_ms=600_000).acquire()

    asyncio.run(hold_and_close())
    assert session_count(running) == 0


def test_the_caller_releases_all_locks_if_no_thread_can_be_started(running, monkeypatch):
    def refuse(*_, **__):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    client, _ = holding(running, lambda: None)
    monkeypatch.setattr(client._parts.runtime, "start", refuse)
    client.close()
    assert session_count(running) == 0


def test_a_signal_handler_releases_all_locks_although_its_thread_holds_the_clients_mutex(running):
    client, _ = holding(running, lambda: None)
    client._parts.runtime.join_all = nothing  # it would wait in vain for the threads that need the mutex
    with client._parts.runtime.lock:
        client.close()
    assert session_count(running) == 0


def test_no_release_begins_after_the_deadline(running, monkeypatch, caplog):
    skipped = []
    monkeypatch.setattr(coordinator, "CONCURRENT_RELEASES_MAX", 1)
    environment = Environment(clock=lambda: now() + sum(skipped))
    client, _ = holding(running, lambda: skipped.append(LONG_S), runtime=environment)
    client.close()
    assert f"{LOCKS - 1} sessions were not closed in time" in caplog.text
    assert session_count(running) == LOCKS - 1

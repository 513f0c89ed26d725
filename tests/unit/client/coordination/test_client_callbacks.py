"""A campaign's ``on_elected`` that outlasts its term, and the context in which background work runs."""

import asyncio
import threading
from contextvars import ContextVar, copy_context

import pytest

from artemis.client import Instance
from artemis.client.coordination import campaigns
from artemis.client.testing import registry
from jepsen_lite.waiting import until, until_async

INSTANCE = Instance(service_id="orders", instance_id="a", url="http://a.test/")
WAIT_S = 60
request_id = ContextVar("request_id", default=None)


@pytest.fixture
def running(monkeypatch):
    monkeypatch.setattr(campaigns, "DEPOSE_DELAY_S_MAX", 0.01)
    with registry() as started:
        yield started


def holders(client):
    return [each for lock in client.request("/api/locks").content["locks"] for each in lock["holders"]]


def test_on_deposed_stops_a_working_on_elected_and_the_lock_waits_for_both(running, caplog):
    working, told_to_stop, may_return = threading.Event(), threading.Event(), threading.Event()

    def work():
        working.set()
        may_return.wait(WAIT_S)

    with running.client() as client:
        client.campaign(client.register(INSTANCE), on_elected=work, on_deposed=told_to_stop.set, ttl_ms=600_000)
        assert working.wait(WAIT_S)
        client.pull_out(INSTANCE, by="ann", reason="a test")
        assert told_to_stop.wait(WAIT_S)
        assert "on_elected of 'primary/orders' is still running" in caplog.text
        assert holders(client)
        may_return.set()
        until(lambda: not holders(client))


def test_work_that_a_slow_on_elected_starts_after_its_term_is_stopped_too(running):
    events, deposed = [], threading.Event()

    def start_slowly():
        events.append("starting")
        deposed.wait(WAIT_S)
        events.append("started")

    def stop():
        events.append("stopped")
        deposed.set()

    with running.client() as client:
        campaign = client.campaign(client.register(INSTANCE), on_elected=start_slowly, on_deposed=stop)
        until(lambda: events)
        campaign.resign()
    assert events == ["starting", "stopped", "started", "stopped"]


def test_prompt_callbacks_run_once_and_in_the_same_thread(running, monkeypatch):
    monkeypatch.setattr(campaigns, "DEPOSE_DELAY_S_MAX", WAIT_S)
    threads = []

    def note():
        threads.append(threading.current_thread())

    with running.client() as client:
        campaign = client.campaign(client.register(INSTANCE), on_elected=note, on_deposed=note, ttl_ms=600_000)
        until(lambda: threads)
        campaign.resign()
    assert threads == [threads[0]] * 2


def test_with_asyncio_an_on_elected_that_outlasts_its_cancellation_is_told_to_stop(running):
    async def compete():
        working, told_to_stop = asyncio.Event(), asyncio.Event()

        async def work():
            working.set()
            try:
                await told_to_stop.wait()
            finally:
                await told_to_stop.wait()

        async with running.async_client() as client, asyncio.timeout(WAIT_S):
            campaign = await client.campaign(
                await client.register(INSTANCE), on_elected=work, on_deposed=told_to_stop.set
            )
            await working.wait()
            await campaign.resign()

    asyncio.run(compete())


def test_no_task_of_the_asyncio_client_has_the_variables_of_the_request_that_started_it(running):
    inherited, seen = [], []

    def create_task(loop, coroutine, **options):
        inherited.append(copy_context().get(request_id))
        return asyncio.Task(coroutine, loop=loop, **options)

    async def handle_request():
        asyncio.get_running_loop().set_task_factory(create_task)
        request_id.set("first")
        async with running.async_client() as client:
            await client.follow("orders")
            await client.keys.follow("config/")
            await client.campaign(await client.register(INSTANCE), on_elected=lambda: seen.append(request_id.get()))
            async with client.lock("job"):
                await until_async(lambda: seen)
                assert request_id.get() == "first"
        asyncio.get_running_loop().set_task_factory(None)

    asyncio.run(handle_request())
    assert (seen, set(inherited)) == ([None], {None})


def test_no_thread_is_started_with_the_variables_of_a_request(running, monkeypatch):
    """What ``Thread.start`` sees is what a thread inherits with ``thread_inherit_context``, since Python 3.14."""
    inherited, start = [], threading.Thread.start

    def note_and_start(thread):
        inherited.append(request_id.get())
        start(thread)

    def handle_request():
        request_id.set("first")
        with running.client() as client, client.lock("job"):
            client.register(INSTANCE)
            client.follow("orders")

    monkeypatch.setattr(threading.Thread, "start", note_and_start)
    copy_context().run(handle_request)
    assert set(inherited) == {None}

"""Workers register one instance at one address. Real clients and a real registry, on virtual time."""

import asyncio
import itertools
import threading
import time

import pytest

from artemis.api.protocols.artemis.registry import renewal_times
from artemis.client import Instance
from artemis.client.runtime.base import Environment
from artemis.client.testing import registry
from jepsen_lite.waiting import until

TTL_S = 18
ORDERS = Instance(service_id="Orders", instance_id="orders-1", ip="10.0.0.7", port=80, url="http://10.0.0.7/")
ELSEWHERE = ORDERS.replace(ip="10.0.0.8", url="http://10.0.0.8/")


class Fleet:
    """Workers whose heartbeat loops run only when ``run`` moves the clock."""

    def __init__(self, memory, flavor):
        self.memory, self.flavor = memory, flavor
        self.observer = memory.client()
        self.now = 0.0
        self.sleeping = {}
        self.running = []
        self.callbacks = []
        self.seeds = itertools.count()
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

    def call(self, result):
        return asyncio.run_coroutine_threadsafe(result, self.loop).result() if self.flavor == "async" else result

    def start(self, instance=ORDERS, ttl_s=TTL_S, **options):
        async def wait(event, timeout_s):
            if event is not client._parts.leases._wake:
                return
            self.sleeping[client] = event, self.now + (1e9 if timeout_s is None else timeout_s)
            while self.is_idle(client):
                await asyncio.sleep(0.0005) if self.flavor == "async" else time.sleep(0.0005)  # noqa: ASYNC251
            del self.sleeping[client]

        new = self.memory.async_client if self.flavor == "async" else self.memory.client
        client = new(runtime=Environment(clock=lambda: self.now, wait=wait, seed=next(self.seeds)))
        callbacks = {"on_lease_lost": self.callbacks.append, "on_reregistered": self.callbacks.append}
        client.registration = self.call(client.register(instance, ttl_s * 1000, **callbacks, **options))
        self.running.append(client)
        self.complete()
        return client

    def stop(self, client):
        self.running.remove(client)
        self.call(client.close())

    def kill(self, client):
        client._parts.leases._scheduler.close_all()
        self.stop(client)

    def is_idle(self, client):
        waits = self.sleeping.get(client)
        return waits is not None and not waits[0].is_set() and self.now < waits[1]

    def complete(self):
        until(lambda: all(map(self.is_idle, self.running)))

    def run(self, seconds):
        for _ in range(int(seconds * 2)):
            self.memory.advance(0.5)
            self.now += 0.5
            self.complete()

    def listed(self):
        return self.observer.lookup("orders").instances

    def events(self):
        return [event.event for event in self.observer.history("orders")][::-1]

    def revision(self):
        return self.observer.lookup("orders").revision

    def was_never_removed(self):
        return bool(self.listed()) and not {"expired", "unregistered"} & set(self.events())


@pytest.fixture(params=["sync", "async", pytest.param("old nodes", marks=pytest.mark.slow)])
def fleet(request, monkeypatch):
    if request.param == "old nodes":  # they do not report the times of renewals
        monkeypatch.setattr(renewal_times, "INSTANCES_MAX", 0)
    with registry() as memory:
        fleet = Fleet(memory, request.param)
        yield fleet
        for client in list(fleet.running):
            fleet.stop(client)
        fleet.observer.close()
        fleet.loop.call_soon_threadsafe(fleet.loop.stop)
        fleet.thread.join()
        fleet.loop.close()


@pytest.mark.parametrize("together_s", [0, 4 * TTL_S])
@pytest.mark.parametrize("order", [(0, 1), (1, 0), (2, 1, 0), (2, 0, 1), (1, 0, 2)], ids=str)
@pytest.mark.slow
def test_the_instance_stays_until_the_last_worker_exits(fleet, order, together_s):
    workers = [fleet.start() for _ in order]
    revision = fleet.revision()
    fleet.run(together_s)
    assert fleet.revision() == revision, "workers do not replace each other"
    for number in order[:-1]:
        fleet.stop(workers[number])
    fleet.run(TTL_S)
    assert fleet.was_never_removed()
    assert workers[order[-1]].registration.state == "active"
    assert fleet.callbacks == []
    fleet.stop(workers[order[-1]])
    assert fleet.listed() == ()


@pytest.mark.sample(1)
def test_workers_read_the_instance_only_from_nodes_that_do_not_report_renewals(fleet, monkeypatch):
    fleet.start(), fleet.start()
    fleet.run(TTL_S)
    paths, answer = [], fleet.memory.answer
    monkeypatch.setattr(fleet.memory, "answer", lambda sent, body: paths.append(sent.url.path) or answer(sent, body))
    fleet.run(TTL_S)
    heartbeats = paths.count("/artemis/api/registry/heartbeat.json")
    assert heartbeats >= 6
    assert paths.count("/artemis/api/instances") == (2 * heartbeats if fleet.flavor == "old nodes" else 0)


@pytest.mark.sample(1)
def test_workers_that_exit_together_are_gone_in_half_a_ttl(fleet):
    workers = [fleet.start() for _ in range(3)]
    fleet.run(TTL_S)
    for worker in workers:
        fleet.stop(worker)
    fleet.run(TTL_S / 2 + 0.5)
    assert fleet.listed() == ()


def test_a_short_lived_second_worker_does_not_delay_the_removal(fleet):
    first = fleet.start()
    fleet.stop(fleet.start())
    assert fleet.listed() == (ORDERS,)
    fleet.stop(first)
    assert fleet.listed() == ()


@pytest.mark.sample(1)
@pytest.mark.parametrize("overlap_s", [0, TTL_S])
def test_a_rolling_restart_keeps_the_instance_and_the_new_data(fleet, overlap_s):
    new = ORDERS.replace(metadata={"version": "2"})
    old = fleet.start()
    fleet.start(new)
    fleet.run(overlap_s)
    fleet.stop(old)
    assert fleet.listed() == (new,)
    fleet.run(2 * TTL_S)
    assert fleet.was_never_removed()
    assert fleet.listed() == (new,)


@pytest.mark.sample(1)
def test_the_instance_survives_the_crash_of_the_latest_worker(fleet):
    first = fleet.start()
    fleet.kill(fleet.start())
    fleet.run(4 * TTL_S)
    assert fleet.was_never_removed()
    assert first.registration._lease.workers is None, "it has stopped looking for other workers"


@pytest.mark.slow
def test_workers_that_register_in_the_background_or_with_another_ttl(fleet):
    first = fleet.start()
    second = fleet.start(ttl_s=12, wait=False)
    fleet.run(TTL_S)
    revision = fleet.revision()
    fleet.run(TTL_S)
    assert fleet.revision() == revision
    fleet.stop(second)
    fleet.run(2 * TTL_S)
    assert fleet.was_never_removed()
    assert first.registration.state == "active"


@pytest.mark.sample(1)
def test_workers_share_an_instance_that_is_pulled_out(fleet):
    first, second = fleet.start(), fleet.start()
    fleet.observer.pull_out(ORDERS, by="ann", reason="test")
    fleet.run(TTL_S)
    fleet.stop(second)
    fleet.run(TTL_S)
    fleet.observer.bring_back(ORDERS, by="ann", reason="test")
    assert fleet.was_never_removed()
    assert first.registration.state == "active"


@pytest.mark.sample(1)
def test_a_successor_at_another_address_replaces_all_workers(fleet):
    workers = [fleet.start(), fleet.start()]
    successor = fleet.start(ELSEWHERE)
    fleet.run(TTL_S)
    assert [worker.registration.state for worker in workers] == ["lost", "lost"]
    fleet.stop(workers[1])
    assert fleet.listed() == (ELSEWHERE,)
    fleet.stop(successor)
    fleet.run(TTL_S)
    assert fleet.listed() == ()


def test_a_conditional_registration_is_never_shared(fleet):
    leader = fleet.start(expected_revision=0)
    fleet.start()
    fleet.run(TTL_S / 2)
    assert leader.registration.state == "lost"


@pytest.mark.sample(1)
def test_a_process_that_updates_its_own_registration_is_still_alone(fleet):
    only = fleet.start()
    fleet.call(only.register(ORDERS.replace(status="up"), TTL_S * 1000))
    fleet.stop(only)
    assert fleet.listed() == ()

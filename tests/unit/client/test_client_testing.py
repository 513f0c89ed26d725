"""The registry in memory that applications use in their tests."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest
from msgspec import structs

from artemis.client import Instance, RetryPolicy, Unavailable
from artemis.client.testing import MemoryRegistry, registry
from jepsen_lite.waiting import until

ORDERS = Instance(service_id="orders", instance_id="orders-1", url="http://10.0.0.7:8080/")


@pytest.fixture
def running() -> Iterator[MemoryRegistry]:
    with registry() as started:
        yield started


def test_clients_see_what_others_registered(running: MemoryRegistry) -> None:
    with running.client() as service, running.client() as caller:
        service.register(ORDERS)
        assert caller.lookup("orders").instances == (ORDERS,)
    with running.client() as later:
        assert later.lookup("orders").instances == ()


def test_leases_end_only_when_time_is_advanced(running: MemoryRegistry) -> None:
    with running.client() as client:
        for number in range(100):  # a cluster would protect so many
            client.register(structs.replace(ORDERS, instance_id=str(number)), ttl_ms=3_600_000)
        running.advance(3_599)
        assert len(client.lookup("orders").instances) == 100
        running.advance(2)
        assert client.lookup("orders").instances == ()


def test_an_outage_ends_when_the_registry_is_available_again(running: MemoryRegistry) -> None:
    with running.client(policy=RetryPolicy(attempts_max=1)) as client:
        running.available = False
        with pytest.raises(Unavailable):
            client.lookup("orders")
        running.available = True
        assert client.lookup("orders").instances == ()


def test_views_follow_it(running: MemoryRegistry) -> None:
    with running.client() as client:
        orders = client.follow("orders")
        assert orders.instances == ()
        client.register(ORDERS)
        until(lambda: orders.instances == (ORDERS,), "the view shows the registration", 20)
        running.available = False
        assert orders.pick() == ORDERS


def test_it_works_with_asyncio_in_several_event_loops(running: MemoryRegistry) -> None:
    async def use() -> tuple[Instance, ...]:
        async with running.async_client() as client:
            await client.register(ORDERS)
            return (await client.lookup("orders")).instances

    assert asyncio.run(use()) == asyncio.run(use()) == (ORDERS,)


def test_requests_that_wait_end_with_the_registry() -> None:
    running = registry()
    client = running.client(policy=RetryPolicy(attempts_max=1))
    client.follow("orders")  # polls in the background
    running.close()
    client.close()
    for thread in threading.enumerate():
        if thread.name.startswith("artemis"):
            thread.join(10)
            assert not thread.is_alive()


def test_lookup_results_are_hashable() -> None:
    with registry() as running, running.client() as client:
        assert len({client.lookup("orders"), client.lookup("orders")}) == 1

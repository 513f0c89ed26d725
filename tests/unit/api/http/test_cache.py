"""The cache of encoded answers stays within its bytes."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Iterable, Iterator
from functools import partial

import pytest

from artemis.api.http.cache import (
    HEADER_BYTES_MAX,
    EncodedChanges,
    EncodedServices,
    ServiceEncoder,
    cached_header_test,
    join_batches,
)
from artemis.api.protocols.dialects import Dialect
from artemis.api.protocols.dialects.java import JAVA
from artemis.api.protocols.dialects.snake import RUST, SNAKE
from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.discovery.routing import EMPTY_TABLE, RoutingTable
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, MEDIUM_BATCH_SIZE
from artemis.catalog.services import ServiceView
from artemis.changes import Compacted
from artemis.model import Record
from artemis.traffic.routes import Routes
from tests.support.loopback import LoopbackCluster
from tests.support.replica import Replica, instance, register


def cache_of(bytes_max: int) -> BoundedCache[str, bytes]:
    return BoundedCache(bytes_max, lambda key, value: len(key) + len(value))


def test_the_oldest_entries_make_room() -> None:
    cache = cache_of(9)
    for key in "abc":
        cache.put(key, b"12")
    assert cache.size_bytes == 9
    assert cache.get("a") == b"12"
    cache.put("d", b"1234")
    assert dict(cache) == {"c": b"12", "d": b"1234"}
    assert cache.size_bytes == 8


def test_a_replaced_entry_counts_once_and_is_young_again() -> None:
    cache = cache_of(6)
    for key, value in (("a", b"12"), ("b", b"1"), ("a", b"1"), ("c", b"12")):
        cache.put(key, value)
    assert dict(cache) == {"a": b"1", "c": b"12"}
    assert cache.size_bytes == 5


def test_what_does_not_fit_evicts_nothing_else() -> None:
    cache = cache_of(6)
    cache.put("a", b"12")
    cache.put("b", b"1")
    cache.put("b", b"123456")
    assert dict(cache) == {"a": b"12"}
    assert cache.size_bytes == 3


def test_a_long_header_is_read_each_time_and_not_kept() -> None:
    read: list[bytes] = []

    @cached_header_test
    def is_long(value: bytes) -> bool:
        read.append(value)
        return len(value) > HEADER_BYTES_MAX

    usual, long = b"a" * HEADER_BYTES_MAX, b"a" * (HEADER_BYTES_MAX + 1)
    assert [is_long(value) for value in (usual, long, usual, long)] == [False, True, False, True]
    assert read == [usual, long, long]


NASTY_ID = 'a"instances":[]b'


@pytest.mark.slow
@pytest.mark.parametrize("dialect", [JAVA, SNAKE, RUST], ids=["java", "snake", "rust"])
def test_a_large_service_is_encoded_once_in_parts_as_it_was_when_asked_for(dialect: Dialect) -> None:
    replica = Replica()
    count = 2 * LIGHT_BATCH_SIZE + 7
    # One part has no instance that is up: the snake_case forms leave it empty.
    status = ["down" if LIGHT_BATCH_SIZE <= number < 2 * LIGHT_BATCH_SIZE else "up" for number in range(count)]
    replica.register(*(instance(NASTY_ID, f"i{number}", status=status[number]) for number in range(count)))
    parts: list[int] = []

    async def look_up() -> None:
        for form in (dialect.service, dialect.listed_service, dialect.revised_service, dialect.revised_listed_service):

            def rows(records: Iterable[Record], table: RoutingTable, form: ServiceEncoder = form) -> bytes:
                records = tuple(records)
                parts.append(len(records))
                return form.rows(records, table)

            cache = EncodedServices(1 << 30)
            service = replica.registry.service(NASTY_ID)
            assert service is not None
            service = service.with_held(frozenset(record.lease_id for record in service.records[::3]))
            whole, counted = form(NASTY_ID, service.records, RoutingTable(service)), ServiceEncoder(rows, form.frame)
            asking = [asyncio.ensure_future(cache.one(counted, service)) for _ in range(3)]
            await asyncio.sleep(0)
            replica.register(instance(NASTY_ID, f"later-{len(parts)}"))
            assert await asyncio.gather(*asking) == [whole] * 3

    asyncio.run(look_up())
    assert len(list(filter(None, parts))) == 4 * 3
    assert max(parts) == LIGHT_BATCH_SIZE


@pytest.mark.sample(1)
@pytest.mark.parametrize("dialect", [JAVA, SNAKE, RUST], ids=["java", "snake", "rust"])
def test_a_large_service_has_its_routes_once(dialect: Dialect) -> None:
    replica = Replica()
    replica.register(*(instance(NASTY_ID, f"i{number}") for number in range(LIGHT_BATCH_SIZE + 1)))
    service = replica.registry.service(NASTY_ID)
    assert service is not None
    routes = Routes(logical=(instance(NASTY_ID, "logical"),))
    whole = dialect.service(NASTY_ID, service.records, routes=routes)
    assert asyncio.run(dialect.service.encode_in_slices(NASTY_ID, service.records, EMPTY_TABLE, routes)) == whole


@pytest.mark.parametrize("dialect", [JAVA, SNAKE], ids=["java", "snake"])
def test_the_instances_of_routes_are_encoded_in_slices(dialect: Dialect) -> None:
    replica = Replica()
    replica.register(instance("s", "i"))
    service = replica.registry.service("s")
    assert service is not None
    routes = Routes(logical=tuple(instance("s", f"l\0{number}") for number in range(3 * MEDIUM_BATCH_SIZE)))

    async def look_up() -> int:
        lookup = asyncio.ensure_future(dialect.service.encode_in_slices("s", service.records, EMPTY_TABLE, routes))
        iterations = 0
        while not lookup.done():
            iterations += 1
            await asyncio.sleep(0)
        assert lookup.result() == dialect.service("s", service.records, routes=routes)
        return iterations

    assert asyncio.run(look_up()) > 3


@pytest.mark.slow
def test_a_long_list_takes_several_turns_also_when_everything_is_known_already() -> None:
    replica = Replica()
    count = 2 * LIGHT_BATCH_SIZE + 7
    replica.register(*(instance(f"s{number}") for number in range(count)))
    taken = 0

    def counted(services: Iterable[ServiceView]) -> Iterator[ServiceView]:
        nonlocal taken
        for service in services:
            taken += 1
            yield service

    async def look_up() -> None:
        nonlocal taken
        cache = EncodedServices(1 << 30)
        expected = [JAVA.service(f"s{number}", view.records) for number, view in enumerate(replica.registry.services())]
        for _ in range(2):
            taken, most = 0, 0
            batches = cache.many(JAVA.service, counted(replica.registry.services()))
            listing = asyncio.ensure_future(join_batches(batches))
            while not listing.done():
                before = taken
                await asyncio.sleep(0)
                most = max(most, taken - before)
            assert b",".join(await listing) == b",".join(expected)
            assert (taken, most <= LIGHT_BATCH_SIZE) == (count, True)

    asyncio.run(look_up())


@pytest.mark.parametrize("dialect", [JAVA, SNAKE, RUST], ids=["java", "snake", "rust"])
def test_what_is_held_is_part_of_the_version_of_a_service(dialect: Dialect) -> None:
    replica = Replica()
    leases = replica.register(instance("s", "a"), instance("s", "b"))
    cache = EncodedServices(1 << 20)

    async def one(*held: int) -> bytes:
        service = replica.registry.service("s")
        assert service is not None
        return await cache.one(dialect.service, service.with_held(frozenset(held)))

    async def look_up() -> None:
        none, first, second = await one(), await one(leases[0]), await one(leases[1])
        assert [each.count(b'"held":true') for each in (none, first, second)] == [0, 1, 1]
        assert first != second
        assert await one(leases[1]) is second
        assert await one() == none

    asyncio.run(look_up())


@pytest.mark.parametrize("characters", [300, 30_000])
def test_what_is_kept_takes_as_much_memory_as_it_counts_for(characters: int) -> None:
    node = LoopbackCluster()["n1"]
    instances = [instance(f"s{number}", "i", metadata={"a": "x" * characters}) for number in range(20)]
    asyncio.run(node.propose(register(*instances), timeout_ms=1_000))
    changes = node.registry.changes_since(0)
    assert not isinstance(changes, Compacted)
    cache, encode = EncodedChanges(0), partial(SNAKE.encode_change, epoch_offset_ms=0)
    tracemalloc.start()
    kept = [cache.one(encode, change) for change in changes]
    kept += [SNAKE.service(service.service_id, service.records) for service in node.registry.services()]
    taken = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert taken < 2 * sum(map(len, kept))

"""Paging through instances or services gives the rows of one large page, with work in proportion to their number."""

import asyncio
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.access.scopes import ServiceScope
from artemis.api.service.reports import inventory
from artemis.api.service.reports.inventory import INSTANCE_COLUMNS, ROWS_MAX, InstanceFilter, InventoryQuery
from artemis.api.service.reports.list_indexes import INDEXES_MAX, IndexCache, ServiceOrder
from artemis.api.service.sorting import Sort
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.support.examples import examples
from tests.support.linked_node import at, in_failover, three_regions
from tests.support.loopback import LoopbackCluster
from tests.support.open_connections import virtual
from tests.support.replica import instance, register, unregister
from tests.support.service_layer import layer_of
from tests.support.work import bytecodes


@pytest.fixture(autouse=True, scope="module")
def small_batches():
    with patch.object(inventory, "INDEXED_BATCH_SIZE", 2):
        yield


async def all_rows(read, query):
    rows = []
    while True:
        page, after = await read(query)
        rows += page
        if after is None:
            return rows
        query = query._replace(after=after)


async def assert_same_rows(read, query):
    assert await all_rows(read, query) == await all_rows(read, query._replace(limit=ROWS_MAX))


ADDRESSES = st.sampled_from([f"10.0.0.{number}" for number in (1, 2, 10, 11)])
INSTANCES = st.builds(
    instance,
    st.sampled_from(["orders", "orders", "Orders", "cart", "stock", "pay"]),
    st.sampled_from("abCdef"),
    ip=ADDRESSES,
    region_id=st.sampled_from(["lab", "other"]),
    zone_id=st.sampled_from(["north", "south"]),
    status=st.sampled_from(["up", "up", "down"]),
)
COMMANDS = st.one_of(
    st.lists(INSTANCES, min_size=1, max_size=8, unique_by=lambda each: each.key).map(lambda some: register(*some)),
    INSTANCES.map(unregister),
    ADDRESSES.map(lambda ip: Manage((Begin(Target("server", "lab", name=ip), "pull-out"),), Author())),
    st.just("snapshot"),
)
QUERIES = st.builds(
    lambda **fields: InventoryQuery(**fields),  # with the class itself, Hypothesis would fill in the other fields too
    limit=st.integers(1, 3),
    text=st.sampled_from(["", "", "c"]),
    service_id=st.sampled_from(["", "orders"]),
    unhealthy_only=st.sampled_from([False, False, True]),
    wanted=st.builds(InstanceFilter, zone_id=st.sampled_from([None, None, "north"])),
    sort=st.none() | st.builds(Sort, st.sampled_from(["zone", "address", *INSTANCE_COLUMNS]), st.booleans()),
    scope=st.sampled_from([None, None, ServiceScope((), ("orders", "pay", "stock"))]),
)


@settings(max_examples=examples(40))
@given(st.lists(COMMANDS, min_size=3, max_size=10), QUERIES)
@virtual
async def test_small_pages_have_the_rows_of_a_large_one_after_any_change(commands, query):
    cluster = LoopbackCluster("n1", "n2")
    node = cluster["n1"]
    lists = layer_of(node).inventory
    for command in commands:
        if command == "snapshot":
            node.install_snapshot(cluster["n2"])
        else:
            await node.propose(command, timeout_ms=1_000)
        await assert_same_rows(lists.records, query)
        await assert_same_rows(lists.services, query._replace(sort=None))


def test_later_pages_have_the_instances_of_a_failover_but_no_imports():
    linked = three_regions()
    linked.add(at("lab", "cart"), at("lab", "cart", 2))
    lists = layer_of(linked.node).inventory
    query = InventoryQuery(1)
    assert len(asyncio.run(all_rows(lists.records, query))) == 3
    linked.policy("orders", "eu", min_up=2)
    assert len(asyncio.run(all_rows(lists.records, query))) == 4
    assert [row.service_id for row in asyncio.run(all_rows(lists.services, query))] == ["cart", "orders"]


def test_later_pages_of_imports_are_complete():
    lists = layer_of(in_failover().node).inventory
    for read in (lists.records, lists.services):
        assert len(asyncio.run(all_rows(read, InventoryQuery(1, imported_from="eu")))) == 2


@pytest.mark.parametrize(
    ("method", "query"),
    [
        ("records", InventoryQuery(5, service_id="big")),
        ("records", InventoryQuery(5, sort=Sort("address", descending=True))),
        ("services", InventoryQuery(5, wanted=InstanceFilter(zone_id="north"))),
    ],
)
def test_the_work_of_a_whole_list_is_linear(method, query):
    def work_for(count):
        node = LoopbackCluster("n1")["n1"]
        names = [f"s{number}" if method == "services" else "big" for number in range(count)]
        fleet = [instance(name, f"i{number}", zone_id="north") for number, name in enumerate(names)]
        asyncio.run(node.propose(register(*fleet), timeout_ms=1_000))
        read = getattr(layer_of(node).inventory, method)
        return bytecodes(lambda: asyncio.run(all_rows(read, query)))

    assert work_for(120) < 5 * work_for(30)


@virtual
async def test_the_number_of_indexes_is_limited():
    cache = IndexCache(LoopbackCluster("n1")["n1"])
    for key in range(INDEXES_MAX + 2):
        await cache.current(ServiceOrder, key)
    assert len(cache) == INDEXES_MAX

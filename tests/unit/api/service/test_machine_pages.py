"""Paging through the machines gives the same rows as one large page, with work in proportion to their number."""

import asyncio
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.access.scopes import ServiceScope
from artemis.api.service.reports import machine_index, machines
from artemis.api.service.reports.counts import ServiceCounter
from artemis.api.service.reports.inventory import ROWS_MAX, InstanceFilter, InventoryQuery
from artemis.api.service.reports.list_indexes import LIFETIME_S, IndexCache
from artemis.api.service.reports.machine_index import MachineIndex
from artemis.catalog.machines import machine_of
from artemis.changes import Compacted
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.support.examples import examples
from tests.support.loopback import LoopbackCluster
from tests.support.open_connections import virtual
from tests.support.replica import instance, register, unregister


class Lister:
    def __init__(self):
        self.cluster = LoopbackCluster("n1", "n2")
        self.node = self.cluster["n1"]
        self.indexes = IndexCache(self.node)

    async def commit(self, command):
        await self.node.propose(command, timeout_ms=1_000)

    async def rows(self, query):
        rows = []
        while True:
            page, after = await machines.list_machines(self.node, ServiceCounter(self.node), self.indexes, query)
            rows += page
            if after is None:
                return rows
            query = query._replace(after=after)


def unordered(rows):
    """The index does not know when an instance that has moved was first registered."""
    for row in rows:
        row.zones.sort()
    return rows


ADDRESSES = st.sampled_from([*(f"10.0.0.{number}" for number in range(12)), "2001:DB8::1", None])
REGIONS = st.sampled_from(["lab", "other"])
INSTANCES = st.builds(
    instance,
    st.sampled_from(["orders", "cart"]),
    st.sampled_from("abcdef"),
    ip=ADDRESSES,
    region_id=REGIONS,
    zone_id=st.sampled_from(["north", "south"]),
)
COMMANDS = st.one_of(
    st.lists(INSTANCES, min_size=1, max_size=8, unique_by=lambda each: each.key).map(lambda some: register(*some)),
    INSTANCES.map(unregister),
    st.builds(
        lambda region, ip: Manage((Begin(Target("server", region, name=ip.lower()), "pull-out"),), Author()),
        REGIONS,
        ADDRESSES.filter(bool),
    ),
    st.sampled_from(["snapshot", "compacted"]),
)
QUERIES = st.builds(
    InventoryQuery,
    limit=st.integers(1, 3),
    text=st.sampled_from(["", "", "0.1"]),
    wanted=st.builds(InstanceFilter, zone_id=st.sampled_from([None, None, "north"])),
    scope=st.sampled_from([None, None, ServiceScope((), ("orders",))]),
)


@settings(max_examples=examples(60))
@given(st.lists(st.tuples(COMMANDS, QUERIES), min_size=3, max_size=12))
@virtual
async def test_small_pages_have_the_rows_of_a_large_one_after_any_change(steps):
    lister = Lister()
    for command, query in steps:
        if command == "snapshot":
            lister.node.install_snapshot(lister.cluster["n2"])
        elif command == "compacted":
            await lister.commit(register(instance("cart", "unseen", ip=f"10.0.1.{lister.node.registry.revision}")))
            with patch.object(type(lister.node.registry), "changes_since", return_value=Compacted(0)):
                await lister.indexes.current(MachineIndex)
        else:
            await lister.commit(command)
        assert unordered(await lister.rows(query)) == unordered(await lister.rows(query._replace(limit=ROWS_MAX)))


@pytest.mark.sample(1)
@pytest.mark.parametrize("zone_id", [None, "zone0"])
@pytest.mark.parametrize("services", [1, 50])
@virtual
async def test_all_pages_together_visit_each_instance_a_few_times(services, zone_id):
    lister, count = Lister(), 300
    fleet = [
        instance(f"s{number % services}", f"i{number}", ip=f"10.0.{number}.1", zone_id=f"zone{number % 3}")
        for number in range(count)
    ]
    await lister.commit(register(*fleet))
    visits = []

    def counting(each):
        visits.append(each)
        return machine_of(each)

    with patch.object(machines, "machine_of", counting), patch.object(machine_index, "machine_of", counting):
        rows = await lister.rows(InventoryQuery(5, wanted=InstanceFilter(zone_id=zone_id)))
    assert len(rows) == (count if zone_id is None else count // 3)
    assert count < len(visits) < 8 * count  # a scan for each page would be 20 or 60 times the count


@virtual
async def test_the_index_is_freed():
    lister = Lister()
    index = await lister.indexes.current(MachineIndex)
    assert await lister.indexes.current(MachineIndex) is index
    await asyncio.sleep(LIFETIME_S + 1)
    assert len(lister.indexes) == 0

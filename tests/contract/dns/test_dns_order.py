"""Most callers use the first record of a response, so each record must come first equally often."""

import asyncio
from collections import Counter

import dns.flags
import pytest

from artemis.api.protocols.dns import directory
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import in_order, instance, name_server, register

NAME = "orders.service.artemis."


def responses(hosts, count, rdtype="A", *, between=None, **options):
    """Register an instance on each host, and return ``count`` successive responses."""

    async def run():
        node = LoopbackCluster()["n1"]
        await register(node, *(instance("orders", f"o{number}", host) for number, host in enumerate(hosts)))
        found = []
        async with name_server(node) as server:
            for number in range(count):
                found.append(await server.ask(NAME, rdtype, **options))
                if between is not None:
                    await between(node, number)
        return found

    return asyncio.run(run())


def addresses(count):
    return [f"10.0.0.{number + 1}" for number in range(count)]


def first_records(found):
    return Counter(in_order(response)[0] for response in found)


@pytest.mark.parametrize(
    ("count", "rdtype", "tcp"),
    [(2, "A", False), (20, "A", False), (20, "SRV", True), pytest.param(200, "A", True, marks=pytest.mark.repetition)],
)
def test_each_record_comes_first_equally_often(count, rdtype, tcp):
    found = responses(addresses(count), 2 * count, rdtype, tcp=tcp)
    assert list(first_records(found).values()) == [2] * count
    assert {len(in_order(response)) for response in found} == {count}


def test_each_alias_is_served_equally_often():
    names = [f"db{number}.example" for number in range(20)]
    found = responses(names, 40)
    assert first_records(found) == {f"{name}.": 2 for name in names}
    assert {len(in_order(response)) for response in found} == {1}


def test_the_order_is_even_if_every_query_misses_the_cache_and_the_service_changes(monkeypatch):
    monkeypatch.setattr(directory, "FRESH_MS", 1)

    async def change_metadata(node, number):
        await register(node, instance("orders", "o0", "10.0.0.1", metadata={"turn": str(number)}))
        await asyncio.sleep(0.01)  # longer than the cache's lifetime

    assert first_records(responses(addresses(20), 20, between=change_metadata)) == dict.fromkeys(addresses(20), 1)


@pytest.mark.slow
def test_callers_that_take_turns_each_reach_all_instances():
    found = responses(addresses(4), 400)
    for caller in range(4):
        assert first_records(found[caller::4]).keys() == set(addresses(4))


@pytest.mark.slow
@pytest.mark.parametrize("rdtype", ["A", "SRV"])
def test_a_truncated_response_keeps_its_records_and_orders_them_evenly(rdtype):
    found = responses(addresses(200), 60, rdtype)
    assert all(response.flags & dns.flags.TC for response in found)
    (records,) = {frozenset(in_order(response)) for response in found}
    assert first_records(found[: len(records)]) == dict.fromkeys(records, 1)

"""Taking instances out of traffic with both clients, and route rules of followed services."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
import pytest

from artemis.client import Group, Instance, InvalidInput, Machine, Zone
from artemis.client.connection.responses import decode_service
from artemis.client.connection.wire import WireService
from artemis.client.discovery.balancer import Balancer, RouteBalancer
from artemis.client.discovery.outliers import FailureTracker
from artemis.client.results import Provenance, RoutedGroup
from artemis.client.testing import MemoryRegistry, registry
from artemis.model import key_of
from artemis.traffic.edits import Edit, Manage, PutGroup, PutLink, PutRule, ReleaseLink
from artemis.traffic.model import Author, GroupKey
from jepsen_lite.waiting import until

ANN: dict[str, Any] = {"by": "ann", "reason": "its disk fails"}


def one(name: str, **fields: Any) -> Instance:
    place: dict[str, Any] = {"region_id": "lab", "zone_id": "a", "ip": "10.0.0.7"}
    return Instance(service_id="orders", instance_id=name, url=f"http://{name}.test/", **place, **fields)


@pytest.fixture
def memory() -> Iterator[MemoryRegistry]:
    with registry() as found:
        yield found


def test_each_target_goes_out_and_returns(memory: MemoryRegistry) -> None:
    with memory.client(region_id="lab") as client:
        client.register_all([one("x"), one("y", group_id="blue")])
        for target, left in (
            (one("x"), 1),
            (Machine("10.0.0.7"), 0),
            (Zone("orders", "a"), 0),
            (Group("orders", "a", "blue"), 1),
            (Machine("10.0.0.7", region_id="other"), 2),
        ):
            options = {**ANN, "strict": left < 2}
            would = client.pull_out(target, dry_run=True, **options)
            assert len(client.lookup("orders").instances) == 2
            assert client.pull_out(target, **options) == would
            assert len(client.lookup("orders").instances) == left
            client.bring_back(target, **ANN)
            assert len(client.lookup("orders").instances) == 2


def test_the_asyncio_client_does_the_same(memory: MemoryRegistry) -> None:
    async def story() -> None:
        async with memory.async_client() as client:
            began = datetime.now(UTC)
            await client.register(one("x"))
            effect = await client.pull_out(one("x"), until=began + timedelta(hours=1), **ANN)
            assert [(each.service_id, each.in_traffic) for each in effect.services] == [("orders", 0)]
            (reason,) = await client.why("orders", "x")
            assert (reason.code, "by ann" in reason.text) == ("pulled-out", True)
            assert await client.why(ip="10.0.0.7") == (reason,)
            newest, *_ = await client.history("orders", "x", since=began - timedelta(seconds=1), limit=1)
            assert newest.event in ("pull-out", "pulled-out")
            await client.bring_back(one("x"), **ANN)
            assert (await client.lookup("orders")).instances == (one("x"),)

    asyncio.run(story())


def test_other_requests_have_the_same_retries_and_errors(memory: MemoryRegistry) -> None:
    with memory.client() as client:
        client.register(one("x"))
        reply = client.request("/api/instances", {"service": "orders", "text": None})
        assert [row["instance_id"] for row in reply.content["instances"]] == ["x"]
        assert (reply.revision, reply.node) == (1, "memory")
        order = {"instance": {"service_id": "orders", "instance_id": "x", "region_id": "lab"}, **ANN}
        made = client.request("/api/pull-out", body=order, request_id="r1")
        assert client.request("/api/pull-out", body=order, request_id="r1").content == made.content
        assert len(client.history("orders", "x").events) == 3
        with pytest.raises(InvalidInput, match="limit: must be 1 to 1000, not '0'"):
            client.request("/api/instances", {"limit": 0})


def test_wrong_orders_name_the_field(memory: MemoryRegistry) -> None:
    with memory.client() as client:
        with pytest.raises(InvalidInput, match="target: must be an Instance, Machine, Zone or Group, not 'orders'"):
            client.pull_out("orders", **ANN)  # type: ignore[arg-type]
        with pytest.raises(InvalidInput, match="until: must be a time within the next 366 days"):
            client.pull_out(Machine("10.0.0.7"), until=datetime(2020, 1, 1, tzinfo=UTC), **ANN)
        with pytest.raises(InvalidInput, match="must have either service, instance or both, or else ip"):
            client.why()


def manage(memory: MemoryRegistry, *edits: Edit) -> None:
    memory._loop.call_soon_threadsafe(memory._node._order, Manage(edits, Author("ann", operation="create")))


def test_a_followed_service_follows_its_route_rules(memory: MemoryRegistry) -> None:
    blue, green = (GroupKey("orders", "lab", "a", name) for name in ("blue", "green"))
    with memory.client() as client:
        client.register_all([one("x", group_id="blue"), one("y", group_id="green")])
        orders = client.follow("orders")
        assert {orders.pick(rule="canary").instance_id for _ in range(4)} == {"x", "y"}, "there is no rule"
        edits: list[Edit] = [PutRule("orders", "Canary", None, "active", "weighted-round-robin")]
        for group, weight in ((blue, 100), (green, 0)):
            edits += [PutGroup(group, "1", None, "active"), PutLink("canary", group, weight)]
            edits.append(ReleaseLink("canary", group))
        manage(memory, *edits)
        until(lambda: {orders.pick(rule="canary").instance_id for _ in range(20)} == {"x"}, seconds=10)
        assert {orders.pick(rule=None).instance_id for _ in range(4)} == {"x", "y"}
        client.pull_out(Group("orders", "a", "blue", "lab"), **ANN)
        until(lambda: orders.pick(rule="canary").instance_id == "y", seconds=10)


def test_a_group_that_names_no_instances_has_an_empty_tuple() -> None:
    rule = {"routeId": "Canary", "groups": [{"groupKey": "blue", "weight": 3, "instanceIds": None}]}
    found = msgspec.convert({"serviceId": "orders", "routeRules": [rule]}, WireService)
    assert decode_service(found, Provenance(node="n1")).routes == {"canary": (RoutedGroup("blue", 3, ()),)}


def test_groups_share_requests_by_weight() -> None:
    instances = {key_of(each): each for each in (one("x", group_id="blue"), one("y"), one("z"))}
    groups = [
        RoutedGroup("orders/lab/a/blue", 30),
        RoutedGroup("orders/lab/a/default", 10),
        RoutedGroup("orders/lab/b/gone", 1_000),
        RoutedGroup("orders/lab/a/none", 0, ("z",)),
    ]

    def counts(groups):
        balancer = RouteBalancer("colors", groups, Balancer(instances))
        picks = (balancer.pick("round-robin", None, FailureTracker(), 0, any_status=False) for _ in range(24))
        return Counter(each.instance_id for each in picks)

    assert counts(groups) == {"x": 18, "y": 3, "z": 3}
    assert counts([]) == {"x": 8, "y": 8, "z": 8}

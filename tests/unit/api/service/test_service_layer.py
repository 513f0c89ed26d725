"""The service layer, called directly: no HTTP, no JSON."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from artemis.api.common.errors import PermissionDenied, Unauthenticated
from artemis.api.common.foreign.eureka import EUREKA_FIELDS
from artemis.api.config.settings import AccessSettings
from artemis.api.service import slicing
from artemis.api.service.access.principal import ClientCredentials
from artemis.api.service.context import CallContext, Deadline
from artemis.api.service.history.matching import HistoryQuery
from artemis.api.service.reports.inventory import InventoryQuery
from artemis.api.service.traffic.locating import Wanted
from artemis.api.service.traffic.service import Intent
from artemis.api.service.validation import WritePolicy
from artemis.api.service.writes.commit import commit, optimistic, update
from artemis.catalog.commands import InstanceIs, Register, Registration, Renew
from artemis.errors import RequestIdReused, Unavailable
from artemis.model import Instance, is_serving
from artemis.outcomes import Transacted
from artemis.traffic.model import Target
from tests.support.loopback import LoopbackCluster
from tests.support.service_layer import KEY, POLICY, call, layer_of, listed, spec

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


async def test_a_write_on_one_node_is_visible_on_another_until_it_is_unregistered():
    cluster = LoopbackCluster("n1", "n2")
    writer, reader = layer_of(cluster["n1"]), layer_of(cluster["n2"])
    cluster["n2"].follows = False
    result = await writer.registration.register(call(), [spec(), spec(" "), spec("i2")], POLICY)
    assert (result.applied, [failure.reason for failure in result.failures]) == (2, ["invalid"])
    assert await listed(reader) == ["i1", "i2"]
    await writer.registration.unregister(call(), [spec()], POLICY)
    assert await listed(reader) == ["i2"]
    result = await reader.registration.renew(call(), [spec()], POLICY)
    assert [failure.reason for failure in result.failures] == ["not-found"]


@pytest.mark.parametrize(
    ("fields", "policy", "outcome"),
    [
        ({"lease_ttl_ms": 1}, POLICY, "invalid-ttl"),
        ({"lease_ttl_ms": 1}, WritePolicy(clamp_ttl=True), 1_000),
        ({"metadata": {"lease_ttl_ms": "7000"}}, POLICY, 7_000),
        ({}, WritePolicy(default_ttl="snake_ttl_ms"), 12_000),
        ({}, WritePolicy(require_url=True), "invalid"),
        ({"port": 70_000}, POLICY, "invalid"),
        ({"port": 70_000}, WritePolicy(check_port=False), 11_000),
        ({"zone_id": "z2"}, POLICY, "forbidden"),
        ({"zone_id": "z2"}, WritePolicy(placement="region"), 11_000),
        ({"zone_id": "z2"}, WritePolicy(placement="zone-if-given"), "forbidden"),
        ({"zone_id": None}, WritePolicy(placement="zone-if-given"), 11_000),
    ],
)
async def test_the_policy_decides_where_protocols_differ(fields, policy, outcome):
    node = LoopbackCluster()["n1"]
    layer = layer_of(node, zone_id="z1", any_zone=False, default_ttl_ms=11_000, snake_ttl_ms=12_000)
    result = await layer.registration.register(call(), [spec(**{"zone_id": "z1", **fields})], policy)
    assert (result.failures[0].reason if result.failures else node.registry.find(KEY).ttl_ms) == outcome


async def test_heartbeats_of_different_protocols_share_one_command():
    node = LoopbackCluster()["n1"]
    registration = layer_of(node).registration
    await registration.register(call(), [spec(), spec("i2")], POLICY)
    node.proposed.clear()
    await asyncio.gather(
        registration.renew(call(), [spec("i2")], POLICY),
        registration.renew(call(), [spec()], WritePolicy(clamp_ttl=True)),
    )
    assert [len(command.lease_ids) for command in node.proposed if isinstance(command, Renew)] == [2]


async def test_a_token_writes_only_its_services_and_their_aliases():
    layer = layer_of(LoopbackCluster()["n1"], access=AccessSettings(mode="enforce"))
    secret, _ = await layer.tokens.create(call(), "shop", {"right": "register", "services": ("Orders",)})
    credentials = ClientCredentials("192.0.2.1", secret.encode())
    shop = call(principal=layer.authorizer.authorize(credentials, "register"))
    alias = spec("i3", metadata={EUREKA_FIELDS: '{"vipAddress": "payments"}'})
    result = await layer.registration.register(shop, [spec(), spec("i2", service_id="payments"), alias], POLICY)
    assert [(each.item.instance_id, each.reason) for each in result.failures] == [
        ("i2", "forbidden"),
        ("i3", "forbidden"),
    ]
    result = await layer.registration.unregister(shop, [spec(service_id="payments")], POLICY)
    assert [failure.reason for failure in result.failures] == ["forbidden"]
    with pytest.raises(PermissionDenied):
        layer.authorizer.authorize(credentials, "operate")
    await layer.tokens.delete(call(), "shop")
    with pytest.raises(Unauthenticated):
        layer.authorizer.authorize(credentials, "read")


async def test_a_write_past_its_deadline_is_not_proposed():
    node = LoopbackCluster()["n1"]
    late = CallContext(Deadline(1_000, elapsed=lambda: 1.5))
    with pytest.raises(Unavailable) as error:
        await layer_of(node).registration.register(late, [spec()], POLICY)
    assert (error.value.definite, node.proposed) == (True, [])


async def test_a_request_id_makes_a_retry_idempotent():
    registration = layer_of(LoopbackCluster()["n1"]).registration
    first = await registration.register(call(request_id="r"), [spec()], POLICY)
    assert await registration.register(call(request_id="r"), [spec()], replace(POLICY, clamp_ttl=True)) == first
    with pytest.raises(RequestIdReused):
        await registration.register(call(request_id="r"), [spec("i2")], POLICY)


async def test_an_update_is_planned_again_after_another_write_came_in_between():
    cluster = LoopbackCluster("n1", "n2")
    node = cluster["n1"]
    await layer_of(node).registration.register(call(), [spec(port=1)], POLICY)
    node.follows = False
    await layer_of(cluster["n2"]).registration.register(call(), [spec(port=10)], POLICY)
    seen = []

    async def plan():
        record = node.registry.find(KEY)
        seen.append(record.instance.port)
        step = Register((Registration(record.instance.replace(port=record.instance.port + 1), record.ttl_ms),))
        return await commit(node, call(), optimistic([step], [InstanceIs(KEY, record.revision)]), Transacted)

    outcome = await update(node, call(), plan)
    assert seen == [1, 10]
    assert (node.registry.find(KEY).instance.port, outcome.revision) == (11, node.registry.revision)


async def test_a_write_of_a_token_says_whether_it_existed():
    tokens = layer_of(LoopbackCluster()["n1"]).tokens
    assert [(await tokens.create(call(), "shop", {"right": "read"}, force=True)).existed for _ in range(2)] == [
        False,
        True,
    ]
    assert [await tokens.delete(call(), "shop") for _ in range(2)] == [True, False]


async def test_a_pull_out_shows_in_lookups_watches_and_reports():
    node = LoopbackCluster()["n1"]
    layer, target = layer_of(node), Target("instance", "lab", "orders", name="i1")
    await layer.registration.register(call(), [spec(), spec("i2"), spec("i3", status="DOWN")], POLICY)
    since = await layer.watches.wait_for_revision("now", Deadline(1_000))
    by = layer.traffic.author(call(), "ann", "a test")
    with layer.watches.subscribe(since, frozenset(["orders"]), None, reloads=False) as watch:
        await layer.traffic.pull_out(call(), Wanted(target, "lab"), Intent(by))
        assert [(change.type, change.key) for change in (await watch.next(0)).changes] == [("delete", KEY)]
    assert await listed(layer) == ["i2", "i3"]
    [summary], _ = await layer.inventory.services(InventoryQuery(10))
    assert (summary.registered, summary.in_traffic, summary.up) == (3, 2, 1)
    history = await layer.history.page(HistoryQuery("orders", "i1", 0, 10))
    assert {row.event.event for row in history.rows} == {"registered", "pull-out", "pulled-out"}
    findings = await layer.reports.diagnosis(None, None, None, dns_resolves_hosts=False).of_instance("Orders", "I1")
    assert [finding.code for finding in findings] == ["pulled-out"]
    await layer.traffic.bring_back(call(), Wanted(target, "lab"), Intent(by))
    assert await listed(layer) == ["i1", "i2", "i3"]


@pytest.mark.parametrize(
    ("status", "flags", "serves"),
    [
        (None, {}, True),
        ("UP", {}, True),
        ("starting", {}, False),
        ("up", {"pulled_out": True}, False),
    ],
)
def test_whether_an_instance_serves(status, flags, serves):
    assert is_serving(Instance(service_id="s", instance_id="i", status=status), **flags) is serves


async def test_other_tasks_run_between_slices():
    slicer, ran = slicing.Slicer(3), []
    for step in range(7):
        asyncio.get_running_loop().call_soon(ran.append, step)
        assert await slicer.spend() == (step in (2, 5))
        assert len(ran) == (step + 1) // 3 * 3
    assert [chunk async for chunk in slicing.slices("abcde", 2)] == ["ab", "cd", "e"]

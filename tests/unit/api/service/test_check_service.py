"""Health checks in the service layer, called directly."""

from __future__ import annotations

import asyncio

import msgspec
import pytest

from artemis.api.common.checks.specs import CheckSpec
from artemis.api.common.errors import NotFound, PermissionDenied
from artemis.api.config.settings import AccessSettings, CheckSettings, HttpSettings
from artemis.api.service.access.principal import RANKS, ClientCredentials, Policy, Principal
from artemis.api.service.checks.results import ProbeResult
from artemis.api.service.checks.service import NOTE_BYTES_MAX, SHARED_KEY_CHARACTERS_MAX, TTL_BATCH_MAX, truncated_note
from artemis.api.service.reports.checks import CheckQuery
from artemis.api.service.validation import WritePolicy
from artemis.checks.commands import Report
from artemis.checks.definitions import NAME_CHARACTERS_MAX
from artemis.consensus.settings import Limits
from artemis.errors import InvalidInput, RequestIdReused
from artemis.model import ForeignRegistration, Instance
from tests.support.loopback import LoopbackCluster
from tests.support.service_layer import KEY, POLICY, call, layer_of, listed, spec

pytestmark = pytest.mark.anyio

NETWORKS = CheckSettings(networks=("10.0.0.0/8",))
INSTANCE = Instance(region_id="lab", service_id="orders", instance_id="i1", ip="10.0.0.9", port=80)
TCP = CheckSpec(type="tcp")
TTL = CheckSpec(type="ttl", name="beat", ttl_ms=5_000)
NATIVE = ForeignRegistration("eureka", b"{}")


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def node():
    return LoopbackCluster("n1")["n1"]


@pytest.fixture
def layer(node):
    return layer_of(node, checks=NETWORKS)


async def register(layer, principal=None, policy=POLICY, **fields):
    """Register ``INSTANCE`` with these fields. Return why it was rejected, or None."""
    result = await layer.registration.register(
        call(principal=principal), [spec(ip="10.0.0.9", port=80, **fields)], policy
    )
    return result.failures[0].message if result.failures else None


def names(node):
    return [check.name for check in node.registry.checks.definitions_of(node.registry.find(KEY))]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"checks": [CheckSpec()]}, "checks[0].type: must be"),
        ({"checks": [CheckSpec(type="tcp"), CheckSpec(type="tcp", interval_ms=2**70)]}, "checks[1].interval_ms: "),
        ({"checks": [CheckSpec(type="tcp", address="192.0.2.1:80")]}, "checks[0].address: 192.0.2.1"),
        ({"checks": [CheckSpec(type="tcp")] * 9}, "checks: an instance may have 4 checks, not 9"),
        ({"checks": [CheckSpec(type="ttl", ttl_ms=5)]}, "checks[0].ttl_ms: must be 1000 to"),
        ({"metadata": {"artemis.check": "udp"}}, "metadata.artemis.check: must be http, tcp or grpc"),
        ({"metadata": {"artemis.check": "http"}}, "metadata.artemis.check: url is required"),
        ({"permanent": True, "lease_ttl_ms": 5_000}, "instance.lease_ttl_ms: cannot be combined"),
    ],
)
async def test_an_invalid_instance_names_its_field_and_the_others_are_written(layer, fields, message):
    specs = [spec(ip="10.0.0.9", port=80, **fields), spec("i2"), spec("i3", permanent=True)]
    result = await layer.registration.register(call(request_id="r"), specs, POLICY)
    assert [failure.message[: len(message)] for failure in result.failures] == [message]
    assert await listed(layer) == ["i2", "i3"]


async def test_probed_checks_are_refused_until_check_networks_is_set(node):
    layer = layer_of(node)
    assert await register(layer, permanent=True, checks=[TTL]) is None
    assert "check_networks" in await register(layer, permanent=True, checks=[TCP])
    layer.use(HttpSettings(checks=NETWORKS))
    assert await register(layer, permanent=True, checks=[TCP]) is None


async def test_a_health_check_url_alone_is_no_check(node, layer):
    await register(layer, health_check_url="http://10.0.0.9/")
    assert (await listed(layer), names(node)) == (["i1"], [])


async def test_a_permanent_instance_without_a_check_requires_operate(node):
    layer = layer_of(node, checks=NETWORKS, access=AccessSettings(mode="enforce"))
    reader, owner, operator = (
        Principal(ClientCredentials("127.0.0.1"), (Policy(RANKS[name]),)) for name in ("read", "register", "operate")
    )
    assert "operate" in await register(layer, owner, permanent=True)
    assert await register(layer, operator, permanent=True) is None
    assert await register(layer, owner, WritePolicy(unchecked_permanent="register"), permanent=True) is None
    assert await register(layer, owner, permanent=True, checks=[TTL]) is None
    with pytest.raises(PermissionDenied):
        await layer.checks.report(call(principal=reader), KEY, None, "passing")


async def test_a_request_id_covers_the_checks(layer):
    await layer.registration.register(call(request_id="r"), [spec()], POLICY)
    with pytest.raises(RequestIdReused):
        await layer.registration.register(call(request_id="r"), [spec(permanent=True)], POLICY)


async def test_an_update_keeps_checks_and_follows_the_metadata(node, layer):
    await register(layer, permanent=True, checks=[TTL])
    for metadata, expected in ({"artemis.check": " TCP"}, ["beat", "artemis.check"]), ({}, ["beat"]):
        edited = INSTANCE.replace(metadata=metadata)
        step = layer.registration.update_step(call(), node.registry.find(KEY), edited, NATIVE)
        await node.propose(step, timeout_ms=1_000)
        record = node.registry.find(KEY)
        assert (names(node), record.foreign, record.permanent) == (expected, NATIVE, True)


async def test_ttl_reports_share_a_command(node, layer):
    await register(layer, permanent=True, checks=[TTL])
    index = node.registry.applied_index
    await asyncio.gather(*(layer.checks.report(call(), KEY, name, "passing") for name in ("beat", None) * 10))
    assert (await listed(layer), node.registry.applied_index) == (["i1"], index + 1)
    with pytest.raises(NotFound, match="has no TTL check"):
        await layer.checks.report(call(), KEY, "other", "passing")
    with pytest.raises(InvalidInput, match="note"):
        await layer.checks.report(call(), KEY, None, "failing", "ü" * 129)
    assert truncated_note("x" + "ü" * 129) == "x" + "ü" * 127


@pytest.mark.parametrize(("count", "characters"), [(20, 15_000), (TTL_BATCH_MAX, SHARED_KEY_CHARACTERS_MAX - 12)])
async def test_no_shared_command_of_reports_outgrows_a_log_entry(node, layer, count, characters):
    wide = "\N{GRINNING FACE}"  # four bytes
    check = CheckSpec(type="ttl", name=wide * NAME_CHARACTERS_MAX, ttl_ms=5_000)
    specs = [spec(f"{number:03}{wide * characters}", checks=[check]) for number in range(count)]
    assert not (await layer.registration.register(call(), specs, POLICY)).failures
    node.proposed.clear()
    keys = [each.to_instance().key for each in specs]
    note = "x" * NOTE_BYTES_MAX
    await asyncio.gather(*(layer.checks.report(call(), key, check.name, "passing", note) for key in keys))
    assert len(await listed(layer)) == count
    assert max(len(msgspec.msgpack.encode(command)) for command in node.proposed) < Limits().command_bytes_max - 1_000


async def test_checks_are_listed_and_probed_without_a_change(node, layer):
    secret = CheckSpec(type="http", url="/health?key=secret")
    await register(layer, permanent=True, checks=[secret, TTL])
    await node.propose(Report("n1"), timeout_ms=1_000)
    views, _, following = await layer.reports.checks(CheckQuery("orders", verdict="starting", limit=1))
    assert ([(view.target, view.probers) for view in views], bool(following)) == (
        [("http://10.0.0.9:80/health", ["n1"])],
        True,
    )

    async def probe(target):
        return ProbeResult("fail", "status", target.port)

    index = node.registry.applied_index
    assert await layer.checks.run([node.registry.find(KEY)], probe) == [(views[0], ProbeResult("fail", "status", 80))]
    assert node.registry.applied_index == index


async def test_an_unfiltered_page_equals_a_searched_one_without_a_search(layer, monkeypatch):
    await register(layer, permanent=True, checks=[TCP, TTL, CheckSpec(type="http", url="/health")])
    first = await layer.reports.checks(CheckQuery("orders", limit=2))
    second = await layer.reports.checks(CheckQuery("orders", limit=2, after=first.following))
    assert (len(first.views), len(second.views), second.following) == (2, 1, None)

    monkeypatch.delattr("artemis.api.service.reports.checks._matches")
    assert await layer.reports.checks(CheckQuery(limit=2)) == first
    assert await layer.reports.checks(CheckQuery(limit=2, after=first.following)) == second

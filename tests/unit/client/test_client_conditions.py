"""Registrations on condition: the client against the real application, and what becomes of their leases."""

from __future__ import annotations

import random

import pytest

from artemis.catalog.commands import Register, Registration
from artemis.client import AsyncArtemisClient, ConditionFailed, InstanceVersion, InvalidInput
from artemis.client.connection.responses import FailedInstance
from artemis.client.connection.wire import UNCONDITIONAL, Precondition
from artemis.client.registration.leases import HeartbeatScheduler, Lease
from artemis.model import Instance, key_of
from tests.support.client_on_nodes import ORDERS, ByHost, play
from tests.support.loopback import LoopbackCluster

OTHER = Instance(service_id="orders", instance_id="orders-1", region_id="lab", url="http://other:1/")


async def replaced(cluster: LoopbackCluster) -> InstanceVersion:
    """Somebody else registers the same instance."""
    await cluster["n2"].propose(Register((Registration(OTHER, 60_000),)), timeout_ms=1_000)
    record = cluster["n2"].registry.find(key_of(OTHER))
    assert record is not None
    return InstanceVersion(record.revision, record.lease_id)


def test_only_one_of_two_gets_what_must_not_exist() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        first = await client.register(ORDERS, expected_revision=0)
        assert first.version == InstanceVersion(1, 1)
        with pytest.raises(ConditionFailed) as caught:
            await client.register(ORDERS, expected_revision=0)
        assert (caught.value.revision, caught.value.epoch, caught.value.definite) == (1, 1, True)
        second = await client.register(ORDERS, expected_revision=1, expected_epoch=1)
        assert second.version == InstanceVersion(2, 2)

    play(scenario)


def test_look_ups_show_versions_to_those_who_ask() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        registration = await client.register(ORDERS)
        assert (await client.lookup("orders")).versions == ()
        assert (await client.lookup("orders", versions=True)).versions == (registration.version,)

    play(scenario)


def test_a_lost_answer_is_repeated_and_does_not_fail_its_own_condition() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        cluster["n1"].loses_answers = 1
        registration = await client.register(ORDERS, expected_revision=0)
        assert len(hosts.asked) == 2
        assert registration.version == InstanceVersion(1, 1)

    play(scenario)


def test_leaving_takes_out_this_registration_and_not_its_successor() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        registration = await client.register(ORDERS, expected_revision=0)
        version = await replaced(cluster)
        await registration.unregister()
        assert (await client.lookup("orders", versions=True)).versions == (version,)
        mine = await client.register(ORDERS, expected_epoch=version.epoch)
        await mine.unregister()
        assert (await client.lookup("orders")).instances == ()

    play(scenario)


def test_a_condition_that_is_no_number_is_refused_before_anything_is_sent() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        for value in (-1, True, "1"):
            with pytest.raises(InvalidInput, match="expected_revision"):
                await client.register(ORDERS, expected_revision=value)  # type: ignore[arg-type]
        assert hosts.asked == []

    play(scenario)


@pytest.mark.parametrize("code", ["condition-failed", "data-not-found"])
def test_a_conditional_lease_that_is_gone_is_lost_and_not_taken_back(code: str) -> None:
    plan = HeartbeatScheduler(random.Random(1))
    lost: list[str] = []
    lease = Lease(instance=ORDERS, ttl_ms=9_000, conditional=True, version=InstanceVersion(7, 5))
    lease.on_lost = lambda: lost.append("lost")
    assert lease.expected == Precondition(epoch=5)
    plan.add(lease, 0.0)
    batch = plan.take(3.0)
    assert batch is not None
    (notice,) = plan.complete(batch, [FailedInstance(key=lease.key, code=code, message="gone")], 3.0, 3.1)
    assert notice.kind == "lost"
    assert lease.state == "lost"
    assert plan.take(1_000.0) is None
    assert plan.expire(1_000.0) == []


def test_a_lease_whose_place_was_taken_is_lost_and_not_taken_back() -> None:
    plan = HeartbeatScheduler(random.Random(1))
    lease = Lease(instance=ORDERS, ttl_ms=9_000, version=InstanceVersion(7, 5))
    plan.add(lease, 0.0)
    batch = plan.take(3.0)
    assert batch is not None
    taken = FailedInstance(key=lease.key, code="condition-failed", message="?", present=InstanceVersion(8, 6))
    (notice,) = plan.complete(batch, [taken], 3.0, 3.1)
    assert "another registration has taken its place" in notice.text
    assert plan.take(1_000.0) is None


def test_a_lease_expects_its_own_registration_if_it_knows_that_and_shares_it_with_nobody() -> None:
    version = InstanceVersion(7, 5)
    assert Lease(instance=ORDERS, ttl_ms=9_000, version=version).expected == Precondition(epoch=5)
    assert Lease(instance=ORDERS, ttl_ms=9_000, version=version, shared=True).expected == UNCONDITIONAL
    assert Lease(instance=ORDERS, ttl_ms=9_000).expected == UNCONDITIONAL, "registered by an earlier server"

"""Several processes register one instance: each client renews and removes only its own registration."""

from __future__ import annotations

import asyncio

import pytest

from artemis.catalog.commands import Register, Registration, Renew, Unregister
from artemis.client import AsyncArtemisClient, AsyncRegistration, Instance, InvalidInput
from artemis.model import key_of
from tests.support.client_on_nodes import ORDERS, ByHost, play
from tests.support.loopback import LoopbackCluster

SHORT_TTL_MS = 1_000
"""The client renews at a third of it. The lease clock of the loopback cluster moves only when told to."""
NEW = Instance(service_id="orders", instance_id="orders-1", region_id="lab", url="http://new:1/")


async def taken_over(cluster: LoopbackCluster) -> None:
    """A new process registers the same instance with its own address."""
    await cluster["n2"].propose(Register((Registration(NEW, 60_000),)), timeout_ms=1_000)


def present(cluster: LoopbackCluster) -> str | None:
    """The address that is registered."""
    record = cluster["n2"].registry.find(key_of(NEW))
    return None if record is None else record.instance.url


async def renewal(registration: AsyncRegistration) -> None:
    """Wait for the next acknowledged renewal."""
    before = registration.last_renewed
    for _ in range(500):
        if registration.last_renewed != before:
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"not renewed: {registration.last_error}")


def test_an_old_process_that_leaves_does_not_take_out_the_new_one() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        old = await client.register(ORDERS)
        await taken_over(cluster)
        await old.unregister()
        assert present(cluster) == NEW.url
        await client.register(ORDERS)
        await taken_over(cluster)
        await client.close()
        assert present(cluster) == NEW.url

    play(scenario)


def test_an_old_process_is_told_of_the_new_one_and_does_not_keep_its_address_alive() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        lost: asyncio.Queue[AsyncRegistration] = asyncio.Queue()
        old = await client.register(ORDERS, SHORT_TTL_MS, on_lease_lost=lost.put_nowait)
        await taken_over(cluster)
        assert await lost.get() is old
        assert "another registration has taken its place" in str(old.last_error)
        assert "epoch 2" in str(old.last_error)
        assert present(cluster) == NEW.url
        cluster.advance(61_000)
        assert present(cluster) is None, "nobody renewed the lease of the new process, which has died"

    play(scenario)


@pytest.mark.slow
def test_an_instance_that_expired_is_registered_again_and_its_new_registration_is_renewed() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        back: asyncio.Queue[AsyncRegistration] = asyncio.Queue()
        mine = await client.register(ORDERS, SHORT_TTL_MS, on_reregistered=back.put_nowait)
        await cluster["n2"].propose(Unregister((key_of(ORDERS),)), timeout_ms=1_000)
        await back.get()
        assert mine.version is not None
        assert mine.version.epoch == 2
        await renewal(mine)
        assert mine.state == "active"
        await mine.unregister()
        assert present(cluster) is None

    play(scenario)


def test_workers_that_share_an_instance_keep_it_as_long_as_one_of_them_lives() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        mine = await client.register(ORDERS, SHORT_TTL_MS, shared=True)
        await taken_over(cluster)
        await renewal(mine)
        assert mine.state == "active"
        await mine.unregister()
        assert present(cluster) == NEW.url
        with pytest.raises(InvalidInput, match="shared"):
            await client.register(ORDERS, shared=True, expected_revision=0)

    play(scenario)


@pytest.mark.slow
def test_a_renewal_of_the_own_registration_costs_no_more_than_any_other() -> None:
    """A condition would need a renewal by key. But the expected epoch is the lease id, so the node renews by id."""

    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        mine = await client.register(ORDERS, SHORT_TTL_MS)
        await renewal(mine)
        renewals = [c for node in cluster.nodes.values() for c in node.proposed if isinstance(c, Renew)]
        assert set(renewals) == {Renew((1,))}

    play(scenario)


@pytest.mark.slow
def test_many_instances_are_registered_in_one_request_and_each_has_its_version() -> None:
    async def scenario(client: AsyncArtemisClient, cluster: LoopbackCluster, hosts: ByHost) -> None:
        await client.register(ORDERS)
        fleet = [ORDERS.replace(instance_id=f"orders-{number}") for number in range(2, 7)]
        asked = len(hosts.asked)
        back: asyncio.Queue[AsyncRegistration] = asyncio.Queue()
        registrations = await client.register_all(fleet, SHORT_TTL_MS, on_reregistered=back.put_nowait)
        assert len(hosts.asked) == asked + 1
        found = await client.lookup(ORDERS.service_id, versions=True)
        versions = dict(zip(found.instances, found.versions, strict=True))
        assert [one.version for one in registrations] == [versions[one.instance] for one in registrations]

        await cluster["n2"].propose(Unregister(tuple(one.key for one in fleet)), timeout_ms=1_000)
        for _ in fleet:
            await back.get()
        again = [c for node in cluster.nodes.values() for c in node.proposed if isinstance(c, Register)]
        assert [len(command.items) for command in again] == [1, 5, 5], "lost together, registered together"
        found = await client.lookup(ORDERS.service_id, versions=True)
        versions = dict(zip(found.instances, found.versions, strict=True))
        assert [one.version for one in registrations] == [versions[one.instance] for one in registrations]

    play(scenario)

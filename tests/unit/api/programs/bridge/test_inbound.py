"""The old registry is polled while a pass writes to Artemis, so a pass can end with a newer listing than it planned."""

import pytest

from tests.support.bridge import bridged
from tests.support.old_registries import MockEureka, MockJava


async def copy_one_instance(world, settle_s):
    """Return a tenure that has copied ``web/a``. Only the test starts its polls and passes."""
    world.old.start("web", "a", 1)
    tenure = await world.bridge(settle_s=settle_s)._read_once(world.registry)
    await tenure.inbound.reconcile()
    assert await world.listed() == {"web/a": 1}
    return tenure


async def reconcile_with_a_poll_during_the_write(world, tenure):
    register = world.registry.register

    async def poll_and_register(*arguments):
        await tenure.old.poll()
        return await register(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.registry, "register", poll_and_register)
        await tenure.inbound.reconcile()


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("settle_s", [3600, 0])
@bridged(MockEureka, MockJava)
async def test_a_copy_is_removed_only_if_the_latest_listing_shows_that_its_original_left(world, settle_s, returns):
    tenure = await copy_one_instance(world, settle_s)
    world.old.lose_data()
    world.old.start("web", "b", 2)
    await tenure.old.poll()
    if returns:
        world.old.start("web", "a", 3)

    await reconcile_with_a_poll_during_the_write(world, tenure)
    if returns or settle_s:
        assert await world.listed() == {"web/a": 1, "web/b": 2}
    else:
        assert await world.listed() == {"web/b": 2}

    if returns:
        await tenure.inbound.reconcile()
        assert await world.listed() == {"web/a": 3, "web/b": 2}


@pytest.mark.parametrize("settle_s", [3600, 0])
@bridged(MockJava)
async def test_an_original_that_returns_in_another_region_has_one_copy_after_each_pass(world, settle_s):
    tenure = await copy_one_instance(world, settle_s)
    world.old.lose_data()
    world.old.start("web", "b", 2)
    await tenure.old.poll()
    world.old.start("web", "a", 3, regionId="other")

    await reconcile_with_a_poll_during_the_write(world, tenure)
    assert (await world.rows())["web/a"]["region_id"] == "lab"
    await tenure.inbound.reconcile()
    assert (await world.rows())["web/a"]["region_id"] == "other"

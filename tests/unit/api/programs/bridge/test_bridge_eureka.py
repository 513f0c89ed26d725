"""Eureka's peers and response cache. ``tests/cluster/bridge/test_bridge_eureka.py`` has the real servers."""

import httpx
import pytest

from artemis.api.programs.bridge.adapter import Key, SourceError
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged
from tests.support.old_registries import MockEureka


def two_peers(world):
    """Return a second node, which gets no replication, and the options of a bridge to both."""
    nodes = {"old": world.old, "peer": MockEureka()}
    transport = httpx.MockTransport(lambda request: nodes[request.url.host].handle_async_request(request))
    return nodes["peer"], {"transport": transport, "urls": ("http://old", "http://peer")}


async def copied_to_both(world):
    peer, options = two_peers(world)
    await world.start("web", "new", 2)
    world.run(**options)
    await world.agree({"web/new": 2})
    peer.register(world.old.instances["WEB", "new"])  # the last replication before the cut
    return peer, options


@bridged(MockEureka)
async def test_a_drain_and_a_removal_reach_peers_that_are_cut_apart(world):
    peer, _ = await copied_to_both(world)
    await world.start("web", "new", 2, up=False)
    await until_async(lambda: (world.old.listed(), peer.listed()) == ({}, {}), seconds=20)
    await world.leave("web", "new")
    await until_async(lambda: (world.old.instances, peer.instances) == ({}, {}))


@pytest.mark.parametrize("drops_metadata", [False, True])
@bridged(MockEureka)
async def test_each_version_of_a_copy_wins_over_the_former_even_after_a_takeover(world, drops_metadata):
    world.old.drops_metadata = drops_metadata
    world.old.is_cached = True  # so the successor's listing has none of the versions
    for port in 1, 2, 3:
        former = world.old.instances.get(("WEB", "new"))
        await world.start("web", "new", port)
        world.run()
        await world.agree({"web/new": port})
        await world.stop()
        if former is not None:
            world.old.register(former)  # a peer that was cut off replicates what it has
            assert world.old.listed() == {"web/new": port}
    world.old.refresh()
    assert (await world.bridge().check()).originals == {}


@pytest.mark.slow
@bridged(MockEureka)
async def test_a_peer_that_has_missed_a_change_is_reported_and_repaired(world):
    peer, options = await copied_to_both(world)
    peer.go_down()
    await world.start("web", "new", 2, up=False)
    await world.agree({})
    await world.stop()
    with pytest.raises(SourceError, match="more may be left: not all nodes"):
        await world.bridge(name="other", **options).clean()
    peer.fault = None
    assert "outdated" in (await world.bridge(**options).check()).differences[Key("web", "new")]
    world.run(**options)
    await until_async(lambda: peer.listed() == {})


@bridged(MockEureka)
async def test_check_waits_for_the_cache_before_it_passes(world):
    world.old.is_cached = True
    for number in range(5):
        world.old.start("web", str(number))
    report = await world.bridge().check()
    assert (report.can_switch_off, len(report.originals)) == (False, 5)


@pytest.mark.slow
@bridged(MockEureka)
async def test_clean_removes_the_copies_that_the_cache_does_not_list_yet(world):
    world.old.is_cached = True
    world.run()
    for number in range(6):
        await world.start("web", str(number))
        await until_async(lambda: len(world.old.instances) > number)  # noqa: B023
        if number == 1:
            world.old.refresh()
    await world.stop()
    assert (await world.bridge().clean(), world.old.instances) == ((0, 6), {})

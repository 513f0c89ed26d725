"""The bridge copies the instances and keys of other teams while one team is at its share."""

import asyncio

import pytest

from artemis.api.programs.bridge.consul import keys
from artemis.teams.model import NO_TEAM, Team
from artemis.teams.part import EditTeams
from artemis.transactions import Transaction
from jepsen_lite.waiting import until_async
from tests.support.bridge import bridged, propose
from tests.support.consuls import MockConsul


@pytest.fixture(autouse=True)
def _short_blocking_queries(monkeypatch):
    monkeypatch.setattr(keys, "WAIT_S", 0.05)


async def set_teams(world, *teams):
    await asyncio.to_thread(propose, world.memory, Transaction((), (EditTeams(teams),)))


def problems(bridge):
    return " ".join(bridge.status.describe())


@bridged(MockConsul)
async def test_a_full_share_refuses_only_the_growth_of_its_team(world):
    job, shop = Team("job", ("job",), keys=("config/job/",)), Team("shop", ("shop",), keys=("config/shop/", "config/~"))
    await set_teams(world, job, shop, Team(NO_TEAM, share=0))  # the receipts have no team
    for name in "ab":
        world.old.put_key(f"config/job/{name}", b"old")
    world.old.start("job", "old")
    bridge = world.run(key_prefixes=("config/",))
    await world.key_passes()
    await until_async(world.listed)
    await world.stop()

    await set_teams(world, Team("job", job.services, keys=job.keys, share=0))
    written = {"job/a": b"new", "job/b": b"much longer", "job/c": b"new", "shop/a": b"new"}
    for name, value in written.items():
        world.old.put_key(f"config/{name}", value)
    for service in ("job", "shop"):
        world.old.start(service, "new")
    bridge = world.run(key_prefixes=("config/",))
    await world.key_passes()
    assert await world.keys() == {"config/job/a": b"new", "config/job/b": b"old", "config/shop/a": b"new"}
    await until_async(lambda: problems(bridge).count("the share of team 'job' is full") >= 2)
    assert sorted(await world.listed()) == ["job/old", "shop/new"]

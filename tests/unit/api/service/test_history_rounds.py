"""Rounds skip the write while changes keep coming, but never where a reader or a crash would notice."""

import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from artemis.api.service.history import recorder
from artemis.api.service.history.model import Flag
from artemis.part import StateLimits
from tests.support.history_writes import names, register
from tests.support.linked_node import at
from tests.support.loopback import LoopbackCluster, LoopbackNode
from tests.support.recorded import RecordingMember

pytestmark = pytest.mark.anyio

LIMITS = StateLimits(changes_max=1)  # so that an import cannot stand in for a lost event


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
async def member(tmp_path, monkeypatch):
    member = RecordingMember(LoopbackCluster("n1", limits=LIMITS), tmp_path / "n1", limits=LIMITS)
    member.seconds = 0.0
    monkeypatch.setattr(recorder, "time", SimpleNamespace(monotonic=lambda: member.seconds))
    change(member)
    await member.sync()
    yield member
    member.close()


def change(member):
    register(member, at("lab", "orders", metadata={"version": str(member.node.registry.revision)}))


async def one_second(member):
    """Run a periodic round. Return whether the database then has all changes."""
    member.seconds += recorder.ROUND_INTERVAL_S
    await member.recorder._start_round()
    return member.store.saved_progress().mark.revision == member.node.registry.revision


async def test_steady_changes_are_written_every_ten_seconds_and_the_disk_is_checked_every_second(member, monkeypatch):
    checks = []
    monkeypatch.setattr(member.store, "free_disk_space", lambda: checks.append(member.seconds))
    written_at = []
    for _ in range(30):
        change(member)
        if await one_second(member):
            written_at.append(member.seconds)
    assert (written_at, checks) == ([10, 20, 30], list(range(1, 31)))


async def test_the_last_change_is_written_after_a_quiet_second(member):
    change(member)
    assert [await one_second(member), await one_second(member)] == [False, True]


async def test_a_read_has_the_changes_that_rounds_have_skipped(member):
    change(member)
    assert not await one_second(member)
    change(member)
    page = await member.page("orders")
    assert (page.problem, len(page.rows)) == (None, 3)


async def test_every_term_that_lasts_a_second_is_recorded_among_steady_changes(member):
    first = member.cluster.term
    for _ in range(3):
        change(member)
        member.cluster.term += 1
        await one_second(member)
    rows = await member.rows(optional_categories=Flag.LEADERS, has_instances=False)
    assert [row.event.term for row in rows] == [first + 3, first + 2, first + 1, first]


@pytest.mark.slow
@pytest.mark.parametrize("is_finished", [False, True], ids=["while it is written", "once it is written"])
async def test_a_crash_one_round_after_a_snapshot_leaves_no_gap(member, is_finished):
    rng = random.Random(1)
    for _ in range(5):
        for _ in range(rng.randrange(2, 8)):
            change(member)
            await one_second(member)
        change(member)
        member.save_snapshot()
        index = member.node.registry.applied_index
        fields = {"snapshot_index": index} if is_finished else {"is_writing_snapshot": True}
        status = replace(member.node.status(), **fields)
        member.node.status = lambda status=status: status
        await one_second(member)
        change(member)
        member.start()
    page = await member.page("orders")
    assert (page.gaps, len(await names(member, "orders"))) == ([], member.node.registry.revision)


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_snapshot_from_the_leader_leaves_a_gap_only_for_the_entries_that_it_skips(member, crashes):
    for _ in range(5):
        change(member)
        assert not await one_second(member)
    if crashes:
        member.start()
    applied_ms, applied = member.now_ms(), member.node.registry.revision

    own, member.node = member.node, LoopbackNode(member.cluster, "n2", LIMITS)
    member.node.catch_up()
    for _ in range(3):
        change(member)
    leader, member.node = member.node, own
    member.install_snapshot(leader.registry)

    page = await member.page("orders")
    assert [gap.since_ms for gap in page.gaps] == [applied_ms]
    assert [row.event.serving for row in page.rows[-applied:]] == [1] * applied

"""The bounds of the list of outages, and what wrong clocks and a failing database do to it."""

import sqlite3
import threading
import time
from contextlib import closing

import pytest

from artemis import snapshot
from artemis.access.scopes import ServiceScope
from artemis.api.service.history import recorder, serving
from artemis.api.service.history.outages import queries as outage_queries
from artemis.api.service.history.outages import table as outage_table
from artemis.api.service.history.outages.model import Kind
from artemis.catalog.commands import Register, Registration, Unregister, UnregisterCrashed
from artemis.commands import Proposal, encode_entry, encode_proposal
from artemis.outages.losses import DismissLosses
from artemis.part import StateLimits
from artemis.teams.model import Team
from artemis.teams.part import EditTeams
from artemis.traffic.model import Target
from artemis.transactions import Transaction
from tests.support.linked_node import at
from tests.support.loopback import EPOCH_MS, LoopbackCluster
from tests.support.recorded import MIB, RecordingMember
from tests.support.regions import pull_out
from tests.support.replica import frozen_bytes

pytestmark = pytest.mark.anyio

DAY_MS = 86_400_000
SHORT = StateLimits(changes_max=20)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def member(tmp_path):
    member = RecordingMember(LoopbackCluster("n1", limits=SHORT), tmp_path / "n1", 2 * MIB, SHORT)
    yield member
    member.close()


def apply(member, command, clock_error_ms=0):
    cluster = member.cluster
    cluster.clock_ms += 10
    proposal = encode_proposal(Proposal("tests", 1, len(cluster.log), None, cluster.clock_ms, command))
    at_ms = EPOCH_MS + cluster.clock_ms + clock_error_ms
    cluster.log.append(encode_entry(cluster.clock_ms, (proposal,), cluster.log_format, at_ms))
    member.node.catch_up()


def register(member, *names, status="up", clock_error_ms=0):
    instances = [at("lab", name, status=status) for name in names]
    apply(member, Register(tuple(Registration(each, 400 * DAY_MS) for each in instances)), clock_error_ms)


def unregister(member, *names):
    apply(member, Unregister(tuple(at("lab", name).key for name in names)))


def outage(member, *names):
    for status in ("up", "down", "up"):
        register(member, *names, status=status)


async def listed(member, **fields):
    """The service of each period, and whether that is open."""
    return [(each.service_id, each.until_ms is None) for each in await member.outages(**fields)]


def assert_within_shares(member):
    assert member.disk_bytes() <= member.size_bytes
    database = member.store._writer
    stored = database.execute("SELECT kind, count(*), sum(bytes) FROM outages GROUP BY kind").fetchall()
    assert stored == database.execute("SELECT kind, periods, bytes FROM outage_kinds WHERE periods").fetchall()
    assert all(size <= member.size_bytes // outage_table.SHARES for _, _, size in stored)


@pytest.mark.slow
async def test_a_period_outlasts_the_events_of_its_busy_service(member):
    outage(member, "busy")
    (before,) = await member.outages()
    for _ in range(30):
        others = [at("lab", "busy", number) for number in range(2, 250)]
        apply(member, Register(tuple(Registration(each, DAY_MS) for each in others)))
        apply(member, Unregister(tuple(each.key for each in others)))
        await member.sync()
    assert (await member.rows("busy"))[-1].at > before.until_ms
    assert (await member.outage_page()) == ([before], None, 0, [], None)


@pytest.mark.slow
@pytest.mark.parametrize(("length", "count"), [(10, 100), (5_000, 2)])
async def test_jobs_evict_only_orderly_periods(member, length, count):
    outage(member, "orders")
    register(member, "stopped")
    unregister(member, "stopped")
    for number in range(8):
        names = [f"job-{number}-{each}".ljust(length, "x") for each in range(count)]
        register(member, *names)
        unregister(member, *names)
        assert await member.sync()
        assert_within_shares(member)
    assert (await listed(member), (await member.outage_page()).complete_since_ms) == ([("orders", False)], 0)
    page = await member.outage_page(has_orderly=True)
    assert page.outages[0].service_id == names[-1]
    assert page.complete_since_ms > page.outages[-1].until_ms

    # A failure is listed although the orderly period that it continues is gone.
    assert await listed(member, service_id="stopped", has_orderly=True) == []
    register(member, "stopped", status="down")
    assert await listed(member, service_id="stopped") == [("stopped", True)]


async def test_a_flapping_service_evicts_only_its_own_periods(member):
    for _ in range(15):
        outage(member, "quiet")
    starts_ms = []
    for number in range(400):
        outage(member, "flapping")
        starts_ms.append(member.now_ms() - 10)
        if number % 50 == 49:
            assert await member.sync()
            assert_within_shares(member)
    for selection in {"service_id": "quiet"}, {"scope": ServiceScope(("q",))}:
        page = await member.outage_page(**selection)
        assert (len(page.outages), page.complete_since_ms) == (15, 0)
    page = await member.outage_page(service_id="flapping")
    assert 100 < len(page.outages) < 400
    assert [each.since_ms for each in page.outages] == [
        each for each in reversed(starts_ms) if each >= page.complete_since_ms
    ]
    assert (await member.outage_page()).complete_since_ms == page.complete_since_ms


@pytest.mark.slow
@pytest.mark.parametrize("has_teams", [True, False])
@pytest.mark.parametrize("names", [1_000, 100])
async def test_ended_periods_never_evict_an_ongoing_one(member, has_teams, names):
    if has_teams:
        apply(member, Transaction((), (EditTeams((Team("batch", ("job-",)), Team("shop", ("shop-",)))),)))
    outage(member, "shop-ended")
    register(member, "shop-down", "job-down", status="down")
    for first in range(0, 1_000, 100):
        outage(member, *[f"job-{number % names}" for number in range(first, first + 100)])
        assert await member.sync()
        assert_within_shares(member)
    assert {each.service_id for each in await member.outages(is_open_only=True)} == {"shop-down", "job-down"}
    assert bool(await listed(member, service_id="shop-ended")) == has_teams


@pytest.mark.slow
async def test_a_team_whose_outages_never_end_evicts_only_its_own(member):
    apply(member, Transaction((), (EditTeams((Team("batch", ("job-",)),)),)))
    outage(member, "ended")
    register(member, "down", status="down")
    for number in range(10):
        register(member, *[f"job-{number}-{each}" for each in range(100)], status="down")
        assert await member.sync()
        assert_within_shares(member)
    assert (await listed(member))[-2:] == [("down", True), ("ended", False)]


@pytest.mark.parametrize("loses_its_disk", [False, True])
async def test_a_member_that_missed_a_drain_or_a_dismissal_finds_it(member, monkeypatch, loses_its_disk):
    register(member, "drained", "retired")
    register(member, "retired", "down", status="down")
    unregister(member, "retired")
    await member.sync()
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "QUEUE_BYTES_MAX", 0)
        apply(member, pull_out(Target("instance", "lab", "drained", name="db-1")))
        apply(member, DismissLosses(("retired",)))
    if loses_its_disk:
        member.close()
        for path in member.directory.iterdir():
            path.unlink()
        member.save_snapshot()
        member.start()
    found = await member.outages(has_orderly=True, is_open_only=True)
    notes = {each.service_id: (each.notes.is_drain, each.notes.dismissal is not None) for each in found}
    assert notes == {"drained": (True, False), "retired": (False, True), "down": (False, False)}


@pytest.mark.slow
async def test_the_periods_shrink_with_the_database(member):
    for number in range(3):
        outage(member, *[f"service-{number}-{each}" for each in range(40)])
    assert len(await member.outages()) == 120
    member.size_bytes = 128 * 1024
    member.start()
    await member.sync()
    page = await member.outage_page()
    assert 0 < len(page.outages) < 40
    assert page.complete_since_ms > 0


async def test_periods_expire_30_days_after_their_end_but_not_by_a_wrong_clock(member):
    outage(member, "old")
    register(member, "long", status="down")

    async def days_later(wall_days, real_days):
        member.store._created_at = time.monotonic() - real_days * 86_400
        member.clock_error_ms = wall_days * DAY_MS
        register(member, "other")
        await member.sync()
        return await listed(member)

    whole = await days_later(0, 0)
    assert whole == [("long", True), ("old", False)] == await days_later(400, 2)
    register(member, "long", clock_error_ms=2 * DAY_MS)
    assert await days_later(0, 40) == await days_later(29, 41) == [("long", False), ("old", False)]
    assert await days_later(31, 42) == [("long", False)]
    assert (await member.outage_page()).complete_since_ms > EPOCH_MS


async def test_the_log_pairs_start_and_end_whatever_the_clock_says(member):
    register(member, "orders")
    register(member, "orders", status="down", clock_error_ms=7_200_000)
    await member.sync()
    register(member, "orders")
    await member.sync()
    register(member, "orders", status="down")
    ahead, later = await member.outages()
    assert (ahead.since_ms - ahead.until_ms, later.until_ms) == (7_199_990, None)
    assert await member.outages(is_latest_only=True) == [later]
    assert await member.outages(until_ms=member.now_ms()) == [ahead, later]


async def test_a_gap_ends_only_the_periods_of_services_that_may_have_changed(member, monkeypatch):
    register(member, "returned", "still-down", "still-gone", "later-down", "later-gone")
    register(member, "returned", "still-down", status="down")
    unregister(member, "still-gone")
    await member.sync()
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "QUEUE_BYTES_MAX", 0)
        register(member, "returned")
        register(member, "later-down", status="down")
        unregister(member, "later-gone")
    page = await member.outage_page(has_orderly=True)
    found = {
        each.service_id: (each.kind, each.is_start_unknown, each.is_end_unknown, each.until_ms) for each in page.outages
    }
    (gap,) = page.gaps
    assert found == {
        "returned": (Kind.FAILURE, False, True, gap.until_ms),
        "still-down": (Kind.FAILURE, False, False, None),
        "still-gone": (Kind.ORDERLY, False, False, None),
        "later-down": (Kind.FAILURE, True, False, None),
        "later-gone": (Kind.ORDERLY, True, False, None),
    }
    assert await member.outages(has_orderly=True, limit=1) == page.outages
    register(member, *found)
    assert all(each.until_ms for each in await member.outages(has_orderly=True))


async def test_a_crash_in_a_gap_makes_an_orderly_period_a_failure(member, monkeypatch):
    register(member, "before", "within", "stopped")
    unregister(member, "before", "stopped")
    await member.sync()
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "QUEUE_BYTES_MAX", 0)
        unregister(member, "within")
        apply(member, UnregisterCrashed((at("lab", "before").key, at("lab", "within").key), crash="1"))
    found = {each.service_id: (each.kind, each.is_start_unknown) for each in await member.outages(has_orderly=True)}
    assert found == {"before": (Kind.FAILURE, False), "within": (Kind.FAILURE, True), "stopped": (Kind.ORDERLY, False)}


async def test_a_restore_lists_each_outage_once(member, tmp_path):
    register(member, "down", "gone", status="down")
    unregister(member, "gone")
    await member.sync()
    restored = snapshot.decode(frozen_bytes(member.node.registry))
    restored.start_new_cluster(member.now_ms())
    restored.applied_index = len(member.cluster.log)
    with closing(RecordingMember(LoopbackCluster("n1", limits=SHORT), tmp_path / "new", 2 * MIB, SHORT)) as new:
        new.cluster.log[:] = member.cluster.log
        new.install_snapshot(restored)
        await new.sync()  # it waits for the other members, and has no cluster id yet
        new.cluster.cluster_id = "c1"
        new.cluster.log.append(encode_entry(restored.clock_ms, at_ms=member.now_ms()))
        found = await new.outages(has_orderly=True)
    assert sorted((each.service_id, each.until_ms or 0) for each in found) == [("down", 0), ("gone", 0)]


async def test_a_database_that_is_behind_shows_no_ended_period_as_open(member, monkeypatch):
    register(member, "returns", "stays", status="down")
    await member.sync()
    member.set_timeout(0.01)
    released, add_events = threading.Event(), member.store.add_events
    monkeypatch.setattr(member.store, "add_events", lambda rows: released.wait(60) and add_events(rows))
    register(member, "returns")
    page = await member.outage_page()
    assert page.problem == "its database is behind"
    assert {each.service_id: each.is_end_unknown for each in page.outages} == {"returns": True, "stays": False}

    member.set_timeout(None)
    released.set()
    page = await member.outage_page(service_id="returns")
    assert (page.problem, page.gaps, page.outages[0].is_end_unknown) == (None, [], False)


async def test_periods_wait_for_another_process_and_none_is_lost(member):
    register(member, "orders", status="down")
    await member.sync()
    with closing(sqlite3.connect(member.path, isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        outage(member, "orders", "stock")
        assert "another process" in (await member.outage_page()).problem
    assert await listed(member) == [("stock", False), ("orders", False), ("orders", False)]
    assert (await member.outage_page()).gaps == []


async def test_a_member_without_a_history_says_so(member):
    member.start(records=False)
    outage(member, "orders")
    assert await member.outage_page() == ([], None, member.now_ms(), [], "history_bytes is 0")


async def test_a_service_is_counted_once(member, monkeypatch):
    counted, count = [], serving.faulty_count
    monkeypatch.setattr(serving, "faulty_count", lambda view, *rest: counted.append(view) or count(view, *rest))
    apply(member, Register((Registration(at("lab", "orders", 2, status="down"), DAY_MS),)))
    for _ in range(5):
        outage(member, "orders")
        await member.sync()
    assert (len(await member.outages()), len(counted)) == (6, 1)


async def test_a_page_of_large_periods_ends_early_with_a_cursor(member, monkeypatch):
    monkeypatch.setattr(outage_queries, "RESULT_BYTES_MAX", 1_000)
    outage(member, *[f"service-{number}" for number in range(10)])
    assert 1 < len((await member.outage_page()).outages) < 10
    assert len(await member.outages()) == 10


@pytest.mark.parametrize("name", ["a\x00b", "back\\slash", "größe😀", "%_*?[", "'\"", "\x7f"])
async def test_any_service_id_has_periods_of_its_own(member, name):
    outage(member, name, f"{name}2")
    assert await listed(member, scope=ServiceScope((name,))) == [(f"{name}2", False), (name, False)]
    assert await listed(member, service_id=name) == await listed(member, scope=ServiceScope(exact=(name,)))
    assert await listed(member, service_id=name) == [(name, False)]


@pytest.mark.parametrize(
    ("statuses", "expected"),
    [
        (["starting", "up"], []),
        (["STARTING", "starting"], []),
        (["starting", "down"], [("changed", False)]),
        (["up", "starting", "up"], [("changed", True)]),
    ],
)
async def test_the_first_start_of_a_service_is_no_outage(member, statuses, expected):
    for status in statuses:
        register(member, "orders", status=status)
    found = await member.outages(has_orderly=True)
    assert [(each.event.event.event, each.until_ms is not None) for each in found] == expected

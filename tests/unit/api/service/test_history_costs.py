"""What the history costs its member: space beside other processes, work after a restart, and work at size."""

import logging
import shutil
import sqlite3
from contextlib import closing, contextmanager
from random import Random

import pytest

from artemis.api.service.history import disk, recorder, store
from artemis.api.service.history.chart import PERIODS
from artemis.api.service.history.errors import StoreBlocked
from artemis.api.service.history.model import Flag
from artemis.api.service.history.outages import table as outage_table
from artemis.catalog.commands import Register, Registration
from artemis.history.observations import Observations
from artemis.part import StateLimits
from artemis.traffic import sweep
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.support.history_writes import apply, names, outage, register, unregister
from tests.support.linked_node import at
from tests.support.loopback import LoopbackCluster
from tests.support.recorded import MIB, RecordingMember

pytestmark = pytest.mark.anyio

SHORT = StateLimits(changes_max=20)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def member(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "BUSY_TIMEOUT_S", 0)
    monkeypatch.setattr(recorder, "RETRY_S", 0)
    member = RecordingMember(LoopbackCluster("n1", limits=SHORT), tmp_path / "n1", 2 * MIB, SHORT)
    yield member
    member.close()


@contextmanager
def outsider(member, statement="BEGIN"):
    """Another connection, which is in the middle of a transaction."""
    with closing(sqlite3.connect(member.path, isolation_level=None)) as connection:
        connection.execute(statement)
        connection.execute("SELECT count(*) FROM events").fetchall()
        yield connection


async def churn(member, rounds, count=300):
    for round_number in range(rounds):
        register(member, *[at("lab", "busy", metadata={"version": f"{round_number}.{each}"}) for each in range(count)])
        await member.sync()
        assert member.disk_bytes() <= member.size_bytes


@pytest.mark.slow
async def test_the_chart_of_a_paused_history_ends_with_the_true_level_and_a_gap(member):
    register(member, at("lab", "orders"))
    await member.sync()
    with outsider(member):
        await churn(member, 10)
        unregister(member, at("lab", "orders"), after_ms=300_000)
        outage_ms = member.now_ms()
        member.cluster.advance(300_000)
        chart = await member.charts.chart("orders", PERIODS["1h"])
        (gap,) = chart.gaps
        assert gap.since_ms <= outage_ms < member.now_ms() < gap.until_ms
        assert chart.serving[-2:] == [1, 0]
    chart = await member.charts.chart("orders", PERIODS["1h"])
    assert (chart.gaps, chart.serving[-7:]) == ([], [1, *[0] * 6])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "cause"),
    [("BEGIN", "keeps a transaction open in history.sqlite"), ("BEGIN IMMEDIATE", "has locked history.sqlite")],
)
async def test_another_process_pauses_the_history_and_nothing_is_lost(member, statement, cause):
    await outage(member, "orders")
    with outsider(member, statement):
        await churn(member, 10)
        member.cluster.term += 1
        unregister(member, at("lab", "orders"))
        page = await member.page("orders")
        assert list(member.recorder.problems()) == [f"it has paused its history, because another process {cause}"]
        assert page.problem == f"another process {cause}"
        assert [row.event.serving for row in page.rows] == [None, 1, 0, 1]

    page = await member.page("orders")
    assert (page.problem, page.gaps, [row.event.serving for row in page.rows]) == (None, [], [0, 1, 0, 1])
    assert (len(await names(member, "busy")), list(member.recorder.problems())) == (3_000, [])
    leaders = await member.rows(optional_categories=Flag.LEADERS, has_instances=False)
    assert [row.event.term for row in leaders] == [4, 3]


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_long_pause_becomes_a_gap_with_its_cause(member, monkeypatch, restarts):
    await outage(member, "orders")
    with outsider(member):
        await churn(member, 10)
        if restarts:
            member.start()
            await member.sync()
        monkeypatch.setattr(recorder, "QUEUE_BYTES_MAX", 500_000)
        await churn(member, 40)
    await member.sync()
    (problem,) = member.recorder.problems()
    assert problem.startswith("its history has a gap, because another process keeps a transaction open")
    await outage(member, "later")
    page = await member.page("later")
    assert (page.problem, [row.event.serving for row in page.rows], len(page.gaps)) == (None, [1, 0, 1], 1)


async def test_a_batch_that_a_blocked_read_loses_becomes_a_gap(member, monkeypatch):
    def block(_lease_ids):
        raise StoreBlocked("another process has locked history.sqlite")

    apply(member, Register((Registration(at("lab", "orders"), 5_000),)))
    await member.sync()
    with monkeypatch.context() as patch:
        patch.setattr(member.store, "registrants", block)
        member.cluster.advance(60_000)
        assert not await member.sync()
    page = await member.page("orders")
    assert ([row.event.event for row in page.rows], len(page.gaps), page.problem) == (
        ["expired", "registered"],
        1,
        None,
    )


def leave_free(member, monkeypatch, free_bytes, total_bytes=300 * MIB):
    """Let another file take all of the volume but ``free_bytes``. What the history gives back stays free."""
    shared_bytes = free_bytes + member.disk_bytes()
    usage = shutil._ntuple_diskusage
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage(total_bytes, 0, shared_bytes - member.disk_bytes()))


@pytest.mark.slow
async def test_an_idle_history_shrinks_and_keeps_its_newest_events(member, monkeypatch):
    await churn(member, 30)
    await outage(member, "quiet")
    before_bytes = member.disk_bytes()
    leave_free(member, monkeypatch, 100 * MIB - MIB // 2)
    assert await member.sync()
    assert member.disk_bytes() <= before_bytes - MIB // 2
    assert len(await names(member, "quiet")) == 3


@pytest.mark.slow
@pytest.mark.parametrize(("has_log_failed", "enough_mib", "short_mib"), [(False, 70, 45), (True, 80, 70)])
async def test_a_history_that_cannot_shrink_is_deleted_only_if_the_log_needs_the_space(
    member, monkeypatch, has_log_failed, enough_mib, short_mib
):
    member.size_bytes = 128 * MIB
    member.start()
    member.store.budget._has_log_failed = lambda: has_log_failed
    await outage(member, "quiet")
    with closing(sqlite3.connect(member.path)) as connection, connection:
        connection.execute("INSERT INTO meta VALUES ('ballast', zeroblob(?))", (60 * MIB,))
    monkeypatch.setattr(disk, "SHRINK_TIMEOUT_S", 0)
    with outsider(member), member.path.open("rb") as opened:
        leave_free(member, monkeypatch, enough_mib * MIB)
        for _ in range(3):
            await outage(member, "orders")
        assert len(await names(member, "quiet")) == 3

        leave_free(member, monkeypatch, short_mib * MIB)
        for _ in range(2):
            await member.sync()
        assert opened.read() == b"", "the space is free although the file is open"
        assert member.recorder.disk_bytes == member.disk_bytes() < MIB
        assert "nearly full" in next(member.recorder.problems())


async def test_a_brief_lack_of_room_deletes_nothing_unless_the_log_is_short_of_space(member, monkeypatch):
    monkeypatch.setattr(disk, "SHRINK_TIMEOUT_S", 3_600)
    await outage(member, "orders")
    leave_free(member, monkeypatch, 85 * MIB)
    assert len(await names(member, "orders")) == 3
    assert member.disk_bytes()
    monkeypatch.setattr(disk, "SHRINK_TIMEOUT_S", 0)
    await member.sync()
    assert not member.disk_bytes()


async def test_deleting_the_history_leaves_a_linked_copy_whole(member, monkeypatch, tmp_path):
    await outage(member, "orders")
    (tmp_path / "copy").hardlink_to(member.path)
    leave_free(member, monkeypatch, 0)
    await member.sync()
    assert member.disk_bytes() == 0 < (tmp_path / "copy").stat().st_size


@pytest.mark.parametrize(
    ("missing_bytes", "deleted"), [(0, []), (100, ["previous"]), (101, ["previous", "current"]), (1_101, [])]
)
def test_a_start_deletes_only_what_lets_the_log_open(tmp_path, monkeypatch, missing_bytes, deleted):
    paths = {"previous": tmp_path / disk.PREVIOUS_FILE_NAME, "current": tmp_path / disk.FILE_NAME}
    paths["previous"].write_bytes(bytes(100))
    paths["current"].write_bytes(bytes(1_000))
    monkeypatch.setattr(shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(MIB, 0, 5_000))
    assert disk.make_room(tmp_path, 5_000 + missing_bytes) == [paths[name] for name in deleted]
    assert [name for name, path in paths.items() if not path.exists()] == deleted


@pytest.mark.slow
async def test_replayed_entries_are_not_even_observed(member, monkeypatch, caplog):
    await churn(member, 5)
    await outage(member, "orders")
    monkeypatch.setattr(recorder, "QUEUE_BYTES_MAX", 10_000)
    unregister(member, at("lab", "orders"))  # not written before the restart
    observed = []
    monkeypatch.setattr(Observations, "end_entry", recording_index(observed))
    with caplog.at_level(logging.WARNING):
        member.start()
        page = await member.page("orders")
    assert observed == [len(member.cluster.log)]
    assert (page.problem, page.gaps, [row.event.serving for row in page.rows]) == (None, [], [0, 1, 0, 1])
    assert (caplog.messages, list(member.recorder.problems())) == ([], [])


def recording_index(observed):
    end_entry = Observations.end_entry

    def record(self, index, *arguments, **options):
        observed.append(index)
        end_entry(self, index, *arguments, **options)

    return record


async def test_a_restart_during_a_pull_out_still_links_its_effects(member, monkeypatch):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 4)
    register(member, *[at("lab", "orders", number, zone_id="a") for number in range(1, 16)])
    apply(member, Manage((Begin(Target("zone", "lab", "", "a"), "pull-out"),), Author("ann", at_ms=member.now_ms())))
    assert await member.sync()
    assert member.node.registry.sweep
    member.start()
    for _ in range(20):
        member.cluster.advance(1)
    assert (await member.rows("orders", collapse=True, has_instances=False))[0].effects == 15


@pytest.mark.slow
async def test_a_file_that_disappears_during_the_replay_gives_a_gap(member):
    await churn(member, 2)
    log, member.cluster.log = member.cluster.log, member.cluster.log[:-1]
    member.start()
    for path in member.directory.iterdir():
        path.unlink()
    await member.sync()
    member.cluster.log = log
    page = await member.page("busy")
    assert (page.problem, len(page.gaps), sum(row.event.serving is not None for row in page.rows)) == (None, 1, 300)


async def overwritten(member, offset, value):
    """Restart with one byte of the file changed, and check that the member records again."""
    member.close()
    with member.path.open("r+b") as file:
        file.seek(offset)
        file.write(bytes([value]))
    member.start()
    for _ in range(3):
        await outage(member, f"attempt-{offset}-{value}")
        await member.page()
    await outage(member, f"at-{offset}-{value}")
    page = await member.page(f"at-{offset}-{value}")
    assert (page.problem, [row.event.serving for row in page.rows]) == (None, [1, 0, 1]), (offset, value)


@pytest.mark.parametrize("offset", [18, 47])
async def test_a_header_with_an_unknown_format_counts_as_damage(member, offset):
    await outage(member, "orders")
    await overwritten(member, offset, 9)
    assert "its file was damaged" in next(member.recorder.problems())
    assert (member.directory / disk.PREVIOUS_FILE_NAME).exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    ["DELETE FROM sqlite_master", "UPDATE sqlite_master SET name = CAST(name AS BLOB) WHERE name = 'horizons'"],
)
async def test_a_schema_that_lacks_a_definition_counts_as_damage(member, statement):
    await outage(member, "orders")
    member.close()
    with closing(sqlite3.connect(member.path)) as connection:
        connection.executescript(f"PRAGMA writable_schema = ON; {statement}")
    await overwritten(member, 0, ord("S"))
    assert "its file was damaged" in next(member.recorder.problems())


async def test_an_impossible_number_of_free_pages_counts_as_damage(member):
    await outage(member, "orders")
    await overwritten(member, 36, 255)
    assert "pages are free" in next(member.recorder.problems())


async def test_a_generic_error_of_an_intact_file_is_no_damage(member):
    await outage(member, "orders")
    found, problem = await member.recorder.read(lambda connection: connection.execute("SELECT missing FROM events"))
    assert (found, problem) == (None, "its database cannot be read (no such column: missing)")
    assert (len(await names(member, "orders")), list(member.recorder.problems())) == (3, [])


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("seed", range(4))
async def test_recording_resumes_whichever_byte_of_the_header_or_the_schema_is_damaged(member, seed):
    random = Random(seed)
    await outage(member, "orders")
    member.close()
    intact, log = member.path.read_bytes(), list(member.cluster.log)
    schema_offset = intact.index(b"CREATE ", 100) - 40
    for offset in [*range(112), *random.sample(range(schema_offset, disk.PAGE_BYTES), 50)]:
        member.close()
        member.path.write_bytes(intact)
        member.cluster.log[:] = log
        await overwritten(member, offset, random.choice((0, 3, 9, ord("x"), 255)))


class Steps:
    """Counts the instructions of SQLite's virtual machine, in hundreds."""

    def __init__(self):
        self.count = 0

    def __call__(self):
        self.count += 1

    def watch(self, connection):
        connection.set_progress_handler(self, 100)
        return connection


@pytest.mark.slow
async def test_a_page_and_an_eviction_cost_the_same_with_many_more_services(tmp_path, monkeypatch):
    costs = []
    for thousands in 4, 24:
        member = RecordingMember(LoopbackCluster("n1", limits=SHORT), tmp_path / str(thousands), 64 * MIB, SHORT)
        for round_number in range(thousands):
            instances = [at("lab", f"job-{round_number}-{number}") for number in range(1_000)]
            register(member, *instances)
            unregister(member, *instances)
            await member.sync()
        member.store._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        eviction, page, connect = Steps(), Steps(), store._connect_reader
        eviction.watch(member.store._writer)
        before_bytes = member.path.stat().st_size
        with monkeypatch.context() as patch:
            patch.setattr(disk.Allowance, "pages_bytes", before_bytes - 300_000)
            patch.setattr(outage_table, "SHARES", 1)  # so that events go, and not the jobs' periods
            member.store._retention().fit()
            member.store._writer.set_progress_handler(None, 0)
            patch.setattr(store, "_connect_reader", lambda path, page=page, connect=connect: page.watch(connect(path)))
            found = await member.page(limit=100, optional_categories=Flag.KEYS | Flag.TOKENS, key_prefixes=("",))
        assert (len(found.rows), found.complete_since_ms > 0) == (100, True)
        costs.append((eviction.count, page.count))
        member.close()
    (few_eviction, few_page), (many_eviction, many_page) = costs
    assert many_eviction < 1.5 * few_eviction
    assert many_page < 1.5 * few_page


@pytest.mark.slow
async def test_a_large_eviction_frees_space_as_it_goes(member, monkeypatch):
    member.size_bytes = 16 * MIB
    member.start()
    await churn(member, 12, 5_000)
    sizes, before_transaction = [], member.store._before_transaction

    def note_size():
        sizes.append(member.disk_bytes())
        before_transaction()

    monkeypatch.setattr(member.store, "_before_transaction", note_size)
    leave_free(member, monkeypatch, 102 * MIB - member.disk_bytes())
    assert await member.sync()
    assert sizes[-1] <= 2.5 * MIB < 9 * MIB < sizes[0]
    assert sizes[len(sizes) // 2] < 0.7 * sizes[0]

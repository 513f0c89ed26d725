"""The bounds of the history's database, and what a failing one does to reads."""

import asyncio
import shutil
import sqlite3
import sys
import threading
import time
from collections import Counter

import pytest

from artemis.access.scopes import ServiceScope
from artemis.api.service.history import conversion, disk, entries, model, recorder
from artemis.api.service.history.chart import PERIODS
from artemis.api.service.history.conversion import public_url
from artemis.catalog.commands import Unregister
from artemis.part import StateLimits
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.support.history_writes import DAY_MS, apply, names, outage, register
from tests.support.linked_node import at
from tests.support.loopback import EPOCH_MS, LoopbackCluster
from tests.support.recorded import MIB, RecordingMember

pytestmark = pytest.mark.anyio

SHORT = StateLimits(changes_max=20)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def member(tmp_path):
    member = RecordingMember(LoopbackCluster("n1", limits=SHORT), tmp_path / "n1", 2 * MIB, SHORT)
    yield member
    member.close()


@pytest.mark.slow
async def test_a_busy_service_loses_its_own_minor_events_first_and_the_files_stay_within_the_size(member):
    await outage(member, "quiet")
    await outage(member, "busy")
    for round_number in range(60):
        register(member, *[at("lab", "busy", metadata={"version": f"{round_number}.{each}"}) for each in range(300)])
        assert await member.sync()
        assert member.disk_bytes() <= member.size_bytes

    quiet, busy = await member.page("quiet"), await member.rows("busy")
    assert ([row.event.event for row in quiet.rows], quiet.complete_since_ms) == (
        ["registered", "unregistered", "registered"],
        0,
    )
    assert [row.event.event for row in busy[-3:]] == ["registered", "unregistered", "registered"]
    assert 3_000 < len(busy) < 18_000
    # All events from the stated time on are there.
    since_ms = (await member.page("busy")).complete_since_ms
    assert since_ms == (await member.page()).complete_since_ms > busy[-1].at
    assert set(Counter(row.at for row in busy if row.at >= since_ms).values()) == {300}


@pytest.mark.slow
async def test_a_short_outage_stays_in_the_chart_after_its_events_are_evicted(member):
    register(member, at("lab", "busy"))
    apply(member, Unregister((at("lab", "busy").key,)), 300_000)
    register(member, at("lab", "busy"))
    outage_ms = member.now_ms()
    for _ in range(40):
        others = [at("lab", "busy", number) for number in range(2, 250)]
        register(member, *others, after_ms=20_000)
        apply(member, Unregister(tuple(each.key for each in others)))
        await member.sync()
    assert (await member.rows("busy"))[-1].at > outage_ms
    chart = await member.charts.chart("busy", PERIODS["1h"])
    assert [number for number, count in enumerate(chart.serving) if count == 0] == [
        (outage_ms - chart.since_ms) // 60_000
    ]
    assert (await member.charts.chart("busy", PERIODS["30d"])).serving[-1] == 0


@pytest.mark.ci_sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("length", [10, 5_000])
async def test_ever_new_service_ids_stay_within_the_size_too(member, length):
    count = 300 if length == 10 else 5
    for round_number in range(60):
        instances = [at("lab", f"job-{round_number}-{number}".ljust(length, "x")) for number in range(count)]
        register(member, *instances, after_ms=30_000)
        apply(member, Unregister(tuple(each.key for each in instances)))
        assert await member.sync()
        assert member.disk_bytes() <= member.size_bytes
    assert await names(member, instances[0].service_id) == ["unregistered", "registered"]
    assert (await member.page("job-0-0".ljust(length, "x"))).complete_since_ms > 0


@pytest.mark.slow
async def test_events_expire_after_30_days_but_not_by_a_wrong_clock(member, monkeypatch):
    await outage(member, "old")
    apply(
        member,
        Manage((Begin(Target("instance", "lab", "old", name="x"), "pull-out"),), Author("ann", at_ms=member.now_ms())),
    )
    await outage(member, "gone")
    apply(member, Unregister((at("lab", "gone").key,)))
    register(member, *[at("lab", "other", number) for number in range(30)])

    async def days_later(wall_days, real_days):
        member.store._created_at = time.monotonic() - real_days * 86_400
        member.clock_error_ms = wall_days * DAY_MS
        register(member, at("lab", "other"))
        await member.sync()
        return await names(member, "old"), await names(member, "gone")

    whole = await days_later(0, 0)
    assert (len(whole[0]), len(whole[1])) == (4, 4)
    assert await days_later(400, 2) == await days_later(0, 40) == await days_later(29, 41) == whole
    # What the replicated state still has stays visible.
    assert await days_later(31, 42) == (["pull-out"], ["unregistered"])
    assert (await member.page("old")).complete_since_ms > EPOCH_MS


@pytest.mark.slow
async def test_the_history_shrinks_and_then_stops_when_the_disk_runs_low(member, monkeypatch):
    for _ in range(30):
        register(member, *[at("lab", "busy")] * 300)
        await member.sync()
    assert member.disk_bytes() > 1.5 * MIB

    def with_room(room_bytes):
        total = 300 * MIB
        usage = shutil._ntuple_diskusage
        monkeypatch.setattr(
            shutil, "disk_usage", lambda _: usage(total, 0, total // 3 + room_bytes - member.disk_bytes())
        )
        monkeypatch.setattr(recorder, "RETRY_S", 0)
        register(member, at("lab", "busy"))

    with_room(int(1.2 * MIB))
    assert await member.sync()
    assert member.disk_bytes() <= 1.2 * MIB
    monkeypatch.setattr(disk, "SHRINK_TIMEOUT_S", 0)
    with_room(0)
    page = await member.page("busy")
    assert (member.disk_bytes(), len(page.rows), "nearly full" in page.problem) == (0, 20, True)
    with_room(50 * MIB)
    assert (await member.page("busy")).problem is None


def damage_header(member, _monkeypatch):
    member.close()
    member.path.write_bytes(b"not a database" * 1_000)
    member.save_snapshot()
    member.start()


def damage_pages(member, _monkeypatch):
    member.close()
    content = member.path.read_bytes()
    member.path.write_bytes(content[:8_192] + b"\xff" * (len(content) - 8_192))
    member.save_snapshot()
    member.start()


def damage_event(member, _monkeypatch):
    member.store._writer.execute("UPDATE events SET body = 'x'")


def delete_files(member, _monkeypatch):
    for path in member.directory.iterdir():
        path.unlink()


def fail_writes(member, monkeypatch):
    def fail(*_):
        raise sqlite3.OperationalError("database or disk is full")

    monkeypatch.setattr(member.store, "add_events", fail)


def fail_conversion(_member, monkeypatch):
    monkeypatch.setattr(entries, "instance_row", lambda *_: 1 / 0)


def overflow(_member, monkeypatch):
    monkeypatch.setattr(recorder, "QUEUE_BYTES_MAX", 1_000)


def remove_sqlite(member, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlite3", None)
    member.save_snapshot()
    member.start()


@pytest.mark.parametrize(
    "fault",
    [damage_header, damage_pages, damage_event, delete_files, fail_writes, fail_conversion, overflow, remove_sqlite],
)
async def test_a_fault_makes_a_gap_and_a_finding_and_reads_go_on(member, monkeypatch, fault):
    monkeypatch.setattr(recorder, "RETRY_S", 0)
    await outage(member, "orders")
    with monkeypatch.context() as patch:
        fault(member, patch)
        register(member, *[at("lab", "stock", number) for number in range(30)])
        for _ in range(2):
            page = await member.page()
            assert len(page.rows) >= 20
            assert page.problem or page.gaps
        assert list(member.recorder.problems())

    await member.sync()
    await outage(member, "later")
    page = await member.page()
    assert page.problem is None
    assert [row.event.serving for row in page.rows[:3]] == [1, 0, 1]
    assert page.gaps
    assert "gap" in next(member.recorder.problems())


@pytest.mark.parametrize("suffix", ["", "-wal", "-shm"])
async def test_recording_resumes_after_any_of_its_files_is_deleted(member, monkeypatch, suffix):
    monkeypatch.setattr(recorder, "RETRY_S", 0)
    await outage(member, "orders")
    (member.directory / f"{disk.FILE_NAME}{suffix}").unlink()
    await outage(member, "stock")
    assert "deleted" in next(member.recorder.problems())
    await member.sync()
    await outage(member, "later")
    page = await member.page("later")
    assert (page.problem, [row.event.serving for row in page.rows]) == (None, [1, 0, 1])


async def test_a_hanging_disk_delays_a_read_only_briefly_and_loses_nothing(member, monkeypatch):
    await outage(member, "orders")
    member.set_timeout(0.01)
    released, add_events = threading.Event(), member.store.add_events
    monkeypatch.setattr(member.store, "add_events", lambda rows: released.wait(60) and add_events(rows))
    apply(member, Unregister((at("lab", "orders").key,)))
    page = await member.page("orders")
    assert (page.problem, [row.event.serving for row in page.rows]) == ("its database is behind", [None, 1, 0, 1])

    member.set_timeout(None)
    released.set()
    page = await member.page("orders")
    assert (page.problem, page.gaps, [row.event.serving for row in page.rows]) == (None, [], [0, 1, 0, 1])


async def test_the_file_of_another_cluster_is_set_aside_and_all_files_are_private(member):
    member.cluster.cluster_id = "aa"
    await outage(member, "orders")
    member.cluster = LoopbackCluster("n1")
    member.cluster.cluster_id = "bb"
    member.start()
    await outage(member, "stock")
    assert await names(member, "orders") == []
    assert (member.directory / disk.PREVIOUS_FILE_NAME).exists()
    assert {path.stat().st_mode & 0o777 for path in member.directory.iterdir()} == {0o600}


async def test_changes_of_leader_are_recorded_once_also_across_a_restart(member):
    for leader_id, term in ("n1", 3), (None, 3), ("n2", 4), ("n2", 4):
        member.cluster.leader_id, member.cluster.term = leader_id, term
        member.cluster.advance(10)
        await member.sync()
    member.start()
    found = [(row.event.event, row.event.member) for row in await member.rows(optional_categories=model.Flag.LEADERS)]
    assert found == [("leader-elected", "n2"), ("leader-lost", "n1"), ("leader-found", "n1")]
    assert await member.rows() == []

    # The member did not see this election, so it does not claim its time.
    member.cluster.leader_id, member.cluster.term = "n3", 5
    member.cluster.advance(10)
    member.start()
    assert (await member.rows(optional_categories=model.Flag.LEADERS))[0].event == model.LeaderEvent(
        "leader-found", "n3", 5
    )


@pytest.mark.parametrize("name", ["a\x00b", "back\\slash", "größe😀", "%_*?[", "'\"", "\x7f"])
async def test_any_service_id_has_a_history_of_its_own(member, name):
    await outage(member, name)
    await outage(member, f"{name}2")
    assert len(await names(member, name)) == 3
    assert len(await names(member, "", scope=ServiceScope((name,)))) == 6
    assert len(await names(member, "", scope=ServiceScope(exact=(name,)))) == 3


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://10.0.0.1:80/path", "http://10.0.0.1:80/path"),
        ("postgres://ann:SECRET@db:5432/shop?password=SECRET", "postgres://db:5432/shop"),
        ("jdbc:sqlserver://db;password=SECRET", "jdbc:sqlserver://db"),
        ("http://ann:SEC/RET@db/#SECRET", "http://db/"),
        ("http://db/?mail=ann@SECRET", "http://…"),
        ("ann:SECRET@db:5432", "db:5432"),
        ("redis://db,password=SEC@RET", "redis://…"),
        ("redis://db:6379,ssl=true,auth=SEC@RET", "redis://…"),
        ("redis://[::1]:6379, ssl_password = SEC@RET", "redis://…"),
        ("host=db passwd=SEC@RET", "…"),
        ("pass=SEC@RET", "…"),
        ("https://SECRET==@db", "https://db"),
        ("redis://ann:SE,CR=ET@db", "redis://db"),
    ],
)
def test_a_url_loses_what_may_be_a_password(url, shown):
    assert public_url(url) == shown


async def test_no_secret_of_an_instance_reaches_the_file(member):
    for number in range(2):
        metadata = {
            "version": str(number),
            "password": f"SECRET{number}",
            **{f"m{n}": f"SECRET{number}" for n in range(30)},
        }
        url = f"http://ann:SECRET{number}@db/?key=SECRET{number}"
        register(member, at("lab", "orders", ip=None, url=url, health_check_url=url, metadata=metadata))
    changes = (await member.rows("orders"))[0].event.changes
    assert changes[:3] == tuple(
        model.FieldChange(*each) for each in (["url"], ["health_check_url"], ["metadata.version", "0", "1"])
    )
    assert (len(changes), changes[-1].field) == (3 + conversion.METADATA_CHANGES_MAX + 1, "11 more metadata entries")
    await asyncio.to_thread(member.close)
    assert not any(b"SECRET" in path.read_bytes() for path in member.directory.iterdir())

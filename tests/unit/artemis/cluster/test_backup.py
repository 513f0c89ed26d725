"""Backups: every byte is checked, everything comes back, and nothing of the new cluster is taken for the former one."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import random
from hashlib import blake2b
from pathlib import Path

import pytest

from artemis import snapshot
from artemis.access.tokens import PutToken, Token
from artemis.api.config.settings import BackupSettings
from artemis.api.jobs import backups
from artemis.api.jobs.backups import RETRY_S, BackupSchedule
from artemis.api.programs.cli import tools
from artemis.catalog.commands import Renew
from artemis.changes import Change, Compacted
from artemis.cluster import backup
from artemis.cluster.backup import Backup
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT as HELD
from artemis.commands import LOG_FORMAT
from artemis.consensus.storage.restore import restore
from artemis.errors import DataDamaged, InvalidInput
from artemis.leases.protection import ProtectionSettings
from artemis.registry import RESTORE_GAP, Registry
from artemis.traffic.edits import Begin, Manage
from artemis.traffic.model import Author, Target
from tests.simulation.harness.disk import SimDisk
from tests.support import snapshots
from tests.support.backups import LABEL, busy, saved
from tests.support.http import ADMIN, NOW_MS, Api
from tests.support.loopback import LoopbackCluster
from tests.support.replica import TTL_MS, Replica, instance


def begun(found: Backup) -> Registry:
    """The state of a member that was restored from the backup."""
    beginning = backup.initial_state(found)
    return restore(SimDisk(), beginning, node_id="n1", cluster="new", rng=random.Random(1), wall_ms=0)


def test_a_backup_with_a_damaged_or_missing_byte_is_refused() -> None:
    data = saved(busy().registry)
    assert backup.decode(data).label == LABEL
    for position in range(len(data)):
        with pytest.raises(DataDamaged):
            backup.decode(data[:position])
        with pytest.raises(DataDamaged):
            backup.decode(data[:position] + bytes((data[position] ^ 1,)) + data[position + 1 :])
    with pytest.raises(DataDamaged):
        backup.decode(data + b"\0")


@pytest.mark.parametrize(("log_format", "file_format"), [(12, 1), (13, 2)])
def test_a_backup_names_its_members_from_format_13(log_format: int, file_format: int) -> None:
    members = (backup.Member("n1", "a:1", True), backup.Member("n2", None, False))
    data = b"".join(backup.encode(LABEL, snapshots.busy(log_format=log_format).registry.freeze(), members))
    assert (data[len(backup.MAGIC)], backup.decode(data).members) == (file_format, members if log_format == 13 else ())


def test_a_backup_of_a_newer_version_is_refused_with_both_numbers() -> None:
    def changed(position: int) -> bytes:
        """Return the backup with the format number at ``position`` incremented, and with a valid checksum."""
        body = data[:position] + bytes((data[position] + 1,)) + data[position + 1 : -16]
        return body + blake2b(body, digest_size=16).digest()

    label = backup.Label("lab", "n1", "0.2.0", 1)
    data = b"".join(backup.encode(label, busy().registry.freeze(), [backup.Member("n1", None, True)]))
    with pytest.raises(DataDamaged, match="its format is 3, this one reads 2"):
        backup.decode(changed(len(backup.MAGIC)))
    newer = data.index(snapshot.MAGIC + bytes((snapshot.SNAPSHOT_FORMAT,))) + len(snapshot.MAGIC)
    formats = f"its format is {snapshot.SNAPSHOT_FORMAT + 1}, this version reads 2 to {snapshot.SNAPSHOT_FORMAT}"
    with pytest.raises(DataDamaged, match=rf"was saved by version 0\.2\.0: .* {formats}"):
        backup.decode(changed(newer))


@pytest.mark.parametrize("size", [1, 15, 16, 17, 1000, 10**6])
def test_a_backup_is_checked_in_pieces_of_any_size(size: int) -> None:
    data = saved(busy().registry)
    pieces = [data[start : start + size] for start in range(0, len(data), size)]
    assert backup.has_valid_checksum(pieces)
    assert not backup.has_valid_checksum(pieces[:-1])


def test_everything_that_was_saved_comes_back() -> None:
    registry = busy().registry
    found = backup.decode(saved(registry))
    assert found.registry == registry
    again = begun(found)
    assert backup.digest(again) == backup.digest(registry)
    assert list(again.tokens) == list(registry.tokens)
    before, after = registry.whole_service("orders"), again.whole_service("orders")
    assert before is not None
    assert after is not None
    assert [record.instance for record in after.records] == [record.instance for record in before.records]
    assert len(after.hidden) == 1


def test_the_digest_depends_on_each_kind() -> None:
    replica = busy()
    digests = [backup.digest(replica.registry)]
    replica.register(instance("billing"))
    digests.append(backup.digest(replica.registry))
    replica.propose(PutToken(Token("other", bytes(32), "read")))
    digests.append(backup.digest(replica.registry))
    replica.propose(Manage((Begin(Target("server", "lab", name="10.0.0.7"), "pull-out"),), Author("ann")))
    digests.append(backup.digest(replica.registry))
    assert len(set(digests)) == len(digests)


def test_whoever_knows_the_former_cluster_reads_anew() -> None:
    former = busy()
    found = backup.decode(saved(former.registry))
    former.register(instance("billing"))  # lost
    again = begun(found)
    assert again.changes_since(former.registry.revision) == Compacted(again.revision)
    assert again.revision >= former.registry.revision + RESTORE_GAP - 1
    assert again.history() == list[Change]()
    restored = Replica()
    restored.registry = again
    (lease_id,) = restored.register(instance("billing"))
    assert former.registry.lease(lease_id) is None


@pytest.mark.slow
def test_leases_begin_with_their_full_ttl_and_protection_does_not_hold_them() -> None:
    former = busy(instances=1_000)
    assert former.registry.protection_settings == ProtectionSettings()
    former.propose(Renew(lease_ids=tuple(range(1, 1_001))))
    former.step(former.clock_ms + TTL_MS - 1)
    again = Replica()
    again.registry = begun(backup.decode(saved(former.registry)))
    again.step(former.clock_ms + TTL_MS)
    assert again.registry.instance_count == 1_000
    again.propose(Renew(lease_ids=(1,)))
    again.step(former.clock_ms + 2 * TTL_MS - 1)
    assert again.registry.instance_count == 1
    assert not again.registry.protecting


def test_a_directory_with_data_is_refused() -> None:
    disk, found = SimDisk(), backup.decode(saved(busy().registry))
    beginning = backup.initial_state(found)
    restore(disk, beginning, node_id="n1", cluster="new", rng=random.Random(1), wall_ms=0)
    names = disk.names()
    with pytest.raises(InvalidInput, match="data_dir: must be empty, and has journal-"):
        restore(disk, beginning, node_id="n1", cluster="new", rng=random.Random(1), wall_ms=0)
    assert disk.names() == names


# -- the endpoint -----------------------------------------------------------------------------------------------------


def test_a_node_sends_its_state() -> None:
    cluster = LoopbackCluster("n1")
    api = Api(cluster["n1"])
    assert api.get("/api/snapshot").status_code == 401
    api.post("/api/registry/register", {"instances": [{"service_id": "orders", "instance_id": "1", "url": "http://h"}]})
    answer = api.send("GET", "/api/snapshot", headers=ADMIN)
    assert answer.headers["content-type"] == "application/octet-stream"
    assert backup.decode(answer.content).registry == cluster["n1"].registry


def test_a_node_sends_one_backup_at_a_time() -> None:
    cluster = LoopbackCluster("n1")
    api = Api(cluster["n1"])
    api.post("/api/registry/register", {"instances": [{"service_id": "orders", "instance_id": "1", "url": "http://h"}]})

    async def both() -> list[int]:
        answers = await asyncio.gather(
            *(api.sending("GET", "/api/snapshot", content=None, headers=ADMIN) for _ in range(2))
        )
        return sorted(answer.status_code for answer in answers)

    assert asyncio.run(both()) == [200, 503]
    assert api.send("GET", "/api/snapshot", headers=ADMIN).status_code == 200


def test_the_history_of_a_restored_cluster_begins_with_it() -> None:
    cluster = LoopbackCluster("n1")
    cluster["n1"]._registry = begun(backup.decode(saved(busy().registry)))
    assert Api(cluster["n1"]).send("GET", "/api/history", headers=ADMIN).json()["complete_since"] == NOW_MS


# -- the schedule -----------------------------------------------------------------------------------------------------


class Scene:
    """A schedule whose wall clock the test moves."""

    def __init__(self, directory: Path, **settings: int) -> None:
        self.now_ms = NOW_MS
        self.node = LoopbackCluster("n1")["n1"]
        self.directory = directory
        self.settings = BackupSettings(dir=directory, **settings)
        self.schedule = self.restarted()

    def restarted(self) -> BackupSchedule:
        return BackupSchedule(self.node, self.settings, self.directory, "artemis", lambda: self.now_ms)

    def save(self, later_s: int = 0) -> bool:
        self.now_ms += later_s * 1000
        return asyncio.run(self.schedule.save())


def test_the_newest_backups_are_kept(tmp_path: Path) -> None:
    scene = Scene(tmp_path / "new", keep=2)
    other = scene.directory / "artemis-n2-20200101T000000Z.backup"
    assert scene.save()
    other.touch()
    (scene.directory / "artemis-n1-20200101T000000Z.backup.tmp").touch()  # a process was killed
    assert scene.save(60)
    assert scene.save(60)
    first, second, kept = sorted(scene.directory.iterdir())
    assert kept == other
    assert first.stat().st_mode & 0o777 == 0o600
    assert backup.decode(second.read_bytes()).label.at_ms == scene.now_ms


@pytest.mark.parametrize("step_days", [-30, 30])
def test_the_latest_backups_are_kept_whatever_the_clock_said(tmp_path: Path, step_days: int) -> None:
    scene = Scene(tmp_path, keep=2)
    saved_at_ms = []
    for later_s in 0, 60, step_days * 86_400, 60 - step_days * 86_400, 60, 60:
        assert scene.save(later_s)
        saved_at_ms.append(scene.now_ms)
        assert {backup.decode(file.read_bytes()).label.at_ms for file in tmp_path.iterdir()} == set(saved_at_ms[-2:])


@pytest.mark.parametrize("restarts", [False, True])
def test_a_backup_from_the_future_delays_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    async def sleep(seconds: float) -> None:
        raise asyncio.CancelledError

    monkeypatch.setattr(asyncio, "sleep", sleep)
    scene = Scene(tmp_path)
    assert scene.save(30 * 86_400)
    for now_ms in NOW_MS, NOW_MS + 60_000:  # a backup is due only the first time
        for file in tmp_path.iterdir():
            at_s = backup.decode(file.read_bytes()).label.at_ms / 1000
            os.utime(file, (at_s, at_s))
        scene.now_ms = now_ms
        with pytest.raises(asyncio.CancelledError):
            asyncio.run((scene.restarted() if restarts else scene.schedule).run())
        assert len(list(tmp_path.iterdir())) == 2


def test_a_backup_that_fails_is_counted_and_its_age_grows(tmp_path: Path) -> None:
    scene = Scene(tmp_path / "backups")
    (tmp_path / "backups").touch()
    assert not scene.save(90)
    assert (scene.schedule.failures, scene.schedule.age_s) == (1, 90)
    assert scene.schedule.warnings() == [f"backups to {tmp_path / 'backups'} are failing: File exists"]
    (tmp_path / "backups").unlink()
    assert scene.save()
    assert (scene.schedule.failures, scene.schedule.age_s) == (1, 0)
    assert scene.schedule.warnings() == []


def test_a_full_disk_loses_only_the_backups_beyond_the_number_to_keep(tmp_path: Path, monkeypatch) -> None:
    scene = Scene(tmp_path, keep=4)
    assert all(scene.save(60) for _ in range(4))
    files, write = sorted(tmp_path.iterdir()), backups.write

    def write_if_there_is_room(*arguments):
        if len(list(tmp_path.iterdir())) >= 3:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(*arguments)

    monkeypatch.setattr(backups, "write", write_if_there_is_room)
    for keep, is_saved, remaining in (4, False, files), (3, False, files[1:]), (2, True, files[3:]):
        scene.settings = BackupSettings(dir=tmp_path, keep=keep)
        scene.schedule = scene.restarted()
        assert (scene.save(60), [each for each in files if each.exists()]) == (is_saved, remaining)


def test_a_directory_that_cannot_be_read_is_reported_and_stops_nothing(tmp_path: Path, monkeypatch) -> None:
    async def sleep(seconds: float) -> None:
        raise asyncio.CancelledError

    def denied(*_arguments):
        raise PermissionError(errno.EACCES, "Permission denied")

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", sleep)
        patch.setattr(Path, "glob", denied)
        schedule = Scene(tmp_path).schedule
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(schedule.run())
    assert schedule.warnings() == [f"backups to {tmp_path} are failing: Permission denied"]


def test_backups_are_made_when_they_are_due(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    scene = Scene(tmp_path, every_s=3_600)
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        scene.now_ms += int(seconds * 1000)
        if len(slept) == 4:
            raise asyncio.CancelledError

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(scene.schedule, "save", lambda: _saved(scene, fails=len(slept) == 2))
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(scene.schedule.run())
    assert slept == [3_600, 3_600, RETRY_S, 3_600]


async def _saved(scene: Scene, *, fails: bool) -> bool:
    if not fails:
        scene.schedule._last_saved_s = scene.now_ms / 1000
    return not fails


# -- the command ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_damaged_file_is_refused_by_inspect_and_restore(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = saved(busy().registry)
    file, home = tmp_path / "x.backup", tmp_path / "home"
    restored = ["snapshot", "restore", str(file), f"--data-dir={home}", "--cluster-name=new"]
    for wrong in (data[:-1], data[:100] + b"?" + data[101:], b""):
        file.write_bytes(wrong)
        assert tools.main(["snapshot", "inspect", str(file)]) == 1
        assert tools.main(restored) == 1
        assert not home.exists()
    file.write_bytes(data)
    assert tools.main(["snapshot", "inspect", str(file), "--json"]) == 0
    about = json.loads(capsys.readouterr().out)
    assert (about["instances"], about["operations"], about["tokens"], about["revision"]) == (2, 1, 1, 3)
    assert tools.main(restored) == 0
    assert about["digest"] in capsys.readouterr().out
    assert tools.main(restored) == 2
    assert "must be empty" in capsys.readouterr().err
    assert tools.main(["snapshot", "inspect", str(tmp_path / "nowhere")]) == 2


@pytest.mark.slow
def test_a_restored_cluster_finishes_a_sweep() -> None:
    replica = busy(2_500)
    replica.propose(Manage((Begin(Target("server", "lab", name=instance().ip or ""), "pull-out"),), Author()))
    replica.registry = begun(backup.decode(saved(replica.registry)))
    assert replica.registry.service("orders") is not None
    while replica.registry.unfinished:
        replica.entry()
    assert (replica.registry.service("orders"), replica.registry.instance_count) == (None, 2_500)


@pytest.mark.parametrize("has_token", [False, True])
def test_a_restore_warns_that_deleted_tokens_come_back(has_token, tmp_path, capsys) -> None:
    replica = Replica()
    replica.propose(PutToken(Token("ci", b"digest", "admin"))) if has_token else replica.register(instance())
    (tmp_path / "backup").write_bytes(saved(replica.registry))
    assert tools.main(["snapshot", "restore", str(tmp_path / "backup"), f"--data-dir={tmp_path / 'data'}"]) == 0
    assert ("deleted or replaced after the backup is valid again" in capsys.readouterr().err) == has_token


@pytest.mark.parametrize(
    ("before", "hold", "restored"),
    [(HELD, HELD, HELD), (8, HELD, HELD), (HELD, None, LOG_FORMAT), (LOG_FORMAT, HELD, LOG_FORMAT)],
)
def test_a_hold_caps_the_format_of_a_restore(before, hold, restored):
    data = b"".join(backup.encode(LABEL, snapshots.busy(log_format=before).registry.freeze()))
    held = backup.initial_state(backup.decode(data), hold)
    assert snapshot.decode(b"".join(snapshot.encode(held.state))).log_format == restored
    # The term keeps members with different formats from bootstrapping together.
    assert (held.term == backup.initial_state(backup.decode(data)).term) == (restored == LOG_FORMAT)

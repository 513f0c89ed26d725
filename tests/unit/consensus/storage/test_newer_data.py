"""Programs refuse data that a newer version wrote: at start, in one line, and without changing it."""

import random
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from artemis import snapshot
from artemis.cluster import backup
from artemis.commands import LOG_FORMAT, encode_entry
from artemis.consensus.members import MEMBERS, Configurations
from artemis.consensus.storage import records, snapshot_file
from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.formats import NO_OP, REGULAR, UnsupportedFormat
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.restore import read_survivor
from artemis.consensus.storage.snapshot_store import SnapshotHeader, SnapshotStore
from artemis.errors import DataDamaged
from artemis.registry import Registry
from jepsen_lite.cluster import free_ports

NEWER = LOG_FORMAT + 1
OWNER = {"node_id": "n1", "cluster": "artemis", "rng": random.Random(1), "wall_ms": 0}


def entry(log_format=5):
    return REGULAR + encode_entry(0, log_format=log_format)


def write_log(directory, *commands):
    journal = Journal.open(FileDisk(directory), **OWNER)
    for command in commands:
        journal.add(command, journal.last_index + 1, 1)
    journal.close()


def segments(directory):
    return sorted(directory.glob("journal-*.log"))


def state(snapshot_format=None):
    data = bytearray(b"".join(snapshot.encode(Registry().freeze())))
    data[len(snapshot.MAGIC)] = snapshot_format or data[len(snapshot.MAGIC)]
    return bytes(data)


def write_snapshot(directory, data, members=None):
    write_log(directory, NO_OP, entry())
    header = SnapshotHeader("artemis", 2, 1, (NO_OP, 1, 1), (entry(), 2, 1), members)
    SnapshotStore.create(FileDisk(directory), header, [data])


def newer_entry(directory):
    write_log(directory, NO_OP, entry(), entry(NEWER), entry())


def unknown_command(directory):
    proposal = msgspec.msgpack.encode(["n1", 1, 1, None, 0, [999]])
    write_log(directory, NO_OP, REGULAR + encode_entry(0, [proposal], log_format=LOG_FORMAT))


def unknown_kind_of_entry(directory):
    write_log(directory, NO_OP, b"\x7fanything")


def newer_members(directory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Configurations, "append", lambda *arguments: None)
        write_log(directory, NO_OP, MEMBERS + msgspec.msgpack.encode([[], *[None] * 20]))


def newer_segment(directory):
    write_log(directory, NO_OP, entry())
    data = segments(directory)[-1].read_bytes()
    header, end = records.decode_header(data)
    segments(directory)[-1].write_bytes(records.encode_header(header, NEWER) + data[end:])


def unknown_last_record(directory):
    """No mark follows the record, so only its checksum tells it from a torn write."""
    write_log(directory, NO_OP, entry())
    data = segments(directory)[-1].read_bytes()
    header, _ = records.decode_header(data)
    record = records._frame(99, b"vote", records.checksum_seed(header.journal_id, header.segment), len(data))
    segments(directory)[-1].write_bytes(data + record)


def newer_snapshot_state(directory):
    write_snapshot(directory, state(NEWER))


def newer_snapshot_members(directory):
    write_snapshot(directory, state(), members=SimpleNamespace(stored_form=lambda: [[], *[None] * 20]))


def newer_snapshot_file(directory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_file, "FORMAT_VERSION", 2)
        write_snapshot(directory, state())


CASES = {
    newer_entry: f"log index 3: entry: its format is {NEWER}, this version reads 1 to {LOG_FORMAT}",
    unknown_command: "log index 2: entry: ",
    unknown_kind_of_entry: "log index 2: unknown kind of entry 127",
    newer_members: "log index 2: members: ",
    newer_segment: f".log: its format is {NEWER}, this version reads formats up to {LOG_FORMAT}",
    unknown_last_record: "record of kind 99",
    newer_snapshot_state: f".bin: its format is {NEWER}, this version reads 2 to {LOG_FORMAT}",
    newer_snapshot_members: ".bin: header: ",
    newer_snapshot_file: ".bin: its file format is 2, this version reads 1",
}


def contents(directory):
    """Return all files but the lock, which holds the id of the last process."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "lock"}


def prepared(write, directory):
    """Write the data, and leftovers that recovery would clean up. Returns all files."""
    write(directory)
    (directory / "journal.tmp").write_bytes(b"unfinished")
    (directory / "snapshot-1.tmp").write_bytes(b"unfinished")
    return contents(directory)


def run(program, *arguments):
    command = [Path(sys.executable).with_name(program), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("write", CASES)
def test_newer_data_is_refused_and_left_unchanged(write, tmp_path):
    before = prepared(write, tmp_path)
    with pytest.raises(UnsupportedFormat, match="A newer version of Artemis wrote this data") as refused:
        read_survivor(FileDisk(tmp_path), **OWNER)
    assert CASES[write] in refused.value.message
    assert contents(tmp_path) == before


@pytest.mark.slow
@pytest.mark.cluster
@pytest.mark.parametrize("write", [newer_entry, newer_snapshot_state])
def test_a_member_exits_with_one_line(write, tmp_path):
    """Its peers are down, so it could never commit and apply the entry."""
    before = prepared(write, tmp_path)
    http, *raft = free_ports(4)
    peers = ",".join(f"n{number}=127.0.0.1:{port}" for number, port in enumerate(raft, 1))
    flags = (f"--listen=127.0.0.1:{http}", f"--raft-listen=127.0.0.1:{raft[0]}", f"--peers={peers}", "--node-id=n1")
    done = run("artemis-node", *flags, f"--data-dir={tmp_path}", "--log-level=warning")
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert CASES[write] in line
    assert contents(tmp_path) == before


@pytest.mark.slow
def test_recover_refuses_newer_data(tmp_path):
    before = prepared(newer_entry, tmp_path)
    done = run("artemis", "recover", "--quiet", "--confirm=artemis", f"--data-dir={tmp_path}")
    assert done.returncode == 2
    (line,) = done.stderr.splitlines()
    assert CASES[newer_entry] in line
    assert contents(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize("newer", ["backup", "state"])
def test_a_newer_backup_is_refused_before_the_data_directory_is_made(newer, tmp_path, monkeypatch):
    if newer == "backup":
        monkeypatch.setattr(backup, "FORMAT_WITHOUT_MEMBERS", NEWER)
    else:
        data = state(NEWER)
        monkeypatch.setattr(snapshot, "encode", lambda frozen: [data])
    file = tmp_path / "backup"
    file.write_bytes(b"".join(backup.encode(backup.Label("artemis", "n1", "9.0", 0), Registry().freeze())))
    for command in (("inspect", file), ("restore", file, f"--data-dir={tmp_path / 'data'}")):
        done = run("artemis", "snapshot", *command)
        assert done.returncode == 1
        (line,) = done.stderr.splitlines()
        assert f"its format is {NEWER}" in line
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize("offset", [8, -1], ids=["file version", "state format"])
def test_a_flipped_bit_in_a_version_is_damage(offset, tmp_path):
    write_snapshot(tmp_path, state())
    (file,) = tmp_path.glob("snapshot-*.bin")
    data = bytearray(file.read_bytes())
    data[offset if offset > 0 else data.index(state()) + len(snapshot.MAGIC)] ^= 0x40
    file.write_bytes(data)
    with pytest.raises(DataDamaged, match="checksum") as refused:
        read_survivor(FileDisk(tmp_path), **OWNER)
    assert not isinstance(refused.value, UnsupportedFormat)


def test_the_segment_version_rises_with_the_first_entry_that_old_releases_cannot_read(tmp_path):
    def versions():
        return [records.version_of(path.read_bytes()) for path in segments(tmp_path)]

    write_log(tmp_path, NO_OP, entry(2), entry(5))
    assert versions() == [1]
    write_log(tmp_path, entry(6))
    assert versions() == [1, 6]
    journal = Journal.open(FileDisk(tmp_path), **OWNER, segment_bytes=1)
    assert len(journal) == 4
    journal.close()
    assert versions() == [1, 6, 6]

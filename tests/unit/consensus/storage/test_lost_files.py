"""A journal on real files notices when another program takes them away, and then leaves the directory alone."""

from __future__ import annotations

import shutil
from pathlib import Path
from random import Random

import pytest

from artemis.consensus.storage.disk import FileDisk
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.segments import segment_name, write_atomically
from tests.simulation.harness.disk import StepQueue

SEGMENT = segment_name(1)
ACCIDENTS = {
    "directory deleted": shutil.rmtree,
    "directory moved": lambda data: data.rename(data.with_name("moved")),
    "directory replaced": lambda data: shutil.copytree(data.rename(data.with_name("moved")), data),
    "directory emptied": lambda data: [path.unlink() for path in data.iterdir()],
    "segment deleted": lambda data: (data / SEGMENT).unlink(),
    "segment replaced": lambda data: shutil.copy((data / SEGMENT).rename(data / "moved"), data / SEGMENT),
    "segment emptied": lambda data: (data / SEGMENT).write_bytes(b""),
}


@pytest.mark.parametrize("accident", ACCIDENTS)
def test_no_sync_and_no_repair_succeeds_once_the_open_segment_is_gone(tmp_path: Path, accident: str) -> None:
    journal = Journal.open(FileDisk(tmp_path / "data"), node_id="n1", cluster="c", rng=Random(1), wall_ms=0)
    ACCIDENTS[accident](tmp_path / "data")
    files = set(tmp_path.rglob("*"))
    journal.add(b"\x01", 1, 1)
    queue = StepQueue()
    errors = []
    for attempt in (journal.begin_sync, journal.repair):
        attempt(queue, errors.append)
        queue.run()
    assert [f"{SEGMENT} was deleted" in str(error) for error in errors] == [True, True]
    assert journal.synced_index == 0
    journal.close()
    assert set(tmp_path.rglob("*")) == files


def test_only_a_data_file_that_another_program_deletes_counts_as_lost(tmp_path: Path) -> None:
    disk = FileDisk(tmp_path)
    disk.lock()
    for name in ("snapshot-1.bin", "snapshot-2.bin", "snapshot-2.bin", "acknowledged.bin"):
        write_atomically(disk, name, b"content")
    disk.remove("snapshot-1.bin")
    (tmp_path / "acknowledged.bin").unlink()
    disk.verify()
    (tmp_path / "snapshot-2.bin").unlink()
    with pytest.raises(OSError, match=r"snapshot-2\.bin was deleted"):
        disk.verify()
    disk.unlock()

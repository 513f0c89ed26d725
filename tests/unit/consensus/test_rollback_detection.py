"""The file in which a member keeps how far the others have stored the log."""

from __future__ import annotations

import pytest

from artemis.consensus import rollback_detection
from artemis.errors import DataDamaged
from tests.simulation.harness.disk import SimDisk

OWNER = bytes(range(16))


def disk_with(data: bytes) -> SimDisk:
    disk = SimDisk()
    disk.append(rollback_detection.FILE).write(data)
    return disk


def test_the_indexes_come_back_with_the_journal_beside_them() -> None:
    disk = disk_with(rollback_detection.encode(OWNER, {"n2": 70_000}))
    assert rollback_detection.load(disk, OWNER) == {"n2": 70_000}
    assert rollback_detection.load(disk, bytes(16)) == {}, "of a cluster that was founded again"
    assert rollback_detection.load(SimDisk(), OWNER) == {}


@pytest.mark.sample(4)
@pytest.mark.parametrize("flipped", range(len(rollback_detection.encode(OWNER, {"n2": 70_000}))))
def test_a_damaged_file_accuses_nobody(flipped: int) -> None:
    data = bytearray(rollback_detection.encode(OWNER, {"n2": 70_000}))
    data[flipped] ^= 1
    assert rollback_detection.load(disk_with(bytes(data)), OWNER) == {}


@pytest.mark.parametrize("data", [b"", b"1234", rollback_detection.encode(OWNER, {})[:-1]])
def test_a_file_without_its_end_is_damaged(data: bytes) -> None:
    with pytest.raises(DataDamaged, match="checksum"):
        rollback_detection.decode(data)


def test_another_format_is_named_with_both_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(rollback_detection, "FORMAT_VERSION", 9)
        newer = rollback_detection.encode(OWNER, {})
    with pytest.raises(DataDamaged, match="its format is 9, this version reads 1"):
        rollback_detection.decode(newer)

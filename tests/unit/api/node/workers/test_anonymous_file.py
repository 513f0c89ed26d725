"""Workers run on a Python without ``os.memfd_create``."""

import errno
import mmap
import os
from pathlib import Path

import pytest

from artemis.api.node.workers import anonymous_file
from artemis.api.node.workers.shared_memory import SharedMemory


def denied(*_):
    raise OSError(errno.ENOSYS, "not implemented")


@pytest.fixture(params=["missing", "denied", "no tmpfs"])
def without_memfd(request, monkeypatch, tmp_path):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    if request.param == "denied":
        monkeypatch.setattr(os, "memfd_create", denied, raising=False)
    if request.param == "no tmpfs":
        monkeypatch.setattr(anonymous_file, "MEMORY_DIRECTORY", str(tmp_path / "missing"))


@pytest.mark.usefixtures("without_memfd")
def test_the_file_has_no_name_and_can_be_read_through_proc():
    with open(anonymous_file.create_anonymous_file("test"), "wb", buffering=0) as file:
        file.write(b"key")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"key"
        assert os.fstat(file.fileno()).st_nlink == 0


@pytest.mark.sample(3)
@pytest.mark.usefixtures("without_memfd")
@pytest.mark.parametrize("can_punch_holes", [True, False])
def test_counters_are_shared_and_released(can_punch_holes, monkeypatch):
    if not can_punch_holes:
        monkeypatch.setattr(mmap, "MADV_REMOVE", -1)
    consensus = SharedMemory.create(2)
    first, second = (SharedMemory(consensus.file, row).usage("connections") for row in (1, 2))
    first.add(b"client", 3)
    second.add(b"client", 4)
    assert second.of(b"client") == 7
    consensus.clear(1)
    assert (second.total(), second.of(b"client")) == (4, 4)
    os.close(consensus.file)

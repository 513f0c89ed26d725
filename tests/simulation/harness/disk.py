"""An in-memory disk with the crash semantics of a real one.

``kill`` models kill -9: all written data survives. ``power_cut`` guarantees only synced data. Of each file's unsynced
appends it keeps a random prefix, torn at any byte and possibly with zeroed sectors. Of the directory operations since
``sync_directory`` it keeps a random subset, in order per file name. Both end the owning process: its lock is released,
and later writes and syncs through its open files raise ``Crashed``.

A failed sync behaves as on Linux: the bytes stay readable but are never persisted, and the next sync succeeds.
"""

from __future__ import annotations

import copy
import errno
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Literal, TypeVar

T = TypeVar("T")

SECTOR_BYTES = 512

Operation = Literal["read", "write", "sync", "append", "truncate", "rename", "remove", "sync_directory"]


class Crashed(BaseException):
    """The calling process has crashed. Derives from ``BaseException`` so that the code under test does not catch it."""


@dataclass(slots=True)
class _Inode:
    data: bytearray = field(default_factory=bytearray)
    synced: int = 0
    """Length of the durable prefix. The ranges in ``lost`` are not durable, even inside it."""
    lost: list[tuple[int, int]] = field(default_factory=list)
    """Byte ranges dropped by a failed sync. They stay readable until the next power cut."""

    def survive(self, rng: Random) -> None:
        """Reduce the file to a random state that a power cut could leave."""
        appended = len(self.data) - self.synced
        kept = self.synced + (rng.choice((0, appended, rng.randint(0, appended))) if appended else 0)
        del self.data[kept:]
        if kept > self.synced and rng.random() < 0.3:
            for sector in range(self.synced // SECTOR_BYTES, kept // SECTOR_BYTES + 1):
                if rng.random() < 0.5:
                    self._zero(max(self.synced, sector * SECTOR_BYTES), min(kept, (sector + 1) * SECTOR_BYTES))
        for start, end in self.lost:
            self._zero(start, min(end, len(self.data)))
        self.synced = len(self.data)
        self.lost = []

    def _zero(self, start: int, end: int) -> None:
        if end > start:
            self.data[start:end] = bytes(end - start)


@dataclass(frozen=True, slots=True)
class _DirectoryChange:
    """An atomic directory update. Each name is linked to an inode, or unlinked if that is None."""

    changes: tuple[tuple[str, _Inode | None], ...]


@dataclass(slots=True)
class _Fault:
    operation: Operation
    after: int
    error: OSError
    sticky: bool
    name: str | None


class SimFile:
    """``environment.AppendFile`` of a ``SimDisk``."""

    def __init__(self, disk: SimDisk, name: str, inode: _Inode) -> None:
        self._disk = disk
        self._life = disk.life
        self._name = name
        self._inode = inode
        self._closed = False

    def write(self, data: bytes) -> None:
        self._check()
        torn = self._disk.step("write", self._name, len(data))
        self._inode.data += data[:torn]
        if torn < len(data):
            self._disk.crash()
        self._disk.written_bytes += len(data)

    def sync(self) -> None:
        self._check()
        try:
            self._disk.step("sync", self._name)
        except OSError:
            self._inode.lost.append((self._inode.synced, len(self._inode.data)))
            self._inode.synced = len(self._inode.data)
            raise
        self._inode.synced = len(self._inode.data)

    def close(self) -> None:
        self._closed = True

    def _check(self) -> None:
        if self._life != self._disk.life:
            raise Crashed
        if self._closed:
            raise ValueError("write to a closed file")


class SimDisk:
    """``environment.Disk`` in memory. One instance lives through any number of crashes of its node."""

    def __init__(self) -> None:
        self.life = 0
        """Incremented at each crash, which invalidates all open file handles."""
        self.steps = 0
        """Number of operations so far, including reads."""
        self.written_bytes = 0
        self.latency_ms: dict[Operation, float] = {}
        """What each operation costs; see ``take_spent_ms``."""
        self._spent_ms = 0.0
        self._now: dict[str, _Inode] = {}
        self._durable: dict[str, _Inode] = {}
        self._changes: list[_DirectoryChange] = []
        self._locked = False
        self._dead = False
        self._crash_at: tuple[int, int | None] | None = None
        self._faults: list[_Fault] = []

    # environment.Disk

    def names(self) -> list[str]:
        self.step("read", "")
        return sorted(self._now)

    def read(self, name: str) -> bytes:
        self.step("read", name)
        return bytes(self._inode(name).data)

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        self.step("read", name)
        return bytes(self._inode(name).data[offset : offset + size])

    def size(self, name: str) -> int:
        self.step("read", name)
        return len(self._inode(name).data)

    def append(self, name: str) -> SimFile:
        self.step("append", name)
        if name not in self._now:
            self._change((name, _Inode()))
        return SimFile(self, name, self._now[name])

    def truncate(self, name: str, size: int) -> None:
        self.step("truncate", name)
        inode = self._inode(name)
        del inode.data[size:]
        inode.synced = len(inode.data)

    def rename(self, old: str, new: str) -> None:
        self.step("rename", old)
        self._change((old, None), (new, self._inode(old)))

    def remove(self, name: str) -> None:
        self.step("remove", name)
        self._inode(name)
        self._change((name, None))

    def sync_directory(self) -> None:
        self.step("sync_directory", "")
        self._durable = dict(self._now)
        self._changes = []

    def lock(self) -> None:
        self.step("read", "lock")
        if self._locked:
            raise BlockingIOError(errno.EWOULDBLOCK, "in use by another process; stop it first")
        self._locked = True

    def unlock(self) -> None:
        self._locked = False

    # Crashes

    def kill(self) -> None:
        """kill -9 of the process: the page cache stays."""
        self.life += 1
        self._locked = self._dead = False
        self._crash_at = None
        self._faults = []

    def power_cut(self, rng: Random) -> None:
        """Simulate a power loss: keep synced data, and a random part of unsynced appends and directory changes."""
        kept = self._surviving_changes(rng)
        for change in kept:
            for name, inode in change.changes:
                if inode is None:
                    self._durable.pop(name, None)
                else:
                    self._durable[name] = inode
        self._now = dict(self._durable)
        self._changes = []
        for name in sorted(self._now):
            self._now[name].survive(rng)
        self.kill()

    def crash_states(self, rng: Random, samples: int) -> Iterator[SimDisk]:
        """Yield independent copies of the disk, each in a state that a power cut could leave now."""
        for _ in range(samples):
            state = self.copy()
            state.power_cut(rng)
            yield state

    def copy(self) -> SimDisk:
        return copy.deepcopy(self)

    def durable(self, name: str) -> bytes:
        """Return the synced contents of a file, or empty bytes if it has no durable directory entry."""
        inode = self._durable.get(name)
        return b"" if inode is None else bytes(inode.data[: inode.synced])

    def crash_at(self, step: int, torn_bytes: int | None = None) -> None:
        """Crash the process instead of executing operation number ``step`` (see ``steps``).

        If that is a write, its first ``torn_bytes`` still reach the page cache. After the crash, call ``kill`` or
        ``power_cut``.
        """
        self._crash_at = (step, torn_bytes)

    def disarm(self) -> None:
        """Cancel any armed crash and all pending injected errors."""
        self._crash_at = None
        self._faults = []

    def crash(self) -> None:
        """Crash the process in the middle of the current operation."""
        self._dead = True
        raise Crashed

    # Faults

    def fail(
        self,
        operation: Operation,
        *,
        after: int = 0,
        error: OSError | None = None,
        sticky: bool = False,
        name: str | None = None,
    ) -> None:
        """Make an operation of this kind fail, after ``after`` more have succeeded.

        ``name`` restricts the fault to one file. With ``sticky``, later operations fail too, until ``heal`` or a crash.
        """
        self._faults.append(_Fault(operation, after, error or OSError(errno.EIO, "injected"), sticky, name))

    def heal(self) -> None:
        """Stop injecting errors. Damage from earlier errors remains."""
        self._faults = []

    def take_spent_ms(self) -> float:
        """Return and reset the accumulated latency of operations, which the disk queue adds to its job's duration."""
        spent, self._spent_ms = self._spent_ms, 0.0
        return spent

    def step(self, operation: Operation, name: str, size: int = 0) -> int:
        """Count one operation and trigger any crash or error that is due. Return how many of ``size`` bytes to
        write.
        """
        if self._dead:
            raise Crashed
        self.steps += 1
        self._spent_ms += self.latency_ms.get(operation, 0.0)
        if self._crash_at is not None and self.steps >= self._crash_at[0]:
            torn = self._crash_at[1]
            if operation == "write" and torn is not None and torn < size:
                return torn
            self.crash()
        for fault in self._faults:
            if fault.operation == operation and fault.name in (None, name):
                if fault.after:
                    fault.after -= 1
                    continue
                if not fault.sticky:
                    self._faults.remove(fault)
                raise fault.error
        return size

    # For tests that damage files

    def contents(self, name: str) -> bytearray:
        """Return a file's mutable buffer, so that a test can corrupt it."""
        return self._now[name].data

    def _inode(self, name: str) -> _Inode:
        if name not in self._now:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        return self._now[name]

    def _change(self, *changes: tuple[str, _Inode | None]) -> None:
        for name, inode in changes:
            if inode is None:
                del self._now[name]
            else:
                self._now[name] = inode
        self._changes.append(_DirectoryChange(changes))

    def _surviving_changes(self, rng: Random) -> list[_DirectoryChange]:
        style = rng.choice(("none", "all", "prefix", "any"))
        if style == "none":
            return []
        if style == "all":
            return self._changes
        if style == "prefix":
            return self._changes[: rng.randint(0, len(self._changes))]
        kept: list[_DirectoryChange] = []
        stuck: set[str] = set()  # names of which an earlier change was lost: their later ones are lost too
        for change in self._changes:
            names = {name for name, _ in change.changes}
            if stuck.isdisjoint(names) and rng.random() < 0.5:
                kept.append(change)
            else:
                stuck |= names
        return kept


class StepQueue:
    """``environment.DiskQueue`` that runs a job only when told to, on the same thread."""

    def __init__(self) -> None:
        self._jobs: list[Callable[[], None]] = []
        self._closed = False

    def __len__(self) -> int:
        return len(self._jobs)

    def submit(self, job: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        if self._closed:
            return

        def run() -> None:
            result: T | BaseException
            try:
                result = job()
            except Exception as exc:  # noqa: BLE001 - like the real disk thread; Crashed propagates to the test
                result = exc
            if not self._closed:
                done(result)

        self._jobs.append(run)

    def step(self) -> bool:
        """Run the oldest job; False if there is none."""
        if not self._jobs:
            return False
        self._jobs.pop(0)()
        return True

    def run(self) -> None:
        while self.step():
            pass

    def close(self) -> None:
        self._closed = True
        self.run()

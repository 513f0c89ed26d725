"""The parent of a program that runs under a lock. It ends all of the program's processes before the lock's deadline.

That has to happen even if ``artemis`` is killed or paused, so this file runs as a process of its own, and imports only
the standard library. On Linux it is a subreaper: orphans become its children, so no process can leave its tree, and the
tree is empty exactly when it has no child left.

It exchanges lines of JSON with ``guard.GuardedProgram`` on the socket whose descriptor is its argument:

    receives    ["start", LAUNCH], ["deadline", TERMINATE_AT, KILL_AT], ["signal", NUMBER], ["spare-daemons"]
    sends       ["started", PID], ["failed", ERRNO], ["exited", RETURN_CODE], ["terminating"], ["empty"]

When the socket closes, it terminates the tree at once, and kills it at the last deadline.
"""

from __future__ import annotations

import errno
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

POLL_S = 0.1
"""Longest wait between two readings of the clock, because timers stop while the machine is suspended."""
KILL_S_MAX = 1.0
"""How long killing is repeated. What is left then belongs to another user, or hangs in the kernel."""
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36


class Process(NamedTuple):
    pid: int
    parent: int
    group: int
    name: str
    cpu_time: str
    """Changes when the process runs."""
    is_zombie: bool

    def has_left(self, session: int) -> bool:
        """Whether the process is in another session, which makes it a daemon."""
        with suppress(OSError):
            return os.getsid(self.pid) != session
        return False


class ProcessTree:
    """The descendants of a process."""

    def __init__(self, root: int, *, is_subreaper: bool, unrelated: Collection[int] = ()) -> None:
        """``unrelated`` are children of ``root`` that are left out, with their descendants."""
        self._root = root
        self._is_subreaper = is_subreaper
        self._unrelated = unrelated
        self._known = set[int]()
        self._outside = set[tuple[int, int]]()
        self.group: int | None = None
        """A process group whose members belong to the tree, even as orphans."""
        self.session: int | None = None
        """If set, processes of other sessions are left out."""

    def scan(self) -> list[Process]:
        """Return the processes, each parent before its children."""
        entries = _proc_entries()
        # A process outside the tree can never enter it. Skipping those makes later scans fast enough to catch a
        # process that lives for a millisecond.
        self._outside &= entries
        listed = _read_proc(entries - self._outside) if entries else _list_with_ps()
        processes = {each.pid: each for each in listed if each.pid not in self._unrelated}
        if not processes and self.group is not None and _group_exists(self.group):
            return [Process(-self.group, 0, self.group, "a process group", "", is_zombie=False)]  # as ``kill`` names it

        children: dict[int, list[int]] = {}
        for each in processes.values():
            children.setdefault(each.parent, []).append(each.pid)
        # Without a subreaper, an orphan is recognized only by its group, or because the last scan has seen it.
        orphans = [each.pid for each in processes.values() if each.pid in self._known or each.group == self.group]
        inside = _take_descendants(children.pop(self._root, []) + orphans, children)
        if self._is_subreaper:
            # Not all others: one whose parent has exited during the scan may be ours.
            outside = set(_take_descendants([0, *(pid for pid, _ in self._outside)], children))
            self._outside = {entry for entry in entries if entry[0] in outside}
        else:
            self._known = set(inside)
        found = [processes[pid] for pid in dict.fromkeys(inside)]
        return [each for each in found if self.session is None or not each.has_left(self.session)]

    def send(self, *numbers: int) -> list[Process]:
        """Send signals to all processes, and return them. One that is being started or orphaned may be missed."""
        found = self.scan()
        # Parents first, so that a script does not start its next command. Zombies too: one may still have threads.
        for process in found:
            for number in numbers:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(process.pid, number)
        return found


def _take_descendants(pids: list[int], children: dict[int, list[int]]) -> list[int]:
    """Return ``pids`` followed by their descendants, and remove those from ``children``."""
    for pid in pids:
        pids += children.pop(pid, [])
    return pids


def _has_proc() -> bool:
    """Whether ``/proc`` is that of Linux, and of this PID namespace."""
    with suppress(OSError):
        return sys.platform == "linux" and os.readlink("/proc/self") == str(os.getpid())
    return False


def _proc_entries() -> set[tuple[int, int]]:
    """The pid of each process, with an inode that differs if the pid is reused. Empty if there is no ``/proc``."""
    if not _has_proc():
        return set()
    with os.scandir("/proc") as entries:
        return {(int(entry.name), entry.inode()) for entry in entries if entry.name.isdigit()}


def _read_proc(entries: Collection[tuple[int, int]]) -> Iterator[Process]:
    for pid, _ in sorted(entries):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            head, _separator, tail = os.fsdecode(file.read()).rpartition(")")  # the name may contain any character
            fields = tail.split()
            cpu_time = " ".join(fields[11:15])
            yield Process(pid, int(fields[1]), int(fields[2]), head.partition("(")[2], cpu_time, fields[0] == "Z")


def _list_with_ps() -> Iterator[Process]:
    command = ["/bin/ps", "-A", *(f"-o{name}=" for name in ("pid", "ppid", "pgid", "stat", "time", "comm"))]
    with suppress(OSError), subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as ps:
        rows = [line.split(None, 5) for line in os.fsdecode(ps.communicate()[0]).splitlines()]
        if [str(ps.pid), str(os.getpid())] not in [row[:2] for row in rows]:
            return  # it has failed, or shows another PID namespace
        for row in rows:
            with suppress(ValueError):
                pid, parent, group, state, cpu_time, name = row
                if int(pid) != ps.pid:
                    yield Process(int(pid), int(parent), int(group), name, cpu_time, state.startswith("Z"))


def _group_exists(group: int) -> bool:
    with suppress(ProcessLookupError):
        with suppress(PermissionError):
            os.killpg(group, 0)
        return True
    return False


def _prctl(option: int, value: int) -> bool:
    """Call ``prctl`` of Linux, and return whether that succeeded."""
    with suppress(ImportError, OSError, AttributeError):
        import ctypes

        return bool(ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))) == 0)
    return False


def become_subreaper() -> bool:
    """Adopt the orphans among the descendants of this process. Return False if the system cannot do that."""
    return _has_proc() and _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def execute(command: Sequence[str], prepare: Callable[[], None], **arguments: Any) -> subprocess.Popen[bytes]:
    """Start a program as ``execvp`` would: with our inheritable descriptors, and a script without ``#!`` under ``sh``.

    The child calls ``prepare`` first. Raises ``OSError``.
    """
    arguments |= {"close_fds": False, "preexec_fn": prepare}
    try:
        return subprocess.Popen(command, **arguments)
    except OSError as exc:
        if exc.errno != errno.ENOEXEC:
            raise
    import shutil

    return subprocess.Popen(["/bin/sh", "--", shutil.which(command[0]) or command[0], *command[1:]], **arguments)


class Channel:
    """One end of the socket between ``artemis`` and its watchdog."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.is_closed = False
        """Whether the other process has exited."""
        self._unread = b""

    def send(self, *message: object) -> None:
        data = json.dumps(message).encode() + b"\n"
        with suppress(OSError):
            while data:
                data = data[os.write(self.descriptor, data) :]

    def receive(self, timeout_s: float, wakeup: int | None = None) -> list[list[Any]]:
        """Return the messages that have arrived. Wait for them until the timeout, or until ``wakeup`` is readable."""
        poller = select.poll()
        if not self.is_closed:
            poller.register(self.descriptor, select.POLLIN)
        if wakeup is not None:
            poller.register(wakeup, select.POLLIN)
        if self.descriptor in dict(poller.poll(max(0.0, timeout_s) * 1000)):
            data = b""
            with suppress(ConnectionError):
                data = os.read(self.descriptor, 1 << 16)
            self.is_closed = not data
            self._unread += data
        *lines, self._unread = self._unread.split(b"\n")
        return [json.loads(line) for line in lines]


class Watchdog:
    """Runs one program, until its tree is empty or has been killed."""

    def __init__(self, channel: Channel, launch: dict[str, Any]) -> None:
        self._channel = channel
        self._launch = launch
        self._terminate_at: float = launch["terminate_at"]
        self._kill_at: float = launch["kill_at"]
        self._session = os.getsid(0)
        self._is_subreaper = become_subreaper()
        self._tree = ProcessTree(os.getpid(), is_subreaper=self._is_subreaper)
        self._program: subprocess.Popen[bytes] | None = None

    def run(self) -> None:
        wakeup, wakeup_writer = os.pipe()
        os.set_blocking(wakeup, False)
        os.set_blocking(wakeup_writer, False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        self._start()

        is_empty = self._wait(wakeup, lambda: 0.0 if self._channel.is_closed else self._terminate_at)
        if not is_empty:
            self._channel.send("terminating")
            began = self._now()
            if began < self._kill_at:
                self._tree.scan()  # the next scan is faster, and so misses less
                self._tree.send(signal.SIGTERM, signal.SIGCONT)  # a stopped process would not handle it
            # Finding the processes takes a while on a large machine, and has to be finished by the deadline.
            lead_s = 2 * (self._now() - began)
            is_empty = self._wait(wakeup, lambda: self._kill_at - lead_s)
        # Only ``waitpid`` is certain: a scan can miss a process that is started meanwhile.
        give_up_at = self._now() + KILL_S_MAX
        while not is_empty and self._now() < give_up_at:
            self._tree.send(signal.SIGKILL)
            is_empty = self._is_empty()
        if is_empty:
            self._channel.send("empty")

    def _wait(self, wakeup: int, until: Callable[[], float]) -> bool:
        """Handle messages until the time ``until()``, which they may change. Return True once the tree is empty."""
        while not self._is_empty():
            remaining_s = min(until(), self._kill_at) - self._now()
            for message in self._channel.receive(min(remaining_s, POLL_S), wakeup):
                self.handle(*message)
            if min(until(), self._kill_at) <= self._now():
                return self._is_empty()
            with suppress(BlockingIOError):
                os.read(wakeup, 1 << 16)
        return True

    def _now(self) -> float:
        return time.clock_gettime(self._launch["clock"])

    def _start(self) -> None:
        if self._now() >= self._terminate_at:  # this process took too long to start
            self._channel.send("terminating")
            return
        # The program shares the process group of ``artemis``, so that the shell's job control covers both. Without a
        # subreaper, a group of its own is the better way to find its orphans, but it would lose the terminal.
        shares_group = self._is_subreaper or (_has_terminal() and any(_list_with_ps()))
        group = None if shares_group else 0
        try:
            self._program = execute(
                self._launch["command"], self._prepare, env=self._launch["environment"], process_group=group
            )
        except OSError as exc:
            self._channel.send("failed", exc.errno)
            return
        os.setsid()  # a signal that kills or stops the whole job must spare the watchdog
        os.close(self._launch["marker"])
        if group is not None:
            self._tree.group = self._program.pid
        self._channel.send("started", self._program.pid)

    def _prepare(self) -> None:
        """Give the program the signal handling with which ``artemis`` was started. Runs in the child."""
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # the last resort if both of our processes are killed
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        for number in self._launch["ignored"]:
            signal.signal(number, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._launch["blocked"])

    def handle(self, kind: str, *values: Any) -> None:
        """Act on a message from ``artemis``."""
        if kind == "deadline":
            self._terminate_at, self._kill_at = values
        elif kind == "spare-daemons":
            self._tree.session = self._session
        elif self._program is not None and self._program.returncode is None:
            with suppress(PermissionError):
                os.kill(self._program.pid, values[0])

    def _is_empty(self) -> bool:
        """Collect the children that have exited, and return whether no process is left."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if self._program is not None and exited[0] == self._program.pid and self._program.returncode is None:
                    self._program.returncode = os.waitstatus_to_exitcode(exited[1])
                    self._channel.send("exited", self._program.returncode)
        except ChildProcessError:
            if self._is_subreaper:
                return True
        else:
            if self._tree.session is None:
                return False
        return all(each.is_zombie for each in self._tree.scan())


def _has_terminal() -> bool:
    with suppress(OSError):
        os.close(os.open("/dev/tty", os.O_RDONLY))
        return True
    return False


def main() -> None:
    # The parent has blocked all signals, so only SIGKILL ends this process.
    channel = Channel(int(sys.argv[1]))
    os.set_inheritable(channel.descriptor, False)
    while not channel.is_closed:
        if messages := channel.receive(POLL_S):
            watchdog = Watchdog(channel, launch=messages[0][1])
            for message in messages[1:]:
                watchdog.handle(*message)
            watchdog.run()
            os._exit(0)  # at once, because the successor waits for it


if __name__ == "__main__":
    main()

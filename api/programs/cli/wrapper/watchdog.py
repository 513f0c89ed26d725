"""The parent of a program that runs under a lock. It ends all of the program's processes before the lock's deadline.

That has to happen even if ``artemis`` is killed or paused, so this file runs as a process of its own, and imports only
the standard library. On Linux it is a subreaper: orphans become its children, so no process can leave its tree, and the
tree is empty exactly when it has no child left.

It exchanges lines of JSON with ``guard.GuardedProgram`` on a socket, after an empty line that confirms its start:

    receives    ["start", LAUNCH], ["deadline", TERMINATE_AT, KILL_AT], ["signal", NUMBER], ["spare-daemons"]
    sends       ["started", PID], ["failed", ERRNO], ["exited", RETURN_CODE], ["terminating"], ["empty"]

When the socket closes, it terminates the tree at once, and kills it at the last deadline.

The *wrapper* is the ``artemis run`` or ``artemis lock`` process, and the *job* is the wrapper's process group.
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
        self.groups = set[int]()
        """Process groups whose members belong to the tree, even as orphans."""
        self.session: int | None = None
        """If set, processes of other sessions are left out."""
        self.daemons: list[Process] = []
        """The processes that the last scan has left out because of ``session``."""

    def scan(self) -> list[Process]:
        """Return the processes, each parent before its children."""
        entries = _proc_entries()
        # A process outside the tree can never enter it. Skipping those makes later scans fast enough to catch a
        # process that lives for a millisecond.
        self._outside &= entries
        listed = _read_proc(entries - self._outside) if entries else _list_with_ps()
        processes = {each.pid: each for each in listed if each.pid not in self._unrelated}
        if not processes:  # no process list: use negative group ids as pids, so ``kill`` signals the groups
            groups = filter(_group_exists, self.groups)
            return [Process(-group, 0, group, "a process group", is_zombie=False) for group in groups]

        children: dict[int, list[int]] = {}
        for each in processes.values():
            children.setdefault(each.parent, []).append(each.pid)
        # Without a subreaper, an orphan is recognized only by its group, or because the last scan has seen it.
        orphans = [each.pid for each in processes.values() if each.pid in self._known or each.group in self.groups]
        inside = _take_descendants(children.pop(self._root, []) + orphans, children)
        if self._is_subreaper:
            # Cache as outside only the processes whose ancestry is known. A process whose parent has exited during the
            # scan may still belong to the tree.
            outside = set(_take_descendants([0, *(pid for pid, _ in self._outside)], children))
            self._outside = {entry for entry in entries if entry[0] in outside}
        else:
            self._known = set(inside)
        found = [processes[pid] for pid in dict.fromkeys(inside)]
        if self.session is None:
            return found
        daemons = {each.pid: each for each in found if each.has_left(self.session)}
        self.daemons = list(daemons.values())
        return [each for each in found if each.pid not in daemons]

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


def has_proc() -> bool:
    """Whether ``/proc`` is that of Linux, and of this PID namespace."""
    with suppress(OSError):
        return sys.platform == "linux" and os.readlink("/proc/self") == str(os.getpid())
    return False


def _proc_entries() -> set[tuple[int, int]]:
    """The pid of each process, with an inode that differs if the pid is reused. Empty if there is no ``/proc``."""
    if not has_proc():
        return set()
    with os.scandir("/proc") as entries:
        return {(int(entry.name), entry.inode()) for entry in entries if entry.name.isdigit()}


def _read_proc(entries: Collection[tuple[int, int]]) -> Iterator[Process]:
    for pid, _ in sorted(entries):
        with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            head, _separator, tail = os.fsdecode(file.read()).rpartition(")")  # the name may contain any character
            fields = tail.split()
            yield Process(pid, int(fields[1]), int(fields[2]), head.partition("(")[2], fields[0] == "Z")


def _list_with_ps() -> Iterator[Process]:
    command = ["/bin/ps", "-A", *(f"-o{name}=" for name in ("pid", "ppid", "pgid", "stat", "comm"))]
    with suppress(OSError), subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as ps:
        rows = [line.split(None, 4) for line in os.fsdecode(ps.communicate()[0]).splitlines()]
        if [str(ps.pid), str(os.getpid())] not in [row[:2] for row in rows]:
            return  # it has failed, or shows another PID namespace
        for row in rows:
            with suppress(ValueError):
                pid, parent, group, state, name = row
                if int(pid) != ps.pid:
                    yield Process(int(pid), int(parent), int(group), name, state.startswith("Z"))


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
    return has_proc() and _prctl(_PR_SET_CHILD_SUBREAPER, 1)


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
    """One end of the socket between ``artemis`` and a helper process."""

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


def _fork_idle(channel: Channel) -> int:
    """Start a child that does nothing until it is killed or this process exits. Return its pid."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(channel.descriptor)
        os.close(writer)
        os.read(reader, 1)
        os._exit(0)
    os.close(reader)
    return pid


def _leave_process_group(channel: Channel) -> None:
    """Move this process to a new process group in the same session."""
    # A group's leader cannot call ``setsid`` later, so a temporary child leads the new group.
    leader = _fork_idle(channel)
    try:
        os.setpgid(leader, leader)
        os.setpgid(0, leader)
    finally:
        os.kill(leader, signal.SIGKILL)
        os.waitpid(leader, 0)


class Sentinel:
    """An idle child in the wrapper's job. When it is killed, stopped or continued, so is the program's group."""

    def __init__(self, group: int, channel: Channel) -> None:
        self._group = group
        self._is_alive = True
        self.pid = _fork_idle(channel)

    def repeat(self, status: int) -> None:
        """Send the program's group the signal that has caused the sentinel's ``waitpid`` status.

        The sentinel blocks all signals that it can, so the cause is SIGSTOP, SIGCONT or SIGKILL.
        """
        if os.WIFSTOPPED(status):
            number = signal.SIGSTOP
        elif os.WIFCONTINUED(status):
            number = signal.SIGCONT
        else:
            number = signal.SIGKILL
            self._is_alive = False
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._group, number)

    def close(self) -> None:
        if self._is_alive:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)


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
        self._job = os.getpgrp()
        self._sentinel: Sentinel | None = None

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
                self._tree.scan()  # fill the cache, so that the scan in ``send`` is fast and misses fewer processes
                self._tree.send(signal.SIGTERM, signal.SIGCONT)  # a stopped process needs SIGCONT to handle SIGTERM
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
        group = self._launch["group"]
        try:
            if group is not None:
                self._sentinel = Sentinel(group, self._channel)
                # SIGKILL or SIGSTOP for the job misses the program's group, so the watchdog must be able to repeat it.
                # Leave the job before the program starts. ``setsid`` comes later: the program needs this session.
                _leave_process_group(self._channel)
            elif not self._is_subreaper and not (has_terminal() and any(_list_with_ps())):
                group = 0  # only a new group lets us find the program's orphans
            if self._now() >= self._terminate_at:  # this process took too long to start, or was paused with the job
                self._channel.send("terminating")
            else:
                self._program = execute(
                    self._launch["command"], self._prepare, env=self._launch["environment"], process_group=group
                )
        except OSError as exc:
            self._channel.send("failed", exc.errno)
        # Start a new session, so that signals for the job or its session miss the watchdog. Do so before the sentinel
        # exits: otherwise its exit could make the job a newly orphaned process group, to which the kernel sends SIGHUP.
        os.setsid()
        if self._program is None:
            self._close_sentinel()
            return
        if self._launch["marker"] is not None:
            os.close(self._launch["marker"])
        if not self._is_subreaper:
            # The program may create a group of its own, as ``timeout`` does.
            self._tree.groups = {self._program.pid, group or self._program.pid}
        self._channel.send("started", self._program.pid)

    def _prepare(self) -> None:
        """Give the program the terminal and the signal handling that the wrapper has chosen. Runs in the child."""
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # the last resort if both wrapper and watchdog are killed
        with suppress(OSError):
            if self._launch["foreground"] and os.tcgetpgrp(0) == self._job:
                os.tcsetpgrp(0, os.getpgrp())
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
        """Collect the children that have exited, and return whether no process is left that has to be stopped."""
        has_children = self._collect_children()
        if has_children and self._tree.session is None:
            return False
        if not self._is_subreaper:
            return all(each.is_zombie for each in self._tree.scan())
        if not has_children:
            return True
        # A zombie of ours counts until it is collected, because it may have started a process that the scan has missed.
        left = [each for each in self._tree.scan() if not each.is_zombie or each.parent == os.getpid()]
        # Children remain. If the scan found no daemons either, they are hidden from this user and still count.
        return not left and bool(self._tree.daemons)

    def _collect_children(self) -> bool:
        """Handle the state changes of our children, and return whether any child remains."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            if self._sentinel is not None and pid == self._sentinel.pid:
                self._sentinel.repeat(status)
            elif os.WIFSTOPPED(status) or os.WIFCONTINUED(status):
                continue
            elif self._program is not None and pid == self._program.pid and self._program.returncode is None:
                self._program.returncode = os.waitstatus_to_exitcode(status)
                self._close_sentinel()
                self._channel.send("exited", self._program.returncode)

    def _close_sentinel(self) -> None:
        """End the sentinel, because the tree counts as empty only without children."""
        if self._sentinel is not None:
            self._sentinel.close()
            self._sentinel = None


def has_terminal() -> bool:
    with suppress(OSError):
        os.close(os.open("/dev/tty", os.O_RDONLY))
        return True
    return False


def serve(descriptor: int) -> None:
    """Run the program that the wrapper names on this socket, and exit."""
    # The parent has blocked all signals, so only SIGKILL ends this process.
    channel = Channel(descriptor)
    os.set_inheritable(channel.descriptor, False)
    while not channel.is_closed:
        if messages := channel.receive(POLL_S):
            watchdog = Watchdog(channel, launch=messages[0][1])
            for message in messages[1:]:
                watchdog.handle(*message)
            watchdog.run()
            os._exit(0)  # skip the interpreter's cleanup, which would delay the next holder of the lock


if __name__ == "__main__":
    os.write(int(sys.argv[2]), b"\n")
    serve(int(sys.argv[2]))

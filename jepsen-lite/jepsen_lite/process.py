"""One node process: start, signal, reap. Every signal goes to the process id recorded at the start."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Literal

import httpx

from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import WaitTimeout, until

State = Literal["running", "paused", "dead"]
REAP_S = 10.0
"""How long a process may take to vanish after SIGKILL; more means the machine is in trouble."""


class ClusterError(Exception):
    """A process or cluster did not reach the expected state. The message includes the end of its log."""


class NodeProcess:
    """A process that can be started again. Output is appended to ``log_path``."""

    def __init__(self, node_id: str, command: Sequence[str], log_path: Path, environment: Mapping[str, str]) -> None:
        self.node_id = node_id
        self.command = tuple(command)
        self.log_path = log_path
        self.environment = dict(environment)
        self._process: subprocess.Popen[bytes] | None = None
        self._paused = False
        self._log_offset = 0
        """Where the output of the last start begins in the log."""
        self._reaper: Reaper | None = None

    @property
    def pid(self) -> int:
        return self._live().pid

    @property
    def state(self) -> State:
        """What the process is now; one that ended by itself is ``dead``."""
        if self._process is None or self._process.poll() is not None:
            return "dead"
        return "paused" if self._paused else "running"

    @property
    def exit_code(self) -> int | None:
        """Exit code of the latest process: None while it runs, or the negated signal number if a signal killed it."""
        return None if self._process is None else self._process.poll()

    def start(self, reaper: Reaper, *once: str) -> None:
        if self.state != "dead":
            raise RuntimeError(f"{self.node_id} runs already as process {self.pid}")
        self._forget()
        with self.log_path.open("ab") as log:
            self._log_offset = log.tell()
            self._process = self.launch((*self.command, *once), inherited_environment() | self.environment, log)
        self._paused = False
        self._reaper = reaper
        reaper.watch(self._process.pid)

    def launch(self, command: Sequence[str], environment: Mapping[str, str], log: IO[bytes]) -> subprocess.Popen[bytes]:
        """Create the process for ``start``. ``tests/support/forked_nodes.py`` replaces this with a faster way."""
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env=environment,
            start_new_session=True,  # a Ctrl-C at the terminal is for the harness alone
        )

    def strike(self) -> None:
        """Send SIGKILL and return at once; ``reap`` waits. A dead process stays dead."""
        if self.state != "dead":
            self._live().kill()

    def reap(self) -> None:
        """Wait for the process to exit after ``strike``."""
        if self._process is not None:
            self._process.wait(REAP_S)
        self._forget()

    def pause(self) -> None:
        """SIGSTOP, and wait until every thread has stopped: the signal is sent before it acts, and a thread on
        another core may answer one more request meanwhile."""
        self._signal(signal.SIGSTOP)
        self._paused = True
        self.wait_until(lambda: all(state in "Tt" for state in self._thread_states()), "is paused", REAP_S)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)
        self._paused = False

    def terminate(self, timeout_s: float) -> int:
        """SIGTERM, and its exit code. Raises ``subprocess.TimeoutExpired`` when it does not end in time."""
        self._signal(signal.SIGTERM)
        code = self._live().wait(timeout_s)
        self._forget()
        return code

    def wait(self, timeout_s: float) -> int:
        """The exit code of a process that ends by itself."""
        code = self._live().wait(timeout_s)
        self._forget()
        return code

    def wait_until(self, condition: Callable[[], object], what: str, timeout_s: float) -> None:
        """Wait for a condition such as "is ready", retrying HTTP requests that get no response.

        Raises ``ClusterError`` at the deadline, or as soon as the process exits.
        """

        def holds() -> object:
            if self.state == "dead":
                output = self.log_tail(offset=self._log_offset)
                raise ClusterError(f"{self.node_id} ended with exit code {self.exit_code} before it {what}:\n{output}")
            return condition()

        try:
            until(holds, f"{self.node_id} {what}", timeout_s, ignoring=(httpx.TransportError,))
        except WaitTimeout as exc:
            raise ClusterError(f"{exc}\n{self.log_tail()}") from None

    def log_tail(self, lines: int = 20, offset: int = 0) -> str:
        """The end of its log, for error texts. Bytes before ``offset`` are left out."""
        if not self.log_path.exists():
            return "(no log)"
        return "\n".join(self.log_path.read_bytes()[offset:].decode(errors="replace").splitlines()[-lines:])

    def _thread_states(self) -> list[str]:
        """The kernel's state letter of each thread (proc_pid_stat(5), the field after the parenthesised name)."""
        stats = Path(f"/proc/{self.pid}/task").glob("*/stat")
        return [stat.read_text().rpartition(")")[2].split()[0] for stat in stats]

    def _signal(self, number: signal.Signals) -> None:
        process = self._live()
        if process.poll() is not None:
            raise RuntimeError(f"{self.node_id} ended with {process.returncode}:\n{self.log_tail()}")
        process.send_signal(number)

    def _live(self) -> subprocess.Popen[bytes]:
        if self._process is None:
            raise RuntimeError(f"{self.node_id} was never started")
        return self._process

    def _forget(self) -> None:
        if self._process is not None and self._reaper is not None:
            self._reaper.forget(self._process.pid)
            self._reaper = None


def inherited_environment() -> dict[str, str]:
    """Return this process's environment without the ``ARTEMIS_`` settings of the caller's shell."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ARTEMIS_")}

"""The systemd service ``artemis``: its unit, its user, and starts whose outcome is known. Raises ``CommandError``."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterable, Sequence
from importlib.resources import files
from pathlib import Path
from typing import NamedTuple

import click

from artemis.api.programs.cli.directories.files import usage_errors, write
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, printable
from artemis.api.server.systemd import READY, WAITING

NAME = "artemis"
USER = "artemis"
SETTLE_S = 60
"""How long a member that has loaded its data may take until it is ready, or waits for other members."""
POLL_S = 0.2
LOG_LINES = 10


class State(NamedTuple):
    """What systemd knows about the service."""

    is_active: bool
    invocation: str
    """Changes with every start, also with an automatic one."""
    text: str
    """The last status that the node has sent."""

    @property
    def is_ready(self) -> bool:
        return self.is_active and self.text.startswith(f"{READY}:")

    @property
    def is_settled(self) -> bool:
        """Whether the member is ready, or waits for other members."""
        return self.is_ready or (self.is_active and self.text.startswith(f"{WAITING}:"))


def unit_text(program: Path, writable: Iterable[Path]) -> str:
    text = files(__package__).joinpath("artemis.service").read_text("utf-8")
    text = text.replace("ExecStart=/opt/artemis/bin/artemis-node", f"ExecStart={_quote(str(program))}")
    # With the dash, a missing backup disk does not keep the member from starting.
    paths = " ".join(_quote(f"-{path}") for path in writable)
    return text.replace("\nProtectSystem=strict\n", f"\nProtectSystem=strict\nReadWritePaths={paths}\n")


def _quote(path: str) -> str:
    """Quote a path as one word of a unit file (systemd.syntax(7))."""
    if not path.isprintable():
        raise CommandError(f"{path!r}: a systemd unit cannot name this path", EXIT_USAGE)
    return '"' + path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def create_user() -> None:
    if execute("id", USER).returncode:
        run("useradd", "--system", "--user-group", "--no-create-home", USER)


def failure_as_user(*command: str) -> str | None:
    """Run a program as the service's user, without this shell's variables. If it fails, return its last message."""
    done = execute("runuser", "-u", USER, "--", "env", "-i", *command)
    if not done.returncode:
        return None
    return done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}"


def state() -> State:
    shown = run("systemctl", "show", "--property=ActiveState,InvocationID,StatusText", NAME)
    found = dict(line.partition("=")[::2] for line in shown.splitlines())
    return State(found["ActiveState"] == "active", found["InvocationID"], found["StatusText"])


def start(flags_file: Path, flags: Sequence[str] = ()) -> State:
    """Start or restart the member, and return once it is ready or waits for other members.

    ``flags`` are for ``artemis-node``, and for this start only. If the start fails, the member's log is printed.
    """
    try:
        # The unit reads the file at every start, and a reboot deletes it.
        write(flags_file, f"ONCE={' '.join(flags)}\n".encode())
        done = execute("systemctl", "restart", NAME)
    finally:
        flags_file.unlink(missing_ok=True)
    # systemd counts the node as started once it has loaded its data. It has not heard from the other members by then.
    first = now = state()
    deadline = time.monotonic() + SETTLE_S
    while not done.returncode and now.is_active and now.invocation == first.invocation:
        if now.is_ready or (now.is_settled and "--bootstrap" not in flags):
            # A member that runs with --bootstrap warns about it as soon as the cluster grows.
            return start(flags_file) if "--bootstrap" in flags else now
        if time.monotonic() > deadline:
            _print_log(first.invocation)
            raise CommandError(f"after {SETTLE_S} s, the member is {now.text}")
        time.sleep(POLL_S)
        now = state()
    if _print_log(first.invocation):
        raise CommandError("the member has stopped, for the reason above")
    raise CommandError(f"the member has stopped: {done.stderr.strip() or f'see journalctl -u {NAME}'}")


def _print_log(invocation: str) -> bool:
    """Print the last lines that the node and systemd have logged about one start. Returns whether there are any."""
    execute("journalctl", "--sync")
    matches = f"_SYSTEMD_INVOCATION_ID={invocation}", "+", f"INVOCATION_ID={invocation}"
    lines = execute("journalctl", "--quiet", "--all", "--output=cat", f"--lines={LOG_LINES}", *matches).stdout
    for line in lines.splitlines():
        # Also with --quiet, because the error refers to these lines.
        click.echo(f"  {printable(line)}", err=True)
    return bool(lines)


def run(*command: str) -> str:
    """Run a program of the system that must succeed, and return its output."""
    done = execute(*command)
    if done.returncode:
        raise CommandError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


def execute(*command: str) -> subprocess.CompletedProcess[str]:
    """Run a program of the system. It starts in /, because the service's user may be unable to enter this directory."""
    with usage_errors():
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", cwd="/", check=False
        )

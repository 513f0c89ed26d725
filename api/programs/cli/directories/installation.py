"""Installs a member's directory as the systemd service ``artemis``. Raises ``CommandError``."""

from __future__ import annotations

import os
import subprocess
import sysconfig
import time
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path

from artemis.api.config.rules import has_journal
from artemis.api.programs.cli.directories.files import SETTINGS, SettingsFile, read_optional, usage_errors, write
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError

ROOT = Path("/")
"""The root of all installed paths. Tests replace it."""

DATA_DIR = "var/lib/artemis"
HIDDEN_DIRS = ("home", "root", "run/user", "tmp", "var/tmp")
"""What ``ProtectHome`` and ``PrivateTmp`` hide from the service. Backups in a private /tmp would vanish with it."""
USER = "artemis"
BOOTSTRAP_S = 60
"""How long a one-member cluster may take to become ready."""


class Installation:
    """The installation of one member on this machine. The constructor checks it, and changes nothing."""

    def __init__(self, directory: Path, *, force: bool) -> None:
        """``force`` allows it to replace settings that were edited in /etc/artemis."""
        self._etc = ROOT / "etc/artemis"
        self._record = self._etc / ".installed.toml"
        """The settings of the last installation that was completed. Empty while the first one is incomplete."""
        source = SettingsFile(directory / SETTINGS)
        config = source.config()
        if not Path(source.values.get("data_dir", "")).is_absolute():
            if has_journal(config.data_dir):
                advice = f"stop it, and move the files to {ROOT / DATA_DIR}"
                raise CommandError(f"{config.data_dir} has the data of this member: {advice}", EXIT_USAGE)
            source = source.with_values({"data_dir": str(ROOT / DATA_DIR)})
        for key in ("backup_dir", "audit_file"):
            if (path := source.values.get(key, "-")) != "-" and not Path(path).is_absolute():
                raise CommandError(f"{source.path}: {key} must be an absolute path under systemd", EXIT_USAGE)
        self.config = source.config()
        self._files = source.named_files()
        # Absolute paths, because ``check_relative_paths`` refuses the others beside a newer copy of these files.
        self._settings = source.copied_to(self._etc)
        self._unit = self._unit_text()
        if not os.access(ROOT / "etc", os.W_OK):
            raise CommandError(f"{ROOT / 'etc'} is not writable: run this as root", EXIT_USAGE)
        if not (ROOT / "run/systemd/system").is_dir():  # the test of sd_booted(3)
            raise CommandError(f"systemd is not running: use artemis-node --config {source.path}", EXIT_USAGE)
        self._installed = SettingsFile(self._record).values if self._record.exists() else None
        self._is_first = self._installed == {} or not self._settings.path.exists()
        if self._settings.path.exists():
            self._check_replacement(SettingsFile(self._settings.path), source.path, force)

    def _check_replacement(self, current: SettingsFile, source: Path, force: bool) -> None:
        wanted, name = self._settings.values, current.values.get("node_id")
        if name != wanted.get("node_id") and has_journal(self.config.data_dir):
            advice = f"to install {self.config.node_id} instead, stop it and move its data away"
            raise CommandError(f"{self.config.data_dir} has the data of {name}: {advice}", EXIT_USAGE)
        # Losing an edit could finalize an upgrade, or lift a revocation.
        lost = [
            key
            for key in sorted({*current.values, *(self._installed or ())})
            if current.values.get(key) not in (wanted.get(key), (self._installed or {}).get(key))
        ]
        if lost and not force:
            advice = f"make the same change in {source}, or discard it with --force"
            raise CommandError(f"{current.path} has its own {', '.join(lost)}: {advice}", EXIT_USAGE)

    def _unit_text(self) -> str:
        text = files(__package__).joinpath("artemis.service").read_text("utf-8")
        program = Path(sysconfig.get_path("scripts")) / "artemis-node"
        if not program.is_file():
            raise CommandError(f"{program} is missing: install Artemis into a virtual environment", EXIT_USAGE)
        for path in (program, *self._written_directories()):
            if hidden := [each for each in HIDDEN_DIRS if path.resolve().is_relative_to(ROOT / each)]:
                raise CommandError(
                    f"{path}: the service cannot use {ROOT / hidden[0]}; choose another place", EXIT_USAGE
                )
        text = text.replace("ExecStart=/opt/artemis/bin/artemis-node", f"ExecStart={_quote(str(program))}")
        # With the dash, a missing backup disk does not keep the member from starting.
        writable = " ".join(_quote(f"-{path}") for path in self._written_directories())
        return text.replace("\nProtectSystem=strict\n", f"\nProtectSystem=strict\nReadWritePaths={writable}\n")

    def _written_directories(self) -> list[Path]:
        audit = self.config.audit.file
        audit_dir = audit.parent if audit is not None and audit.is_absolute() else None
        return [path for path in (self.config.data_dir, self.config.backup.dir, audit_dir) if path is not None]

    def prepare(self) -> None:
        """Create the service's user, and the directories in which it writes."""
        if run("id", USER, check=False) is None:
            run("useradd", "--system", "--user-group", "--no-create-home", USER)
        for path in self._written_directories():
            with usage_errors():
                path.mkdir(mode=0o700, parents=True, exist_ok=True)
                is_ours = path == ROOT / DATA_DIR or has_journal(path) or not any(path.iterdir())
            if is_ours:
                run("chown", f"{USER}:", str(path))
            elif run("runuser", "-u", USER, "--", "test", "-w", str(path), check=False) is None:
                raise CommandError(f"{path} has other files, and the user {USER} cannot write there", EXIT_USAGE)

    def start(self, flags: Sequence[str], *, is_restored: bool) -> None:
        """Install the files, and start the member. ``flags`` are for ``artemis-node``, and for this start only."""
        unit = ROOT / "etc/systemd/system/artemis.service"
        is_unchanged = self._installed == self._settings.values and read_optional(unit) == self._unit.encode()
        with usage_errors():
            self._etc.mkdir(mode=0o755, exist_ok=True)
        if self._is_first:
            write(self._record, b"")
            if len(self.config.peers) == 1 and not flags and not is_restored:
                flags = ["--bootstrap"]
        for name, content in self._files.items():
            write(self._etc / name, content)
        self._settings.save()
        run("chown", "-R", f"{USER}:", str(self._etc), str(self.config.data_dir))
        write(unit, self._unit.encode(), 0o644)
        run("systemctl", "daemon-reload")
        run("systemctl", "enable", "artemis")
        if flags:
            _start_once_with(flags)
        else:  # new certificates need no restart
            run("systemctl", "reload-or-restart" if is_unchanged else "restart", "artemis")
        write(self._record, self._settings.text.encode())


def _start_once_with(flags: Sequence[str]) -> None:
    path = ROOT / "run/artemis-once"  # the unit reads it at every start, and a reboot deletes it
    write(path, f"ONCE={' '.join(flags)}\n".encode())
    try:
        run("systemctl", "restart", "artemis")
    finally:
        path.unlink()
    if "--bootstrap" in flags:
        deadline = time.monotonic() + BOOTSTRAP_S
        while not (run("systemctl", "show", "--property=StatusText", "artemis") or "").startswith("StatusText=ready"):
            if time.monotonic() > deadline:
                raise CommandError("the member is not ready: see systemctl status artemis")
            time.sleep(0.2)
        # A member that runs with the flag warns about it as soon as the cluster grows.
        run("systemctl", "restart", "artemis")


def run(*command: str, check: bool = True) -> str | None:
    """Run a program of the system, and return its output. If it fails, raise or, without ``check``, return None."""
    with usage_errors():
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode and check:
        raise CommandError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return None if done.returncode else done.stdout


def _quote(path: str) -> str:
    """Quote a path as one word of a unit file (systemd.syntax(7))."""
    if not path.isprintable():
        raise CommandError(f"{path!r}: a systemd unit cannot name this path", EXIT_USAGE)
    return '"' + path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'

"""Installs a member's directory as the systemd service ``artemis``. Raises ``CommandError``.

When an installation succeeds, the member runs with exactly the settings of its directory, and is ready or waits for
other members. When changed files fail to start, the former ones are put back and started. Data is never moved back.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import artemis
from artemis.api.config.rules import has_journal
from artemis.api.config.tls import tls_files, tls_policy
from artemis.api.programs.cli.directories import service
from artemis.api.programs.cli.directories.files import SETTINGS, SettingsFile, read, usage_errors, write
from artemis.api.programs.cli.directories.record import Record, cas_text
from artemis.api.programs.cli.directories.service import USER, run
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError, warn
from artemis.consensus.tls.certificates import Certificates
from artemis.errors import InvalidInput

ROOT = Path("/")
"""The root of all installed paths. Tests replace it."""

DATA_DIR = "var/lib/artemis"
HIDDEN_DIRS = ("home", "root", "run/user", "tmp", "var/tmp")
"""What ``ProtectHome`` and ``PrivateTmp`` hide from the service. Backups in a private /tmp would vanish with it."""
DISK_DIRS = ("media", "mnt", "srv", "var")
"""Where backup disks are usually mounted."""
FOUNDING_SETTINGS = ("node_id", "peers", "cluster_name", "upgrade_hold")
"""The settings that decide, for good, which cluster a restored member forms."""


class Installation:
    """The installation of one member on this machine. The constructor checks it, and changes nothing."""

    def __init__(self, directory: Path, *, force: bool) -> None:
        """``force`` allows it to discard edits in /etc/artemis, and certificates that a reload would reject."""
        self._force = force
        self._etc = ROOT / "etc/artemis"
        self._unit = ROOT / "etc/systemd/system/artemis.service"
        self._flags_file = ROOT / "run/artemis-once"
        self._program = Path(sysconfig.get_path("scripts")) / "artemis-node"
        source = _with_absolute_paths(SettingsFile(directory / SETTINGS))
        # Absolute paths, because ``check_relative_paths`` refuses the others beside a newer copy of these files.
        self._settings = source.copied_to(self._etc)
        self.config = self._settings.config()
        self._files = {self._etc / name: content for name, content in source.named_files().items()}
        """The content of all files to install, in the order in which to write them."""
        self._files[self._settings.path] = self._settings.text.encode()
        self._files[self._unit] = service.unit_text(self._program, self._writable_paths()).encode()
        self._check_visibility()
        if not os.access(ROOT / "etc", os.W_OK):
            raise CommandError(f"{ROOT / 'etc'} is not writable: run this as root", EXIT_USAGE)
        if not (ROOT / "run/systemd/system").is_dir():  # the test of sd_booted(3)
            raise CommandError(f"systemd is not running: use artemis-node --config {source.path}", EXIT_USAGE)
        self._record = Record(self._etc)
        self._current = SettingsFile(self._settings.path) if self._settings.path.exists() else None
        if self._current is not None:
            self._check_replacement(self._current, source)

    def _written_directories(self) -> list[Path]:
        audit = self.config.audit.file
        audit_dir = audit.parent if audit is not None and audit.is_absolute() else None
        return [path for path in (self.config.data_dir, self.config.backup.dir, audit_dir) if path is not None]

    def _writable_paths(self) -> Iterator[Path]:
        """Yield the paths that the unit leaves writable, as far as the permissions of its user go."""
        for path in self._written_directories():
            # systemd starts no service if such a path is on a failed disk, and does not notice one that appears later.
            # So name a directory above the backup disk.
            above = [ROOT / each for each in DISK_DIRS if path.resolve().is_relative_to(ROOT / each)]
            yield above[0] if above and path == self.config.backup.dir else path

    def _check_visibility(self) -> None:
        if not self._program.is_file():
            raise CommandError(f"{self._program} is missing: install Artemis into a virtual environment", EXIT_USAGE)
        for path in (self._program, Path(artemis.__file__).parent, *self._written_directories()):
            if hidden := _hiding_directory(path):
                raise CommandError(f"{path}: the service cannot use {hidden}; choose another place", EXIT_USAGE)
        # A virtual environment only links to the Python from which it was created.
        for path in (Path(sys.executable), Path(sys.base_prefix)):
            if hidden := _hiding_directory(path):
                problem = f"the Python of {sys.prefix} is {path.resolve()}, and the service cannot use {hidden}"
                advice = "create the environment with a Python in another place, such as /usr/bin/python3"
                raise CommandError(f"{problem}: {advice}", EXIT_USAGE)

    def _check_replacement(self, current: SettingsFile, source: SettingsFile) -> None:
        name = current.values.get("node_id")
        if name != self._settings.values.get("node_id") and has_journal(self.config.data_dir):
            advice = f"to install {self.config.node_id} instead, stop it and move its data away"
            raise CommandError(f"{self.config.data_dir} has the data of {name}: {advice}", EXIT_USAGE)
        if self._force:
            return
        # Losing an edit could finalize an upgrade, or lift a revocation.
        if lost := self._record.lost_settings(current, self._settings):
            advice = f"make the same change in {source.path}, or discard it with --force"
            raise CommandError(f"{current.path} has its own {', '.join(lost)}: {advice}", EXIT_USAGE)
        for key in self._record.lost_cas(current, self._settings, self._files):
            advice = f"add it to the {key} of {source.path}, or discard it with --force"
            raise CommandError(f"{current.values[key]} has a CA that install did not put there: {advice}", EXIT_USAGE)

    def prepare(self) -> None:
        """Create the service's user and the directories in which it writes, and check that it can run the node."""
        service.create_user()
        if failure := service.failure_as_user(str(self._program), "--version"):
            advice = f"make {sys.prefix} and its Python, {Path(sys.executable).resolve()}, readable for all users"
            raise CommandError(f"the user {USER} cannot run {self._program} ({failure}): {advice}", EXIT_USAGE)
        former_backup_dir = None if self._current is None else self._current.values.get("backup_dir")
        for path in self._written_directories():
            try:
                _prepare_directory(path)
            except CommandError as exc:
                # A backup disk that has failed must not hold up a new certificate or a restore.
                if former_backup_dir is None or path != Path(former_backup_dir) or path == self.config.data_dir:
                    raise
                warn(f"The member cannot save backups: {exc}")

    def start(self, flags: Sequence[str], *, is_restored: bool) -> service.State:
        """Install the files, and start the member. ``flags`` are for ``artemis-node``, and for this start only."""
        record = self._record
        is_first = self._current is None or record.completed == {}
        if is_first and len(self.config.peers) == 1 and not flags and not is_restored:
            flags = ["--bootstrap"]
        # The record comes first, so that no file of an interrupted installation is taken for an edit.
        files = {record.attempted_path: self._settings.text.encode()}
        if is_first:
            files[record.completed_path] = b""
        files[record.cas_path] = cas_text(self._settings, self._files)
        files |= self._files
        former = {path: read(path) if path.exists() else None for path in files}
        state = service.state()
        active_certificates = self._active_certificates() if state.is_settled else None

        try:
            self._put(files)
            is_accepted = self._accepts_certificates(active_certificates, is_ready=state.is_ready)
        except CommandError as exc:
            self._put(former)
            raise CommandError(f"{exc}. The former files are back", exc.exit_code) from exc

        try:
            run("chown", "-R", f"{USER}:", str(self.config.data_dir))
            run("systemctl", "enable", service.NAME)
            if state.is_settled and is_accepted and not flags and self._is_reload_enough(former):
                run("systemctl", "reload", service.NAME)
            else:
                state = service.start(self._flags_file, flags)
        except CommandError as exc:
            outcome = self._roll_back(former, is_restored=is_restored)
            if is_restored:
                outcome += ". The restored data stays, so install again without --restore"
            raise CommandError(f"{exc}. {outcome}", exc.exit_code) from exc
        self._put({record.completed_path: self._settings.text.encode(), record.attempted_path: None})
        return state

    def _put(self, files: Mapping[Path, bytes | None]) -> None:
        """Write the files, or delete those without content, and tell systemd about the unit."""
        with usage_errors():
            _make_directory(self._etc, 0o755)
            for path, content in files.items():
                if content is None:
                    path.unlink(missing_ok=True)
                else:
                    write(path, content, 0o644 if path == self._unit else 0o600)
        run("chown", "-R", f"{USER}:", str(self._etc))
        if self._unit in files:
            run("systemctl", "daemon-reload")

    def _active_certificates(self) -> Certificates | None:
        """Load the TLS files that are about to be replaced, as the running member has. None if there are none."""
        if self._current is None:
            return None
        with suppress(CommandError, InvalidInput):  # the new files may be the repair
            config = self._current.config()
            files = tls_files(config)
            if files is not None and files == tls_files(self.config):
                return Certificates(files, tls_policy(config))
        return None

    def _accepts_certificates(self, active: Certificates | None, *, is_ready: bool) -> bool:
        """Whether a reload would apply the TLS files that are now installed. A signal does not report that.

        Raises if they would cut off a member that is ready. One that is not has nothing to lose by a restart.
        """
        if active is None:
            return True
        active.reload()
        if active.error is not None and is_ready and not self._force:
            advice = "correct them, or restart the member with them anyway with --force"
            raise CommandError(f"the member would reject its new TLS files ({active.error}): {advice}", EXIT_USAGE)
        return active.error is None

    def _is_reload_enough(self, former: Mapping[Path, bytes | None]) -> bool:
        """Whether the member has started with these settings and this unit, and can use the other files."""
        if self._current is None or self._record.attempted is not None:
            return False
        if not self._current.values == self._record.completed == self._settings.values:
            return False
        if former[self._unit] != self._files[self._unit]:
            return False
        check = str(self._program.with_name("artemis")), "config", "check", str(self._settings.path)
        return service.failure_as_user(*check) is None

    def _roll_back(self, former: Mapping[Path, bytes | None], *, is_restored: bool) -> str:
        """Return to the ``former`` files after a failed start, and describe the outcome."""
        if all(former[path] == content for path, content in self._files.items()):
            self._put({path: content for path, content in former.items() if path not in self._files})
            return "Its files have not changed"
        if former[self._unit] is None:
            run("systemctl", "disable", "--now", service.NAME)
            self._put(former)
            return "The service is not installed"
        run("systemctl", "stop", service.NAME)
        self._put(former)
        values = {} if self._current is None else self._current.values
        differing = [key for key in FOUNDING_SETTINGS if values.get(key) != self._settings.values.get(key)]
        if is_restored and differing:
            return f"The former files are back, but not started, because they differ in {', '.join(differing)}"
        try:
            service.start(self._flags_file)
        except CommandError as exc:
            return f"The former files are back, but fail too: {exc}"
        return "The former files are back, and the member runs with them"


def _with_absolute_paths(source: SettingsFile) -> SettingsFile:
    """Return the settings with the service's ``data_dir``, unless they name an absolute one."""
    config = source.config()
    if not Path(source.values.get("data_dir", "")).is_absolute():
        if has_journal(config.data_dir):
            advice = f"stop it, and move the files to {ROOT / DATA_DIR}"
            raise CommandError(f"{config.data_dir} has the data of this member: {advice}", EXIT_USAGE)
        source = source.with_values({"data_dir": str(ROOT / DATA_DIR)})
    for key in ("backup_dir", "audit_file"):
        if (path := source.values.get(key, "-")) != "-" and not Path(path).is_absolute():
            raise CommandError(f"{source.path}: {key} must be an absolute path under systemd", EXIT_USAGE)
    return source


def _hiding_directory(path: Path) -> Path | None:
    """Return the directory that keeps the service from reaching ``path``, if there is one."""
    hidden = (ROOT / each for each in HIDDEN_DIRS)
    return next((each for each in hidden if path.resolve().is_relative_to(each)), None)


def _prepare_directory(path: Path) -> None:
    """Make sure that the service can write in a directory. One with the files of others keeps its owner."""
    with usage_errors():
        _make_directory(path, 0o700)
        is_empty = all(each.name == "lost+found" for each in path.iterdir())  # the root of a new file system has that
    is_ours = is_empty or path == ROOT / DATA_DIR or has_journal(path)
    if is_ours:
        run("chown", f"{USER}:", str(path))
    if service.failure_as_user("test", "-w", str(path)):
        cause = "is read-only, or in a directory that others cannot enter" if is_ours else "has other files"
        raise CommandError(f"{path} {cause}, and the user {USER} cannot write there", EXIT_USAGE)


def _make_directory(path: Path, mode: int) -> None:
    """Create a missing directory, and parents that the service can enter whatever the umask. Raises ``OSError``."""
    if not path.is_dir():
        _make_directory(path.parent, 0o755)
        path.mkdir(mode)
        path.chmod(mode)

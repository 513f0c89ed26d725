"""What ``install`` has put into /etc/artemis, which tells its files from edits by hand. Raises ``CommandError``."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path

from artemis.api.config.tls import PEM_CERTIFICATE
from artemis.api.programs.cli.directories.files import SettingsFile, read, read_optional
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError

CA_SETTINGS = ("tls_ca_file", "check_ca_file")


class Record:
    """The record of the installations in one directory, as it was when this object was created."""

    def __init__(self, etc: Path) -> None:
        self.completed_path = etc / ".installed.toml"
        """The settings of the last installation that was completed. Empty while the first one is incomplete."""
        self.attempted_path = etc / ".installing.toml"
        """The settings of an installation that is running, or was interrupted."""
        self.cas_path = etc / ".installed-cas.json"
        """The fingerprints of the CAs in each CA file that was installed, by its path."""
        self.completed = SettingsFile(self.completed_path).values if self.completed_path.exists() else None
        self.attempted = SettingsFile(self.attempted_path).values if self.attempted_path.exists() else None

    def lost_settings(self, current: SettingsFile, wanted: SettingsFile) -> list[str]:
        """Return the settings that were edited in ``current``, and that ``wanted`` would undo."""
        known = [wanted.values, self.completed or {}]
        if self.attempted is not None:
            known.append(self.attempted)
        keys = sorted({*current.values, *(self.completed or ())})
        return [key for key in keys if all(current.values.get(key) != each.get(key) for each in known)]

    def lost_cas(self, current: SettingsFile, wanted: SettingsFile, files: Mapping[Path, bytes]) -> Iterator[str]:
        """Yield the setting of each installed CA file that has gained a CA which ``wanted`` with ``files`` lacks."""
        installed = self._installed_cas()
        for key in CA_SETTINGS:
            path = str(current.values.get(key))
            if path not in installed:
                continue
            added = _fingerprints(read_optional(Path(path))).difference(installed[path])
            if key in wanted.values:
                replacement = Path(wanted.values[key])
                added -= _fingerprints(files.get(replacement) or read_optional(replacement))
            if added:
                yield key

    def _installed_cas(self) -> dict[str, list[str]]:
        if not self.cas_path.exists():
            return {}
        try:
            return dict(json.loads(read(self.cas_path)))
        except (ValueError, TypeError) as exc:
            raise CommandError(f"{self.cas_path} is damaged: delete it", EXIT_USAGE) from exc


def cas_text(settings: SettingsFile, files: Mapping[Path, bytes]) -> bytes:
    """Return the content of ``Record.cas_path`` for an installation of ``settings`` with ``files``."""
    paths = [Path(settings.values[key]) for key in CA_SETTINGS if key in settings.values]
    return json.dumps({str(path): sorted(_fingerprints(files[path])) for path in paths if path in files}).encode()


def _fingerprints(pem: bytes) -> set[str]:
    """Identify the certificates in a file, whatever their order, comments and line endings."""
    return {hashlib.sha256(b"".join(each.split())).hexdigest() for each in PEM_CERTIFICATE.findall(pem)}

"""Machines for ``artemis member install``: each is a temporary root directory, with a mock of systemd."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.directories import installation
from artemis.api.programs.cli.output import CommandError


class Machine:
    """Records the system's programs that an installation calls, and runs none of them."""

    def __init__(self, root: Path, monkeypatch) -> None:
        self.root, self._monkeypatch = root, monkeypatch
        for path in ("etc/systemd/system", "run/systemd/system"):
            (root / path).mkdir(parents=True)
        self.etc, self.data_dir = root / "etc/artemis", root / "var/lib/artemis"
        self.unit = root / "etc/systemd/system/artemis.service"
        self.calls: list[str] = []
        self.starts: list[list[str]] = []
        """The command line of each start of the service."""
        self.failing: tuple[str, ...] = ()
        """The calls that begin with one of these fail."""

    def install(self, *arguments) -> int:
        with self._monkeypatch.context() as patch:
            patch.setattr(installation, "ROOT", self.root)
            patch.setattr(installation, "run", self._run)
            return tools.main(["member", "install", *map(str, arguments)])

    def _run(self, *command, check=True):
        line = " ".join(command)
        self.calls.append(line)
        if line.startswith(self.failing):
            if check:
                raise CommandError(f"{line} failed")
            return None
        if line == "systemctl restart artemis":
            self.restart()
        return "StatusText=ready: leader\n" if line.startswith("systemctl show") else ""

    def restart(self) -> None:
        """Work out the command line of the unit, as systemd does."""
        unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", self.unit.read_text()))
        file = self.root / unit["EnvironmentFile"].removeprefix("-/")
        name, _, value = (file.read_text() if file.exists() else unit["Environment"]).partition("=")
        program, *words = shlex.split(unit["ExecStart"].replace(f"${name}", value))
        self.starts.append([program, *(f"{self.root}{word}" if word.startswith("/") else word for word in words)])

"""Machines for ``artemis member install``: each is a temporary root directory, with a mock of systemd.

The mock is for what ``install`` decides from its files. ``systemd_machines.py`` has the real systemd, which takes root
and more time.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.directories import installation, service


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
        self.fails = lambda _call: False
        """Decides whether a call fails."""
        self.status = "ready: leader"
        """What the node reports once it runs."""
        self._is_active = False

    def install(self, *arguments) -> int:
        with self._monkeypatch.context() as patch:
            patch.setattr(installation, "ROOT", self.root)
            patch.setattr(service, "execute", self._execute)
            return tools.main(["member", "install", *map(str, arguments)])

    def _execute(self, *command):
        call = " ".join(command)
        self.calls.append(call)
        if call.startswith(("systemctl restart", "systemctl stop", "systemctl disable")):
            self._is_active = False
        if self.fails(call):
            return subprocess.CompletedProcess(command, 1, "", "it failed")
        if call == "systemctl restart artemis":
            self.restart()
            self._is_active = True
        state = "active" if self._is_active else "inactive"
        shown = f"ActiveState={state}\nInvocationID={len(self.starts)}\nStatusText={self.status}\n"
        return subprocess.CompletedProcess(command, 0, shown if call.startswith("systemctl show") else "", "")

    def restart(self) -> None:
        """Work out the command line of the unit, as systemd does."""
        unit = dict(re.findall(r"(?m)^(\w+)=(.*)$", self.unit.read_text()))
        file = self.root / unit["EnvironmentFile"].removeprefix("-/")
        name, _, value = (file.read_text() if file.exists() else unit["Environment"]).partition("=")
        program, *words = shlex.split(unit["ExecStart"].replace(f"${name}", value))
        self.starts.append([program, *(f"{self.root}{word}" if word.startswith("/") else word for word in words)])

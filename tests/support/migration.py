"""Runs the commands of ``docs/migration.md`` as a shell would, with the addresses of a test."""

from __future__ import annotations

import contextlib
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from string import Template

from jepsen_lite.reaper import Reaper
from tools.bridge_process import PROGRAM, BridgeProcess

PAGE = Path(__file__).resolve().parents[2] / "docs" / "migration.md"
SECTIONS = {"eureka": "Eureka", "consul": "Consul", "artemis": "The Java or Rust server"}


def blocks(heading: str) -> list[str]:
    """The shell blocks below a heading, up to the next one."""
    section = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^#+ |\Z)", PAGE.read_text("utf-8"), re.M | re.S)
    assert section is not None, f"{PAGE.name} has no heading {heading!r}"
    return re.findall(r"^```sh\n(.*?)\n```$", section[1], re.M | re.S)


class Procedure:
    """The documented migration procedure, applied to one old registry and one Artemis cluster."""

    def __init__(self, kind: str, old_port: int, server: str, directory: Path) -> None:
        (assignments,) = blocks(SECTIONS[kind])
        local = re.sub(r"old[-\d]*:\d+", f"127.0.0.1:{old_port}", assignments)
        self._variables = dict(word.split("=", 1) for word in shlex.split(local)) | {"NEW": server}
        self._directory = directory
        self.credentials: list[str] = []
        """Flags for the old registry, which are added to every command."""
        self.reaper: Reaper | None = None
        """The ``Reaper`` of the running bridge, which a test needs in order to restart the bridge process."""

    def arguments(self, heading: str) -> list[str]:
        """What follows ``artemis bridge`` in the command below a heading."""
        (command,) = blocks(heading)
        words = shlex.split(Template(command).substitute(self._variables))
        assert words[:2] == ["artemis", "bridge"]
        return words[2:] + self.credentials

    def run(self, heading: str, *flags: str) -> subprocess.CompletedProcess[str]:
        """Run a command that ends by itself."""
        command = [str(PROGRAM), "bridge", *self.arguments(heading), *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)

    @contextlib.contextmanager
    def bridge(self, heading: str = "3. Start the bridge", *flags: str) -> Iterator[BridgeProcess]:
        """Run the bridge for the duration of the block, which starts after its first sync pass."""
        process = BridgeProcess([*self.arguments(heading), *flags], self._directory)
        with contextlib.closing(Reaper()) as self.reaper, contextlib.closing(process) as bridge:
            try:
                bridge.start_ready(self.reaper)
                yield bridge
            except BaseException as exc:
                exc.add_note(f"The log of the bridge:\n{bridge.log_tail(30)}")
                raise

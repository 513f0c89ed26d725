"""Data that a release once wrote, with what it responded, so that CI can open the data without running the release.

The data has the addresses of members, checks and links, and its history and pull-outs expire. So this version runs on
the recording's ports, and with its wall clock set back to the recording's time.
"""

import contextlib
import json
import socket
import sys
import tarfile
import tempfile
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import HOST
from jepsen_lite.waiting import until
from tests.releases import reads
from tests.releases.content import assert_same_registry
from tests.releases.installation import Installation, installation_of
from tools.releases import ROOT
from tools.wall_clocks import WallClocks

DIRECTORY = Path(__file__).with_name("recorded")
LEFT_OUT = ("admin-token", "n?.log", "n?.pid")
"""A node writes a new admin token when it starts."""
PORTS = range(61_000, 65_000, 8)
"""The first of each recording's ports. Neither ``free_ports`` nor Linux, by default, hands out any of these."""
PORTS_WAIT_S = 600


@dataclass
class Data:
    """An unpacked recording."""

    version: str
    directory: Path
    ports: list
    facts: dict
    current: Installation
    """This version, at the time of the recording."""


@dataclass(frozen=True)
class Recording:
    """What ``recipe(installation, directory, ports)`` leaves in the directory, and the facts that it returns."""

    recipe: Callable
    version: str
    is_stored: bool = True
    """If not, the release runs each time."""

    @property
    def name(self):
        return f"{self.version}-{self.recipe.__name__}"

    @property
    def path(self):
        return DIRECTORY / f"{self.name}.tar.xz"

    def record(self, path):
        """Run the release, and write the archive to ``path``."""
        first_port = PORTS[zlib.crc32(self.name.encode()) % len(PORTS)]
        with tempfile.TemporaryDirectory() as name, claimed_ports(first_port) as ports:
            directory = Path(name)
            facts = self.recipe(installation_of(self.version), directory, ports)
            description = {"first_port": first_port, "time": time.time(), "facts": facts}
            (directory / "recording.json").write_text(json.dumps(description))
            files = [each for each in directory.rglob("*") if each.is_file() and not any(map(each.match, LEFT_OUT))]
            for file in files:
                content = file.read_bytes()
                assert not any(bytes(each) in content for each in (directory, ROOT)), f"{file} has a local path"
            with tarfile.open(path, "w:xz") as archive:
                for file in sorted(files):
                    archive.add(file, file.relative_to(directory), filter=without_owner)

    @contextlib.contextmanager
    def unpacked(self, scratch):
        """Yield the ``Data`` in a folder of ``scratch``, and hold its ports."""
        if sys.platform != "linux":
            pytest.skip("needs libfaketime")
        path, directory = self.path if self.is_stored else scratch / self.path.name, scratch / "data"
        if not self.is_stored:
            self.record(path)
        with tarfile.open(path) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
            archive.extractall(directory)
        description = json.loads((directory / "recording.json").read_text())
        with claimed_ports(description["first_port"]) as ports:
            clocks, current = WallClocks(scratch), Installation()
            current.environment |= clocks.environment("all")
            clocks.set("all", description["time"] + 1 - time.time())  # it rounds to seconds
            yield Data(self.version, directory, ports, description["facts"], current)


def without_owner(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


@contextlib.contextmanager
def claimed_ports(first):
    """Yield the ports after ``first``, once no other run uses them and no program listens on one.

    They stay bound, so that links and probes reach nothing else. A node can still listen on them.
    """
    ports = range(first, first + PORTS.step)

    def bind_all():
        with contextlib.ExitStack() as sockets:
            for port in ports:
                bound = sockets.enter_context(socket.socket())
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, port != first)
                bound.bind((HOST, port))
            return sockets.pop_all()

    with until(bind_all, f"the ports {first} to {ports[-1]} are free", PORTS_WAIT_S, ignoring=(OSError,)):
        yield list(ports[1:])


def exchanges(responses):
    """Return the successful ``responses`` with their requests, which ``reads.py`` may no longer list years later."""
    served = {label: each for label, each in responses.items() if each.is_success}
    return {label: (json.loads(each.request.content or "null"), each.text) for label, each in served.items()}


def assert_responds_as_recorded(node, recorded):
    """Send the requests of ``exchanges`` again, and compare the registries."""
    found = reads.fetch(node, [(label.split()[1], body) for label, (body, _) in recorded.items()])
    assert_same_registry({label: httpx.Response(200, text=text) for label, (_, text) in recorded.items()}, found)

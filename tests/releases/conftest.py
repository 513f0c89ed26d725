"""Starting nodes is slow, so observations are shared between tests."""

import socket
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

from jepsen_lite.cluster import HOST, free_ports
from tests.releases import reads, surface
from tests.releases.installation import WORKING_TREE, Installation, as_cases
from tests.releases.writes import Writer
from tools.releases import Release, ReleaseUnavailable, previous_release, releases


@dataclass
class Comparison:
    """A release, the data that it wrote, and what it and the current version make of that data."""

    release: Release
    old: Installation
    new: Installation
    directory: Path
    ports: list
    """The same for all nodes, because the data contains the member's addresses."""
    exporter_port: int
    backed_up: dict | None = None
    """The registry at the time of the backup, once ``data`` is written."""

    @property
    def backup(self):
        return self.directory / "artemis.backup"

    @cached_property
    def data(self):
        with self.old.node(self.directory / "written", self.ports) as node:
            writer = Writer(node, self.exporter_port)
            writer.both_rounds()
            if self.old.has_command("snapshot save"):
                saved = self.old.run("artemis", "snapshot", "save", self.backup, **node.cli_environment)
                assert saved.returncode == 0, saved.stderr
                self.backed_up = reads.read_registry(node)
            writer.mass_expiry()  # after the backup, because a restore restarts all leases
        return node.data_dir

    @cached_property
    def before(self):
        return surface.observe_reads(self.old, self.data, self.directory / "before", self.ports)

    @cached_property
    def after(self):
        return surface.observe_reads(self.new, self.data, self.directory / "after", self.ports, follow_links=True)

    @cached_property
    def old_surface(self):
        writes = surface.observe_writes(self.old, self.directory / "writes", free_ports(2))
        return self.old.declared | self.before.facts | writes


@pytest.fixture(scope="session")
def current():
    return Installation()


@pytest.fixture(scope="session")
def exporter_port():
    """A port that no other test takes, because the links in the data keep calling it. A node can still listen on it."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((HOST, 0))
        yield reserved.getsockname()[1]


@pytest.fixture(scope="session")
def comparisons(current, exporter_port, tmp_path_factory):
    """The ``Comparison`` of each release. It is made on first use, because installing a release takes seconds."""

    class Comparisons(dict):
        def __missing__(self, release):
            try:
                old = current if release == WORKING_TREE else Installation(release.install())
            except ReleaseUnavailable as exc:
                pytest.skip(str(exc))
            directory = tmp_path_factory.mktemp(release.version)
            self[release] = Comparison(release, old, current, directory, free_ports(2), exporter_port)
            return self[release]

    return Comparisons()


@pytest.fixture(params=as_cases([previous_release()]))
def comparison(request, comparisons):
    """The previous release. It is a parameter because tests with the same version in their id share a worker."""
    return comparisons[request.param]


@pytest.fixture(params=as_cases([*releases(), WORKING_TREE]))
def any_comparison(request, comparisons):
    """Every release and the working tree, as writers of stored data. The middle releases are repetitions."""
    return comparisons[request.param]

"""Starting nodes is slow, so observations are shared between tests."""

import socket
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import pytest

from jepsen_lite.cluster import HOST, free_ports
from tests.releases import surface
from tests.releases.installation import WORKING_TREE, Installation, as_cases, installation_of
from tests.releases.recipes import write_registry
from tools.releases import Release, previous_release, releases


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
            self.backed_up = write_registry(node, self.exporter_port, self.backup)
        return node.data_dir

    @cached_property
    def before(self):
        if self.release == WORKING_TREE:
            return self.after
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
            old = current if release == WORKING_TREE else installation_of(release.version)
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
    """Every release and the working tree, as writers of stored data. Older releases are repetitions."""
    return comparisons[request.param]


@pytest.fixture
def data(request, tmp_path):
    """The unpacked data of a ``Recording``, which is the parameter (``recipes.cases``)."""
    with request.param.unpacked(tmp_path) as data:
        yield data

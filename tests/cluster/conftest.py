"""Real clusters for tests: one per module, healed before each test."""

from __future__ import annotations

import itertools
import shlex
from collections.abc import AsyncIterator, Iterator
from unittest import mock

import pytest
import trustme

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import Cluster
from tests.cluster.calls import Calls, calls_on, checked
from tests.support.command_line import Artemis, Done
from tests.support.java_sdk import Unavailable, build

_numbers = itertools.count(1)


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(scope="session")
def unused_authority(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The certificate file of a CA that has signed nothing."""
    path = str(tmp_path_factory.mktemp("authority") / "ca.pem")
    trustme.CA().cert_pem.write_to_path(path)
    return path


@pytest.fixture(autouse=True)
def _no_public_authorities(unused_authority: str) -> Iterator[None]:
    """Loading them takes 20 ms in each ``httpx.get``, which tests call in loops, and no test calls a public server."""
    with mock.patch("certifi.where", return_value=unused_authority):
        yield


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes for all tests of a module. At the end no node may have logged a traceback."""
    with checked(Cluster(tmp_path_factory.mktemp("cluster"))) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """The module's cluster with every node running and ready."""
    shared_cluster.heal()
    return shared_cluster


@pytest.fixture
async def calls(cluster: Cluster) -> AsyncIterator[Calls]:
    async with calls_on(cluster) as calls:
        yield calls


@pytest.fixture(scope="session")
def class_path(once_per_run, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The class path of the program that calls the Java SDK. Skips the test if the program cannot be built."""
    try:
        return once_per_run("java-sdk", lambda: build(tmp_path_factory.mktemp("java-sdk-build")))
    except Unavailable as exc:
        pytest.skip(str(exc))


@pytest.fixture
def service() -> str:
    """A service id that no other test uses."""
    return f"service-{next(_numbers)}"


@pytest.fixture
def artemis(cluster: Cluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Artemis:
    """Runs a command line in this process. ``{pid}`` and the like are not replaced."""
    monkeypatch.setenv("ARTEMIS_SERVERS", ",".join(address.url for address in cluster.addresses.values()))

    def run(line: str) -> Done:
        capsys.readouterr()
        code = tools.main(shlex.split(line))
        return Done(code, *capsys.readouterr())

    return run

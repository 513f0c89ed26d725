"""An operator's commands on an aged cluster whose contents exceed every page, batch and chunk size.

``test_coverage.py`` checks that no command and no such size is missing here.
"""

import re
import shlex
import shutil
import sys
from contextlib import contextmanager
from typing import NamedTuple

import httpx
import pytest

from artemis.api.programs.cli import tools
from artemis.client import ArtemisClient
from jepsen_lite.cluster import Cluster, free_address
from tests.cluster.real_size import comparisons
from tests.cluster.real_size.aged import LARGE, REAL, REDUCED, Builder, Record
from tests.simulation.mutants.of_disk import recover_only_the_start_of_the_log
from tests.support import small_sizes_node
from tests.support.command_line import Done

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FLAGS = ("--no-rate-limiting", "--no-protection")
RETRY_NOTICE = re.compile(r".*the registry (does not respond; the client keeps trying|responds again after).*\n")
"""On a busy machine an attempt may time out. The command says so, and still succeeds within its timeout."""


class Aged(NamedTuple):
    cluster: Cluster
    record: Record
    token: str
    survivor: object
    """A copy of n1's data directory, as a crash after the last write would have left it."""


@pytest.fixture(
    scope="module", params=[REDUCED, pytest.param(REAL, marks=pytest.mark.repetition)], ids=["reduced", "real"]
)
def aged(request, tmp_path_factory):
    directory, scale = tmp_path_factory.mktemp("aged"), request.param
    command = None if scale == REAL else [sys.executable, "-P", small_sizes_node.__file__]
    with Cluster(directory, size=scale.members, command=command, arguments=FLAGS) as cluster:
        token = (cluster.data_dir("n1") / "admin-token").read_text().strip()
        headers = {"authorization": f"Bearer {token}", "x-artemis-timeout-ms": "30000"}
        with httpx.Client(base_url=cluster.addresses["n1"].url, headers=headers, timeout=60, trust_env=False) as http:
            record = Builder(http, scale, cluster.data_dir("n1")).build()
        cluster.pause("n1")
        survivor = shutil.copytree(cluster.data_dir("n1"), directory / "survivor")
        cluster.resume("n1")
        yield Aged(cluster, record, token, survivor)


@pytest.fixture
def run(aged, capsys, monkeypatch, tmp_path):
    """Runs a command with its default timeout."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ARTEMIS_SERVERS", aged.cluster.addresses["n1"].url)
    monkeypatch.setenv("ARTEMIS_TOKEN", aged.token)

    def run(line, codes=(0,)):
        capsys.readouterr()
        done = Done(tools.main(shlex.split(line)), *capsys.readouterr())
        assert done.code in codes, f"{line}: {done.err}"
        return done._replace(err=RETRY_NOTICE.sub("", done.err))

    return run


@contextmanager
def new_member(run, monkeypatch, directory, command):
    """Create the data of a single member with ``command``, start it, and direct ``run`` to it."""
    address = free_address()
    with monkeypatch.context() as patch:
        patch.setattr(sys.stderr, "isatty", lambda: True)
        done = run(f"{command} --node-id n1 --peers n1=127.0.0.1:{address.raft_port} --data-dir {directory / 'n1'}")
    assert "[####" in done.err, "a terminal shows the progress"
    with Cluster(directory, addresses=[address], arguments=FLAGS):
        monkeypatch.setenv("ARTEMIS_SERVERS", address.url)
        monkeypatch.setenv("ARTEMIS_TOKEN", (directory / "n1" / "admin-token").read_text().strip())
        yield


@pytest.mark.parametrize("comparison", dict.fromkeys(comparisons.COMPARISONS.values()), ids=lambda each: each.__name__)
def test_a_command_agrees_with_the_record(aged, run, comparison):
    comparison(run, aged.record)


def test_the_python_client_says_that_there_are_more_reasons(aged):
    with ArtemisClient([aged.cluster.addresses["n1"].url]) as client:
        reasons = client.why(LARGE)
        assert (type(reasons), len(reasons), reasons[-1].code) == (tuple, 101, "more")
        assert "more" not in [each.code for each in client.why("latest")]


@pytest.mark.parametrize(
    "command", ["snapshot restore artemis.backup --force", "recover --confirm artemis"], ids=["restore", "recover"]
)
def test_a_new_cluster_has_the_whole_record(aged, run, monkeypatch, tmp_path, command):
    if command.startswith("recover"):
        shutil.copytree(aged.survivor, tmp_path / "n1")
    else:
        run("snapshot save artemis.backup")
    with new_member(run, monkeypatch, tmp_path, command):
        for name in comparisons.DURABLE:
            comparisons.COMPARISONS[name](run, aged.record)


@pytest.mark.repetition(of="cluster/real_size/test_real_size.py::test_a_new_cluster_has_the_whole_record")
def test_the_old_fault_of_recover_is_detected(aged, run, monkeypatch, tmp_path):
    shutil.copytree(aged.survivor, tmp_path / "n1")
    recover_only_the_start_of_the_log(monkeypatch)
    with new_member(run, monkeypatch, tmp_path, "recover --confirm artemis"):
        for name in ("token list", "kv export"):
            with pytest.raises(AssertionError, match=r"t0|tail/"):
                comparisons.COMPARISONS[name](run, aged.record)

"""Commands that make several requests take their token and CA from pipes, which can be read only once."""

import json
import subprocess

import pytest

from jepsen_lite.cluster import Cluster
from tests.support.command_line import ARTEMIS

pytestmark = [pytest.mark.cluster, pytest.mark.needs("bash")]


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    directory = tmp_path_factory.mktemp("piped")
    with Cluster(directory, size=1, secure=True, arguments=[f"--audit-file={directory / 'audit'}"]) as cluster:
        server = cluster.addresses["n1"].url.replace("http:", "https:")

        def run(line, token="cat n1/admin-token", ca="n1-ca.pem"):
            script = f'"$0" --server {server} --timeout 60s --token-file <({token}) --cacert {ca} {line}'
            return subprocess.run(
                ["bash", "-c", script, ARTEMIS], cwd=directory, capture_output=True, text=True, check=False
            )

        run.directory = directory
        assert run("register db db-1 --url tcp://127.0.0.1:1 --permanent").returncode == 0
        yield run


@pytest.mark.ci_sample(3)
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "line",
    [
        "pull-out db db-1 --reason r --no-strict",
        "bring-back db db-1 --reason r --no-strict",
        "status",
        "describe db",
        "debug - > debug.tar.gz",
        "snapshot save - > backup",
        "run web --port 1 -- true",
        "lock job -- true",
    ],
)
def test_a_token_comes_from_a_pipe(run, line):
    done = run(line)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_an_empty_pipe_is_refused(run):
    done = run("pull-out db db-1 --reason r", token="true")
    assert (done.returncode, "is empty" in done.stderr) == (2, True)


@pytest.mark.slow
def test_a_suggested_command_does_not_name_the_pipes(run):
    revision = run("kv put piped/a 1").stdout.split()[-1]
    run("kv put piped/a 2")
    done = run(f"kv restore piped/ --to {revision} --dry-run", ca="<(cat n1-ca.pem)")
    assert (done.returncode, "--server" in done.stderr, "/dev/fd" in done.stderr) == (0, True, False), done.stderr


@pytest.mark.slow
def test_an_import_with_a_token_for_keys_leaves_no_refusal_in_the_audit_log(run):
    def refusals():
        return (run.directory / "audit").read_text().count('"refused"')

    (run.directory / "keys.json").write_text(json.dumps([{"key": f"k/{number}"} for number in range(300)]))
    run("token create ci --write-keys k/ > ci.token")
    before = refusals()
    done = run("kv import keys.json", token="cat ci.token", ca="<(cat n1-ca.pem)")
    assert (done.stdout, "kv restore k/" in done.stderr, refusals()) == ("imported 300 keys\n", True, before)
    assert run("services", token="cat ci.token").returncode == 4
    assert refusals() > before

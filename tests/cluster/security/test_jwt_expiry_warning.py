"""A command that lasts warns at its start if its JWT cannot be renewed."""

import json
import os
import shlex
import socket
import subprocess
import time

import pytest

from artemis.api.programs.cli.output import time_of
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.support.command_line import ARTEMIS
from tests.support.identity import sign

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

WARNING = "The JWT cannot be renewed"
LOCK = "artemis lock a -- true"
SYNC = "artemis-kubernetes --kubeconfig config --cluster a --import-namespace a"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """It checks no tokens, so each command runs as usual."""
    with Cluster(tmp_path_factory.mktemp("cluster"), size=1) as cluster:
        yield cluster.addresses["n1"].url


@pytest.fixture
def expiry_s():
    return int(time.time()) + 300


@pytest.fixture
def stderr_of(server, tmp_path, expiry_s):
    jwt = sign({"sub": "job", "exp": expiry_s})
    (tmp_path / "jwt").write_text(jwt)

    def run(line, token=jwt, *, stop_at=None):
        """Run a command until it ends, or prints ``stop_at``. ``$OTHER`` is a server that never responds."""
        with socket.create_server(("127.0.0.1", 0)) as silent, (tmp_path / "stderr").open("wb") as stderr:
            other = f"http://127.0.0.1:{silent.getsockname()[1]}"
            kubeconfig = {
                "clusters": [{"name": "a", "cluster": {"server": other}}],
                "users": [{"name": "a", "user": {"token": "a"}}],
                "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
                "current-context": "a",
            }
            (tmp_path / "config").write_text(json.dumps(kubeconfig))
            program, *arguments = shlex.split(line.replace("$OTHER", other))
            process = subprocess.Popen(
                [ARTEMIS.with_name(program), *arguments],
                cwd=tmp_path,
                env=os.environ | {"ARTEMIS_SERVERS": server, "ARTEMIS_TOKEN": token},
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=stderr,
            )
            try:
                with process.stdin:
                    process.stdin.write(jwt.encode())
                printed = (tmp_path / "stderr").read_text
                until(lambda: process.poll() is not None or (stop_at is not None and stop_at in printed()), equals=True)
            finally:
                process.kill()
                process.wait()
        assert not any(part in printed() for part in jwt.split("."))
        return printed()

    return run


@pytest.mark.ci_sample(3)
@pytest.mark.parametrize(
    "line",
    [
        LOCK,
        "artemis lock a --token-file /dev/stdin -- true",
        "artemis run a --url http://127.0.0.1:1 -- true",
        "artemis watch",
        "artemis kv watch",
        "artemis wait missing --timeout 10m",
        "artemis pull-out missing a --reason r --min-available 1 --wait 10m",
        "artemis bridge eureka $OTHER",
        SYNC,
    ],
)
def test_a_lasting_command_says_when_its_jwt_expires_and_what_to_do(stderr_of, expiry_s, line):
    # Only the commands that would never end are stopped, so that no wrapped program is left behind.
    printed = stderr_of(line, stop_at=None if " -- " in line else "ARTEMIS_TOKEN_FILE.")
    (warning,) = [each for each in printed.splitlines() if WARNING in each]
    assert time_of(expiry_s * 1000) in warning
    assert "--token-file" in warning


@pytest.mark.ci_sample(3)
@pytest.mark.parametrize(
    "line",
    [
        "artemis lock a --token-file jwt -- true",
        "artemis lock a --quiet -- true",
        "artemis services",
        "artemis wait missing --timeout 100ms",
        "artemis pull-out missing a --reason r --min-available 1 --wait 1s",
    ],
)
def test_a_file_or_a_short_command_gets_no_warning(stderr_of, line):
    assert WARNING not in stderr_of(line)


def test_a_secret_gets_no_warning(stderr_of):
    assert stderr_of(LOCK, "a.plain.secret") == ""

"""The client and the commands work without Unix's modules, signals and clocks, or say that they need Unix.

With ``WINDOWS_PYTHON="wine /path/to/python.exe"``, the tests use that interpreter, which must have Artemis installed.
"""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_lite.cluster import free_ports
from tests.releases import command_runner, reads
from tests.releases.installation import Installation
from tests.support.command_line import ARTEMIS, SERVER_COMMANDS

pytestmark = pytest.mark.cluster

HERE = Path(__file__).parent
PYTHON = shlex.split(os.environ.get("WINDOWS_PYTHON", "")) or [sys.executable]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Installation().node(tmp_path_factory.mktemp("node"), free_ports(2), without="--watch-wait-ms-max") as node:
        yield node


@pytest.fixture
def run(tmp_path):
    def run(script, *arguments, code=0, **environment):
        done = subprocess.run(
            [*PYTHON, HERE / "without_unix.py", script, *arguments],
            cwd=tmp_path,
            env=os.environ | environment,
            input="",
            capture_output=True,
            encoding="utf-8",
            check=False,
        )
        assert (done.returncode, "Traceback" in done.stderr) == (code, False), done.stderr
        return done

    return run


@pytest.mark.slow
def test_the_clients_work_with_a_node(run, node):
    assert run(HERE / "application.py", **node.cli_environment).stderr == ""


@pytest.mark.slow
def test_the_clients_work_with_a_registry_in_memory(run):
    assert run(HERE / "application.py", ARTEMIS_SERVERS="memory://").stderr == ""


@pytest.mark.slow
def test_the_commands_work(run, node, tmp_path):
    (tmp_path / "team.toml").write_text('[[keys]]\nkey = "team/a"\nvalue = "订单"\n', "utf-8")
    lines = [
        "register orders out --url http://127.0.1.1:9000/",
        "register orders expired --port 9001",
        "register billing gone --port 9002",
        *reads.COMMANDS,
        "pull-out orders out --reason test --yes",
        "bring-back orders out --reason test --yes",
        "unregister orders out",
        "kv put a 1",
        "apply -f team.toml --set team",
        "locks",
        "lost",
        "whoami",
        "snapshot save backup",
        "snapshot save backup",  # replaces the file
        "snapshot inspect backup",
        "debug",
        "config reload",
    ]
    results = json.loads(run(command_runner.__file__, *lines, **node.cli_environment).stdout)
    assert not {line: errors for line, (code, _, errors) in zip(lines, results, strict=True) if code}
    assert "订单" in run(ARTEMIS, "export", "--keys", "team/", **node.cli_environment).stdout
    assert "订单" in run(ARTEMIS, "register", "订单", "a", "--port", "9003", **node.cli_environment).stdout


@pytest.mark.slow
def test_a_signal_stops_the_bridge_and_the_sync(run, tmp_path):
    program = """
import asyncio, signal
import artemis.api.programs.bridge.connections, artemis.api.programs.kubernetes.cli
from artemis.api.programs.mirror.signals import stop_event

async def main():
    stop = stop_event()
    signal.raise_signal(signal.SIGINT)
    print(await stop.wait())

asyncio.run(main())
"""
    (tmp_path / "program.py").write_text(program)
    assert run("program.py").stdout == "True\n"


def test_a_command_that_needs_unix_says_so(run, tmp_path):
    (tmp_path / "old.toml").touch()
    lines = [*SERVER_COMMANDS, "config print", "run orders --port 9000 -- true", "lock nightly -- true"]
    results = json.loads(run(command_runner.__file__, *lines).stdout)
    assert [(code, "requires Unix" in errors) for code, _, errors in results] == [(2, True)] * len(lines)


def test_the_node_says_that_it_needs_unix(run):
    assert run(ARTEMIS.with_name("artemis-node"), code=1).stderr.startswith("artemis-node requires Unix")

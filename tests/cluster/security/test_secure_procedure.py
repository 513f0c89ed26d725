"""The procedure of docs/security.md as a reader pastes it, with loopback addresses in place of the machines."""

from __future__ import annotations

import os
import re
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import READY_S, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import until
from tests.support.paths import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PAGE = ROOT / "docs" / "security.md"
SCP = 'scp() { mkdir -p "${3%:*}" && cp -r "$2" "${3/://}"; }\n'
"""Each machine is a directory with its address as the name."""
SECONDS = 180


class Reader:
    """Pastes the code blocks of the page into shells."""

    def __init__(self, directory, database_port):
        self.directory, self.port = directory, free_ports(1, offset=1_000)[0]
        page = PAGE.read_text("utf-8").replace("10.0.0.9:5432", f"127.0.0.1:{database_port}")
        page = page.replace("10.0.0.", "127.0.0.").replace("8443", str(self.port))
        page = page.replace("9443", str(self.port + 1_000))
        self.blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
        (self.python,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
        self.environ = dict(os.environ)
        self.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{self.environ['PATH']}"

    def paste(self, machine, script, status=0):
        """Run ``script`` in a new shell, and return all that it prints. The first command that fails ends it.

        On a busy machine, a command may time out or meet an election. A reader would then paste it again.
        """
        for _ in range(5):
            done = self._run(machine, script)
            if status in (None, done.returncode):
                return done.stdout
        raise AssertionError(f"exit code {done.returncode} of\n{script}\n{done.stdout}")

    def _run(self, machine, script):
        return subprocess.run(
            ["bash", "-ec", SCP + script],
            cwd=self.directory / machine,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SECONDS,
            check=False,
        )

    def start(self, stack, number, script):
        # The shell replaces itself with the node, so that the test can stop it.
        machine = self.directory / f"127.0.0.{number}"
        command = ["bash", "-c", 'cd "$1" && ' + script.replace("artemis-node", "exec artemis-node"), "-", str(machine)]
        node = NodeProcess(f"n{number}", command, self.directory / f"n{number}.log", {"PATH": self.environ["PATH"]})
        node.start(stack.enter_context(closing(Reaper())))
        stack.callback(node.reap)
        stack.callback(node.strike)

    def is_ready(self, number):
        context = ssl.create_default_context(cafile=self.directory / "cluster" / "ca.pem")
        with suppress(httpx.TransportError):
            return httpx.get(
                f"https://127.0.0.{number}:{self.port}/readyz", verify=context, trust_env=False, timeout=READY_S
            ).is_success
        return False


def test_the_secure_procedure_runs_as_pasted(tmp_path):
    with ExitStack() as stack:
        database = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        reader, first = Reader(tmp_path, database.getsockname()[1]), "127.0.0.1"
        create, start, operator, check, one_more, tokens = reader.blocks
        reader.paste(".", create)
        for number in (1, 2, 3):
            reader.start(stack, number, start)
        until(lambda: all(map(reader.is_ready, (1, 2, 3))), equals=True, seconds=SECONDS)

        # Before there is any other token, that of one node shows the health of all.
        own = f"cd artemis; artemis status --server {first}:{reader.port} --token-file data/admin-token"
        until(
            lambda: "healthy: 3 of 3 members are ready" in reader.paste(first, f"{own} --cacert ca.pem", None),
            seconds=SECONDS,
        )
        assert "this is the view of n1" in reader.paste(first, f"{own} --cacert ca.pem")
        until(lambda: re.search("requires TLS.*--cacert", reader.paste(first, own, 3)), seconds=SECONDS)

        printed = reader.paste(first, f"{operator}{check}{tokens}python - <<'END'\n{reader.python}END\n")
        assert "healthy: 3 of 3 members are ready" in printed
        assert re.search(r"db-1 +tcp \S+ +passing", printed), printed
        assert "instance_id='db-1'" in printed
        assert (tmp_path / first / "artemis" / "operator.token").stat().st_mode & 0o777 == 0o600

        logged_in = "".join(line for line in operator.splitlines(True) if line.startswith(("cd ", "export ")))
        drain = f"{logged_in}artemis pull-out database db-1 --reason test --token-file shop-team.token"
        assert "it is limited to services that start with 'shop-'" in reader.paste(first, drain, 4)

        for number in (1, 2, 3):
            with (tmp_path / f"127.0.0.{number}" / "artemis" / "member.toml").open("a") as file:
                file.write('log_level = "warning"\n')
        reloaded = reader.paste(first, f"{logged_in}artemis config reload --timeout 2m").splitlines()
        assert reloaded == [f"https://127.0.0.{number}:{reader.port}: applied: log_level" for number in (1, 2, 3)]

        described = reader.paste(".", f"{one_more}cd cluster/n4; artemis config check member.toml")
        assert f"n4 would be a member of artemis with n1=127.0.0.1:{reader.port + 1_000}, n2=" in described
        assert f"It would serve clients at https://127.0.0.4:{reader.port}," in described
        assert "warning" not in described

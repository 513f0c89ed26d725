"""A cluster's whole life, with the commands of the manual. Each machine is a loopback address and a directory."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import textwrap
import threading
from pathlib import Path

import pytest

from artemis.api.programs.cli import tools
from artemis.api.server.lifecycle import EXIT_REMOVED
from artemis.client import ArtemisClient
from artemis.errors import ArtemisError
from jepsen_lite.cluster import READY_S, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import until
from tests.support.machines import Machine
from tests.support.paths import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SECRET = "0123456789abcdef" * 2
DEFINITIONS = """\
set: shop
tokens:
  - { name: shop, right: read, write_keys: [shop/], secret: { env: SHOP_TOKEN } }
keys:
  - { key: shop/currency, value: EUR }
"""
SSH = 'ssh() { "$2" "${1#root@}$3"; }\n'
"""Runs a command with one path on a machine."""


class RunningMachine(Machine):
    """A machine whose mock of systemd runs the node."""

    node = None

    def __init__(self, root, monkeypatch, stack):
        super().__init__(root, monkeypatch)
        self._reaper = stack.enter_context(contextlib.closing(Reaper()))
        stack.callback(self.kill)

    def restart(self):
        super().restart()
        if self.node is not None:
            self.node.terminate(READY_S)
        self.node = NodeProcess(self.root.name, self.starts[-1], self.root / f"{len(self.starts)}.log", {})
        self.node.start(self._reaper)
        self.node.wait_until(lambda: "has loaded its data" in self.node.log_tail(), "has started", READY_S)

    def kill(self):
        if self.node is not None:
            self.node.strike()
            self.node.reap()


class Reader:
    """Follows the code blocks of the manual, and counts the commands."""

    def __init__(self, monkeypatch, capsys, stack):
        self._monkeypatch, self._capsys, self._stack = monkeypatch, capsys, stack
        self.port = free_ports(1, offset=1_000)[0]
        self.machines = {}
        self.commands = 0

    def blocks(self, page, language="sh"):
        text = (
            (ROOT / "docs" / page).read_text("utf-8").replace("10.0.0.", "127.0.0.").replace("/srv/", f"{Path.cwd()}/")
        )
        text = re.sub("[89]443", lambda port: str(self.port + int(port[0]) - 8443), text)
        return [textwrap.dedent(block) for block in re.findall(rf"```{language}\n(.*?) *```", text, re.DOTALL)]

    def follow(self, block):
        for line in block.replace("\\\n", "").splitlines():
            if "<(" in line or " >" in line:
                self.commands += 1
                subprocess.run(["bash", "-ec", SSH + line], check=True, timeout=READY_S)
                continue
            for command in line.split(" && "):
                self.commands += 1
                self._run(*shlex.split(command.replace("$PWD", str(Path.cwd()))))

    def _run(self, program, *arguments):
        if program == "artemis":
            assert tools.main(arguments) == 0, arguments
        elif program == "export":
            for name, _, value in (each.partition("=") for each in arguments):
                self._monkeypatch.setenv(name, value)
        elif program == "scp":
            home = self.machine(arguments[-1].removesuffix(":")).root / "root"
            home.mkdir(exist_ok=True)
            subprocess.run(["cp", *arguments[:-1], home], check=True)
        elif program == "ssh":
            machine, script = self.machine(arguments[0]), Path(arguments[1])
            with contextlib.chdir(machine.root / "root"):
                assert os.access(script, os.X_OK)
                assert machine.install(script.parent, *arguments[2:]) == 0
        else:
            assert program == "umask"

    def machine(self, login):
        host = login.removeprefix("root@")
        if host not in self.machines:
            self.machines[host] = RunningMachine(Path.cwd() / host, self._monkeypatch, self._stack)
        return self.machines[host]

    def ask(self, *command):
        """Return the result of a command that only shows something, and is not counted."""
        self._capsys.readouterr()
        return json.loads(self._capsys.readouterr().out) if tools.main([*command, "--json"]) == 0 else None

    def wait_for_voters(self, *numbers):
        def voters():
            found = self.ask("member", "list") or {"members": []}
            return [each["node_id"] for each in found["members"] if each["votes"] and each["connected"]]

        until(voters, equals=[f"n{number}" for number in numbers], seconds=2 * READY_S)


@contextlib.contextmanager
def working(client):
    """Write and read in a loop, and fail if one call fails or an acknowledged write is missing."""
    stop, rounds, failures = threading.Event(), [], []

    def work():
        while not stop.wait(0.1):
            try:
                client.keys.put("shop/round", b"%d" % len(rounds))
                rounds.append(client.keys.get("shop/round").value)
            except ArtemisError as exc:
                failures.append(exc)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield rounds
    finally:
        stop.set()
        thread.join()
    assert (failures, len(rounds) > 50) == ([], True)
    assert rounds == [b"%d" % number for number in range(len(rounds))]


def test_a_cluster_is_founded_changed_and_restored_as_the_manual_says(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("SHOP_TOKEN", SECRET)
    Path("shop.yaml").write_text(DEFINITIONS)
    with contextlib.ExitStack() as stack:
        reader = Reader(monkeypatch, capsys, stack)
        found, log_in, grow, replace, shrink = reader.blocks("operations.md")
        tokens, renew = reader.blocks("security.md")
        save, restore = reader.blocks("recovery.md")
        urls = [f"https://127.0.0.{number}:{reader.port}" for number in (1, 2, 3)]

        reader.follow(found)
        own = f"--server={urls[0]}", "--cacert=cluster/ca.pem", "--token-file=127.0.0.1/var/lib/artemis/admin-token"
        until(lambda: reader.ask("status", *own), seconds=READY_S)
        reader.follow(f"{log_in}artemis apply -f shop.yaml")
        assert Path("operator.token").stat().st_mode & 0o777 == 0o600
        expiry = r"\nfirst certificate to expire: n1, at 2[^;]*Z\n"
        until(lambda: tools.main(["status"]) == 0 and re.search(expiry, capsys.readouterr().out), seconds=READY_S)
        client = stack.enter_context(ArtemisClient(urls, token=SECRET, verify="cluster/ca.pem"))

        with working(client) as rounds:
            before = reader.commands
            reader.follow(grow)
            reader.wait_for_voters(1, 2, 3, 4, 5)
            reader.machines["127.0.0.2"].kill()
            reader.wait_for_voters(1, 3, 4, 5)
            reader.follow(replace)
            reader.wait_for_voters(1, 3, 4, 5, 6)
            reader.follow(shrink)
            assert [reader.machines[f"127.0.0.{n}"].node.wait(READY_S) for n in (5, 6)] == [EXIT_REMOVED] * 2
            assert reader.commands - before == 11

            reader.follow(renew)
            renewed, address = Path("cluster/n1/cert.pem").read_text(), ("127.0.0.1", reader.port)
            until(lambda: ssl.get_server_certificate(address), equals=renewed, seconds=READY_S, ignoring=(OSError,))
            until(lambda: reader.ask("status", "--server", urls[0]), seconds=READY_S)
        reader.follow(save)
        assert list(Path("artemis-backups").glob("artemis-n4-*.backup"))

        while reader.machines:
            _, machine = reader.machines.popitem()
            machine.kill()
            shutil.rmtree(machine.root)
        for number in (1, 3, 4):
            reader.follow(restore.replace("n1", f"n{number}").replace("127.0.0.1", f"127.0.0.{number}"))
        reader.wait_for_voters(1, 3, 4)
        until(lambda: reader.ask("status"), seconds=READY_S)
        assert [client.keys.get(f"shop/{name}").value for name in ("currency", "round")] == [b"EUR", rounds[-1]]
        client.keys.put("shop/round", b"restored")
        assert reader.commands == 33

        # The examples of tokens need a secure cluster too.
        reader.follow(tokens)
        (program,) = reader.blocks("security.md", "python")
        exec(program, {})
        drain = ["pull-out", "orders", "o1", "--reason=test", "--token-file=shop-team.token"]
        assert tools.main(drain) == 4
        assert "it is limited to services that start with 'shop-'" in capsys.readouterr().err

"""The command ``artemis`` on a healthy cluster, without a leader, and without any member."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.waiting import until
from tests.support.command_line import ARTEMIS, Artemis
from tests.support.paths import ROOT

pytestmark = pytest.mark.cluster

DEADLINE_S = 30.0


VERBS = {
    # healthy, without a leader, without any member
    "status": (0, 1, 3),
    "services": (0, 0, 3),
    "services nobody": (1, 1, 3),
    "instances {service}": (0, 0, 3),
    "instances nobody": (1, 1, 3),
    "find 10.0.0.7:": (0, 0, 3),
    "describe {service}": (0, 0, 3),
    "describe {service} a": (0, 0, 3),
    "history {service}": (0, 0, 3),
    "why {service} a": (0, 0, 3),
    "wait {service} --timeout 300ms": (0, 3, 3),
    "wait {service} --timeout 300ms --count 3": (1, 3, 3),
    "register {service} a --ip 10.0.0.7 --port 80": (0, 3, 3),
    "pull-out {service} a --reason test": (0, 3, 3),
    "bring-back {service} a --reason test": (0, 3, 3),
    "traffic {service}": (0, 0, 3),
    "machines": (0, 0, 3),
    "canary set {service} default 100 --reason test": (0, 3, 3),
    "release {service} nothing --reason test": (2, 3, 3),
    "unregister {service} a": (0, 3, 3),
    "unregister {service} nobody": (1, 3, 3),
    "listeners {service}": (0, 0, 3),
    "member list": (0, 0, 3),
    "leader move n1": (4, 4, 3),
    "debug {file}-{state}": (0, 0, 3),
    "snapshot save {file}": (4, 4, 3),
    "token list": (4, 4, 3),
    "history --limit x": (2, 2, 2),
}
"""Exit codes of command lines, which are run in this order."""


@pytest.mark.slow
def test_each_verb_has_the_documented_exit_code(
    artemis: Artemis, cluster: Cluster, service: str, tmp_path: Path
) -> None:
    for state in range(3):
        if state < 2:
            for name in "ab":
                assert artemis(f"register {service} {name} --ip 10.0.0.7 --port 80").code == 0
        if state == 1:
            cluster.kill(*cluster.followers())
            until(lambda: re.match("down: [01] of 3 members are ready, there is no leader", artemis("status").out))
        if state == 2:
            cluster.kill(*cluster.ids)
        for verb, codes in VERBS.items():
            line = verb.format(service=service, file=tmp_path / "file", state=state)
            # A member without a leader waits for the whole timeout, so keep the timeout short.
            patience = "" if "--timeout" in line else "--timeout 2s" if "--reason" in line else "--timeout 1200ms"
            if state == 0:  # the last --timeout wins. Only the command with --count runs until its timeout
                patience = "--timeout 3s" if "--count" in line else "--timeout 30s"
            done = artemis(f"{line} {patience}")
            assert done.code == codes[state], (state, line, done)
            if state == 1 and verb in ("status", "listeners {service}", "member list"):  # these need no leader
                missing = 2 if verb.startswith("listeners") else 0  # it names each node that it could not ask
                assert (bool(done.out), len(done.err.splitlines())) == (True, missing), (line, done)
                continue
            assert bool(done.out) == (done.code == 0), (state, line, done)
            assert bool(done.err) == (done.code > 0 or state == 1), (state, line, done)
            assert "; state is up to" not in done.err
    assert re.search(r"no node responds: (http\S+, ){2}http\S+: refused$", artemis("status").err)


def test_the_admin_token_of_one_member_works_among_several_servers(artemis: Artemis, cluster: Cluster) -> None:
    for node in cluster.ids:
        for line in ("token create own --right read", "token list", "token delete own"):
            done = artemis(f"{line} --token-file {cluster.data_dir(node) / 'admin-token'}")
            assert done.code == 0, done


def test_lists_show_what_clients_see_and_what_they_do_not(artemis: Artemis, service: str) -> None:
    assert artemis(f"register {service} a --url http://10.0.0.7:80/ --zone z1 --metadata v=1").code == 0
    assert artemis(f"register {service} b --url http://10.0.0.8:80/ --zone z2").code == 0
    out = artemis(f"pull-out {service} b --reason 'its disk fails' --by ann").out
    assert re.fullmatch(rf"pulled out 1 of 2 instances of {service} \(revision \d+\)\n", out)
    rows = [line.split() for line in artemis(f"instances {service}").out.splitlines()]
    assert rows == [
        ["INSTANCE", "ADDRESS", "ZONE", "STATUS", "LEASE"],
        ["a", "http://10.0.0.7:80/", "z1", "up", "23h"],
        ["b", "http://10.0.0.8:80/", "z2", "pulled-out", "23h"],
    ]
    assert artemis(f"services {service}").out.splitlines()[1].split() == [service, "1", "2", "z1,z2"]
    assert artemis("find 10.0.0.8:").out.splitlines()[1].split()[:2] == [service, "b"]
    told = artemis(f"describe {service} b").out
    assert "was pulled out by ann at" in told
    assert artemis("why --ip 10.0.0.8").out.startswith(f"{service}/b: The instance was pulled out by ann at")
    assert "metadata.v: 1" in artemis(f"describe {service} a").out
    newest = artemis(f"history {service} b --no-collapse").out.splitlines()[1:]
    assert [line.split()[1] for line in newest] == ["pulled-out", "pull-out", "registered"]
    assert json.loads(artemis(f"--json why {service} b").out)["reasons"][0]["code"] == "pulled-out"
    assert artemis(f"--json services {service}").out == artemis(f"services {service} --json").out
    assert artemis(f"describe {service} c").err == f"artemis: error: No instance 'c' of '{service}' has registered.\n"


def test_new_weights_of_a_route_rule_are_shown_and_released(artemis: Artemis, cluster: Cluster, service: str) -> None:
    place = {"serviceId": service, "regionId": "lab", "zoneId": "a", "appId": "shop", "status": "active"}
    body = {
        "operation": "create",
        "operatorId": "ann",
        "token": "t",
        "routeRule": {"serviceId": service, "name": "canary", "strategy": "weighted-round-robin", "status": "active"},
        "groups": [{**place, "name": "stable", "weight": 90}, {**place, "name": "next", "weight": 10}],
    }
    assert cluster.probe(
        cluster.leader(), "POST", "/api/management/group/create-route-rule.json", json.dumps(body).encode()
    )
    for group in ("stable", "next"):
        assert artemis(f"register {service} {group} --port 80 --region lab --zone a --group {group}").code == 0
    rows = [line.split()[1:6] for line in artemis(f"traffic {service}").out.splitlines()[-2:]]
    assert rows == [["canary", "stable", "50%", "-", "90"], ["canary", "next", "50%", "-", "10"]]
    line, effect = f"release {service} canary --reason 'no errors'", "stable 50% -> 90%, next 50% -> 10%"
    assert artemis(f"{line} --dry-run").out == f"would have released canary of {service}: {effect}\n"
    assert artemis(line).out.startswith(f"released canary of {service}: {effect} (revision ")
    rows = [line.split()[2:6] for line in artemis(f"traffic {service}").out.splitlines()[-2:]]
    assert rows == [["stable", "90%", "90", "-"], ["next", "10%", "10", "-"]]


def test_a_zone_is_drained_for_all_services(artemis: Artemis, service: str) -> None:
    for name in (service, f"{service}-2"):
        assert artemis(f"register {name} a --port 80 --zone drained").code == 0
    for verb, state in (("pull-out", "pulled-out"), ("bring-back", "up")):
        assert artemis(f"{verb} --zone drained --reason test").out.count("1 of 1 instances") == 2
        assert artemis("instances --zone drained").out.count(f" {state} ") == 2
    assert artemis(f"register {service}-3 a --port 80 --zone other").code == 0
    assert "zone=drained" in artemis(f"history {service}").out
    assert "zone=drained" not in artemis(f"history {service}-3").out


EXAMPLE = re.compile(r"^    \$ artemis (.*)\n((?:    [^$\n].*\n|\n(?=    [^$\n]))*)", re.MULTILINE)


def test_the_documentation_shows_what_is_printed(artemis: Artemis) -> None:
    def shape(text: str) -> list[str]:
        """Without numbers and the width of columns."""
        return [
            " ".join(re.sub(r"\d+|leader|follower", "0", line).split()) for line in text.split("\n") if line.strip()
        ]

    examples = EXAMPLE.findall((ROOT / "docs/reference/command-line.md").read_text("utf-8"))
    assert len(examples) > 10
    (command, status), *others = examples
    assert command == "status"
    # On a busy machine, the status can have findings for a while.
    until(lambda: shape((done := artemis("status")).out + done.err), equals=shape(status))
    for command, output in others:
        done = artemis(command)
        assert shape(done.out + done.err) == shape(output), done


def test_an_unknown_outcome_names_the_request_id_and_repeating_it_changes_nothing_twice(
    artemis: Artemis, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Silent() as url:
        done = artemis(f"register {service} a --port 80 --server {url} --timeout 300ms --json")
        without_id = artemis(f"token update {service} --right read --server {url} --timeout 300ms")
    told = json.loads(done.err)
    assert (done.code, told["code"], told["definite"]) == (5, "unknown-outcome", False)
    assert (without_id.code, "to find out, repeat the command" in without_id.err) == (5, True)
    request_id = re.search(r"--request-id (\w+)", told["message"])
    assert request_id is not None
    line = f"register {service} a --ip 10.0.0.7 --port 80 --request-id {request_id[1]}"
    assert artemis(line).out == artemis(line).out


class Silent:
    """A server that takes requests and never answers."""

    def __enter__(self) -> str:
        self._socket = socket.create_server(("127.0.0.1", 0))
        return f"http://127.0.0.1:{self._socket.getsockname()[1]}"

    def __exit__(self, *_: object) -> None:
        self._socket.close()


# -- real processes ---------------------------------------------------------------------------------------------------


class Process:
    """``artemis`` in a process of its own. Its output is in a file."""

    def __init__(self, directory: Path, urls: str, *command: str) -> None:
        self.path = directory / f"output-{time.monotonic_ns()}"
        environ = {**os.environ, "ARTEMIS_SERVERS": urls}
        with self.path.open("wb") as output:
            self.child = subprocess.Popen(
                [str(ARTEMIS), *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environ,
                # Restore the default SIGINT action, as in a terminal. If pytest runs as a background job, the child
                # would inherit an ignored SIGINT.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )

    @property
    def text(self) -> str:
        return self.path.read_text("utf-8")

    def heard(self, text: str) -> None:
        until(lambda: text in self.text or self.child.poll() is not None)
        assert text in self.text

    def end(self, number: int | None = None) -> int:
        if number is not None:
            self.child.send_signal(number)
        return self.child.wait(DEADLINE_S)


Start = Callable[..., Process]


@pytest.fixture
def start(cluster: Cluster, tmp_path: Path) -> Iterator[Start]:
    started: list[Process] = []
    urls = ",".join(address.url for address in cluster.addresses.values())

    def run(*command: str) -> Process:
        started.append(Process(tmp_path, urls, *command))
        return started[-1]

    yield run
    for each in started:
        each.child.kill()
        each.child.wait(DEADLINE_S)


SERVER = """
import http.server, signal, subprocess, sys, time
def stop(number, frame):
    print("told to stop at", time.monotonic(), flush=True)
    subprocess.run([sys.argv[3], "instances", sys.argv[2], "--timeout=30s"])
    sys.exit(7)
signal.signal(signal.SIGTERM, stop)
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), http.server.BaseHTTPRequestHandler).serve_forever()
"""


@pytest.mark.slow
def test_a_program_is_listed_while_it_runs_and_unlisted_before_it_is_told_to_stop(
    artemis: Artemis, start: Start, service: str
) -> None:
    (port,) = free_ports(1)
    named = ("--instance=a", f"--port={port}", "--drain=500ms")
    program = start("run", service, *named, "--", sys.executable, "-c", SERVER, str(port), service, str(ARTEMIS))
    assert artemis(f"wait {service} --timeout 30s").out == f"1 instance of {service} up\n"
    watch = start("watch", service, "--json")
    watch.heard('"instance_id": "a"')
    sent_at = time.monotonic()
    program.child.send_signal(signal.SIGTERM)
    watch.heard('"change_type": "delete"')
    assert program.end() == 7
    assert float(re.search(r"told to stop at (\S+)", program.text)[1]) >= sent_at + 0.5
    assert re.search("there is no service|No service named", program.text), "it was still listed at the signal"
    assert watch.end(signal.SIGINT) == 130


@pytest.mark.slow
def test_a_program_runs_without_a_registry_and_gets_its_signals(start: Start) -> None:
    away = f"--server=http://127.0.0.1:{free_ports(1)[0]}"
    program = start(
        "run", "orders", "--port=1", away, "--", "sh", "-c", "trap 'echo heard' USR1; echo up; sleep 9 & wait; exit 3"
    )
    program.heard("up")
    assert program.end(signal.SIGUSR1) == 3
    assert "heard" in program.text
    assert start("run", "orders", "--port=1", away, "--", "sh", "-c", "kill -9 $$").end() == 137
    assert start("run", "orders", "--port=1", away, "--", "/nowhere/program").end() == 127


@pytest.mark.slow
def test_exit_codes_are_those_of_real_processes(start: Start, tmp_path: Path) -> None:
    with Silent() as silent:
        away = f"--server=http://127.0.0.1:{free_ports(1)[0]}"
        commands = {
            0: ("status",),
            1: ("instances", "nobody"),
            2: ("config", "check", str(tmp_path / "no.toml")),
            3: ("status", away),
            4: ("token", "list"),
            5: ("register", "x", "--port=1", f"--server={silent}", "--timeout=300ms"),
        }
        processes = {code: start(*command) for code, command in commands.items()}
        assert {code: process.end() for code, process in processes.items()} == {code: code for code in commands}


@pytest.mark.slow
def test_a_command_gets_a_release_when_it_is_promoted(
    artemis: Artemis, start: Start, service: str, tmp_path: Path
) -> None:
    seen = tmp_path / "seen"
    assert artemis(f"register {service} a --port 80 --ip 10.0.0.7 --group v1").code == 0
    assert artemis(f"canary promote {service} v1 --reason first").code == 0
    assert artemis(f"register {service} b --port 80 --ip 10.0.0.8 --group v2").code == 0
    start("watch", service, "--exec", f"cat >> {seen}")
    until(lambda: seen.exists() and seen.read_text())
    assert artemis(f"wait {service} --group v2").code == 0
    assert artemis(f"canary promote {service} v2 --reason second").code == 0
    until(lambda: len(seen.read_text().splitlines()) == 3)
    state, *changes = map(json.loads, seen.read_text().splitlines())
    assert [each["instance_id"] for each in state["instances"]] == ["a"]
    assert [(each["change_type"], each["instance"]["instance_id"]) for each in changes] == [
        ("new", "b"),
        ("delete", "a"),
    ]


@pytest.mark.slow
def test_a_command_gets_each_batch_of_changes(artemis: Artemis, start: Start, service: str, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    start("watch", service, "--exec", f"cat >> {seen}")
    until(seen.exists)
    assert artemis(f"register {service} a --port 80 --ip 10.0.0.7").code == 0
    until(lambda: len(seen.read_text().splitlines()) == 2)
    state, change = map(json.loads, seen.read_text().splitlines())
    assert state["instances"] == []
    assert (change["change_type"], change["instance"]["instance_id"]) == ("new", "a")
    assert artemis(f"unregister {service} a").code == 0
    since = start("watch", service, f"--since={state['revision']}")
    since.heard("removed")
    assert [line.split()[2:5] for line in since.text.splitlines()] == [
        ["registered", service, "a"],
        ["removed", service, "a"],
    ]


@pytest.mark.slow
def test_a_failed_command_is_run_again_with_the_current_state(
    artemis: Artemis, start: Start, service: str, tmp_path: Path
) -> None:
    seen, failures, broken = tmp_path / "seen", tmp_path / "failures", tmp_path / "broken"
    for name in "ab":
        assert artemis(f"register {service} {name} --port 80 --ip 10.0.0.7").code == 0
    start("watch", service, "--exec", f"if [ -e {broken} ]; then echo >> {failures}; exit 1; fi; cat >> {seen}")
    until(lambda: seen.exists() and seen.read_text())
    broken.touch()
    assert artemis(f"unregister {service} b").code == 0
    until(lambda: failures.exists() and len(failures.read_text()) >= 2)
    broken.unlink()
    until(lambda: len(seen.read_text().splitlines()) == 2)
    assert artemis(f"unregister {service} a").code == 0
    until(lambda: len(seen.read_text().splitlines()) == 3)
    _, state, change = map(json.loads, seen.read_text().splitlines())
    assert ([each["instance_id"] for each in state["instances"]], change["change_type"]) == (["a"], "delete")


def test_the_archive_has_the_state_of_each_member_and_no_secret(
    artemis: Artemis, cluster: Cluster, tmp_path: Path
) -> None:
    archive = tmp_path / "debug.tar.gz"
    assert artemis(f"debug {archive}").code == 0
    with tarfile.open(archive) as opened:
        found = {each.name: opened.extractfile(each).read() for each in opened.getmembers()}  # type: ignore[union-attr]
    for node in cluster.ids:
        assert f"artemis-debug/{node}/metrics.txt" in found
        assert b"serves http" in found[f"artemis-debug/{node}/log-and-tasks.json"]
        secret = (cluster.data_dir(node) / "admin-token").read_bytes().strip()
        assert not [name for name, content in found.items() if secret in content]
    assert artemis(f"debug {archive}").code == 2

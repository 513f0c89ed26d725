"""``artemis lock``, ``locks``, ``primary``, ``kv`` and ``run --primary`` as processes, against real nodes."""

import json
import os
import select
import shlex
import signal
import subprocess
import sys

import pytest

from artemis.api.programs.cli import tools
from artemis.client import Instance
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.processes import is_running
from tests.support.wrapped_programs import ARTEMIS, pid_in

pytestmark = pytest.mark.cluster


@pytest.fixture
def artemis(client, capsysbinary):
    def run(*arguments):
        capsysbinary.readouterr()
        code = tools.main([str(each) for each in arguments])
        out, err = capsysbinary.readouterr()
        return code, out, err.decode()

    return run


@pytest.fixture
def start(client):
    started = []

    def start(*arguments):
        started.append(subprocess.Popen([ARTEMIS, *arguments], stdin=subprocess.DEVNULL))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


def test_lock_passes_the_token_and_the_exit_code(start, client, tmp_path):
    process = start("lock", "job", "--", "sh", "-c", 'echo $ARTEMIS_LOCK_TOKEN > "$0"; exit 7', tmp_path / "token")
    assert process.wait(60) == 7
    with client.lock("job", timeout_s=0) as lock:
        assert 0 < int((tmp_path / "token").read_text()) < lock.token
        assert start("lock", "job", "--wait", "0", "--", "true").wait(60) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "typed"),
    [
        ("{lock} sh -c 'echo; exec sleep 300' | (read x; echo ready; read x < /dev/tty; echo got $x)", b"it\n"),
        ("echo | {lock} sh -c 'echo ready; read x < /dev/tty; echo got $x'", b"it\n"),
        ("""echo | {lock} bash -c 'trap "echo got it" INT; sh -c "echo ready; exec sleep 300"; :'""", b"\x03"),
    ],
    ids=["pager", "password-prompt", "ctrl-c"],
)
def test_lock_shares_the_terminal_in_a_pipeline(client, service, line, typed):
    ours, theirs = os.openpty()
    script = "set -m; " + line.format(lock=f"{shlex.quote(str(ARTEMIS))} lock {service} --") + "; :"
    login = "import os, sys; os.login_tty(0); os.execvp('bash', ['bash', '-c', sys.argv[1]])"
    shell = subprocess.Popen([sys.executable, "-S", "-c", login, script], stdin=theirs)
    screen = bytearray()

    def shows(text):
        if select.select([ours], [], [], 0)[0]:
            screen.extend(os.read(ours, 4096))
        return text in screen

    try:
        until(lambda: shows(b"ready\r\n"))
        os.write(ours, typed)
        until(lambda: shows(b"got it"))
    finally:
        # For the report of a failure.
        sys.stdout.write(f"the terminal shows {bytes(screen)!r}\n")
        subprocess.run(["ps", "-s", str(shell.pid), "-o", "pid,ppid,pgid,tpgid,stat,args"], check=False)
        client.request("/api/locks/revoke", body={"name": service})  # ends the program
        shell.kill()
        shell.wait()
        os.close(ours)
        os.close(theirs)


@pytest.mark.slow
def test_a_program_under_nohup_ignores_a_hangup(client, service):
    command = ["nohup", ARTEMIS, "lock", service, "--", "sh", "-c", "kill -HUP $$; exit 7"]
    assert subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=60).returncode == 7


@pytest.mark.parametrize("arguments", [("kv", "list", "\udcff"), ("kv", "put", "\udcff", "x")])
def test_a_name_that_is_not_utf_8_is_refused(artemis, arguments):
    code, _, error = artemis(*arguments)
    assert (code, "valid Unicode" in error) == (2, True)


@pytest.mark.slow
def test_a_revoked_lock_stops_the_program(start, artemis, client, service, tmp_path):
    wrapper = start("lock", service, "--", "sh", "-c", 'sleep 300 & echo $! > "$0"; wait', tmp_path / "pid")
    grandchild = pid_in(tmp_path / "pid")
    assert f":{wrapper.pid}".encode() in artemis("locks", service)[1]
    assert artemis("locks", service, "--revoke")[0] == 0
    assert wrapper.wait(60) == 75
    until(lambda: not is_running(grandchild))
    assert b"revoked" in artemis("locks", service, "--history")[1]
    assert artemis("locks", service, "--revoke")[0] == 1


def test_run_moves_the_program_with_the_primary(start, artemis, client, service, tmp_path):
    def candidate(name):
        program = ("sh", "-c", 'echo $$ > "$0"; exec sleep 300', tmp_path / name)
        return start("run", service, "--instance", name, "--url", "http://127.0.0.1/", "--primary", "--", *program)

    view = client.follow(service, any_status=True)
    candidate("a")
    first = pid_in(tmp_path / "a")
    second = candidate("b")
    until(lambda: client.request("/api/primaries", {"service_id": service}).content["primaries"][0]["candidates"])
    assert not (tmp_path / "b").exists()
    assert artemis("primary", "move", service)[0] == 0
    pid_in(tmp_path / "b")
    assert not is_running(first)
    until(lambda: view.primary is not None and view.primary.instance_id == "b")
    until(lambda: {each.instance_id: each.status for each in view.instances} == {"a": "starting", "b": "up"})
    second.terminate()
    assert second.wait(60) == 128 + signal.SIGTERM
    assert [
        each["instance_id"] for each in client.request("/api/instances", {"service": service}).content["instances"]
    ] == ["a"]
    until(lambda: view.primary is not None and view.primary.instance_id == "a")


@pytest.mark.slow
def test_a_program_without_a_port_runs_once_also_on_one_machine(start, artemis, client, service, tmp_path):
    def candidate(name):
        return start("run", service, "--primary", "--", "sh", "-c", 'echo $$ > "$0"; exec sleep 300', tmp_path / name)

    view = client.follow(service, any_status=True)
    first = candidate("a")
    pid_in(tmp_path / "a")
    second = candidate("b")
    until(lambda: sorted(each.status for each in view.instances) == ["starting", "up"])
    assert not (tmp_path / "b").exists()
    first.terminate()
    pid_in(tmp_path / "b")
    until(lambda: view.primary is not None and view.primary.instance_id.endswith(f"-{second.pid}"))
    assert artemis("run", service, "--", "true")[0] == 2  # any other program still needs an address
    for check in ("http", "tcp", "grpc"):
        assert "--check needs --port" in artemis("run", service, "--primary", "--check", check, "--", "true")[2]


def test_the_cluster_chooses_and_moves_a_primary(artemis, client, service):
    for name in "ab":
        client.register(Instance(service_id=service, instance_id=name, url=f"http://{name}.test/"))
    assert artemis("primary", "list", service)[0] == 1
    assert artemis("primary", "enable", service)[1] == f"a is the primary of {service}\n".encode()
    assert artemis("primary", "move", service, "--to", "b")[1] == f"b is the primary of {service}\n".encode()
    assert artemis("primary", "list", service)[1].split()[6:9] == [service.encode(), b"b", b"cluster"]
    assert artemis("primary", "disable", service)[0] == 0
    assert client.follow(service).primary is None


def test_values_survive_put_get_export_and_import(artemis, client, tmp_path):
    value = bytes(range(256)) * 2048
    (tmp_path / "value").write_bytes(value)
    for name in "abc":
        assert artemis("kv", "put", f"big/{name}", "--file", tmp_path / "value", "--flags", 2**64 - 1)[::2] == (0, "")
    assert artemis("kv", "get", "big/a") == (0, value, "")
    assert artemis("kv", "put", "big/a", "x", "--expected-revision", 0)[0] == 1
    exported = artemis("kv", "export", "big/")[1]
    assert artemis("kv", "delete", "big/", "--prefix")[1] == b"deleted 3 keys\n"
    assert artemis("kv", "get", "big/a")[0] == 1
    # As Windows PowerShell saves redirected output.
    (tmp_path / "keys.json").write_bytes(exported.decode().replace("\n", "\r\n").encode("utf-16"))
    assert artemis("kv", "import", tmp_path / "keys.json")[:2] == (0, b"imported 3 keys\n")
    assert [(each.value, each.flags) for each in client.keys.list("big/")] == [(value, 2**64 - 1)] * 3
    assert len(artemis("kv", "list", "big/")[1].splitlines()) == 4
    assert len(artemis("kv", "history", "big/")[1].splitlines()) > 4


@pytest.mark.parametrize(
    "row",
    [
        {"key": "", "value": ""},
        {"key": "x", "value": "not base64"},
        {"key": "x", "value": "", "flags": -1},
        {"key": "x", "value": "", "vaule": ""},
        {"key": "import/first", "value": ""},
    ],
)
def test_an_invalid_export_changes_nothing(artemis, client, tmp_path, row):
    (tmp_path / "keys.json").write_text(json.dumps([{"key": "import/first", "value": "eA=="}, row]))
    code, _, error = artemis("kv", "import", tmp_path / "keys.json")
    assert (code, "entry 2" in error, client.keys.list("import/")) == (2, True, ())


@pytest.mark.slow
@pytest.mark.needs(address="127.0.0.9")
def test_programs_at_two_addresses_with_one_port_are_two_instances(start, client, service):
    (port,) = free_ports(1)
    server = f"import socket, sys; s = socket.create_server((sys.argv[1], {port})); [s.accept() for _ in range(100)]"
    wrappers = {}
    for ip, options in ("127.0.0.8", f"--ip=127.0.0.8 --port={port}"), ("127.0.0.9", f"--url=tcp://127.0.0.9:{port}"):
        wrappers[ip] = start("run", service, *options.split(), "--drain=0", "--", sys.executable, "-c", server, ip)
    try:
        until(lambda: {each.ip for each in client.lookup(service).instances}, equals=set(wrappers))
        wrappers["127.0.0.9"].terminate()
        wrappers["127.0.0.9"].wait(60)
        assert [each.ip for each in client.lookup(service).instances] == ["127.0.0.8"]
    finally:
        for wrapper in wrappers.values():
            wrapper.terminate()
            wrapper.wait(60)

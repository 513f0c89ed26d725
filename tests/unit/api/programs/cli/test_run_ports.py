"""The port for which ``artemis run`` waits. ``tests/cluster/containers`` has the same with real programs."""

import contextlib
import os
import socket
import subprocess
import zlib
from functools import partial
from types import SimpleNamespace

import click
import pytest

from artemis.api.common.endpoints import address_of
from artemis.api.programs.cli import tools
from artemis.api.programs.cli.wrapper import readiness
from artemis.client import Instance
from jepsen_lite.cluster import HOST, free_ports

OTHER = "127.0.0.2"
NAMES = {"own.test": OTHER, "far.test": "192.0.2.1"}


@pytest.fixture(autouse=True)
def resolver(monkeypatch):
    """Know only ``NAMES``, and send no queries."""
    resolve = partial(socket.getaddrinfo, flags=socket.AI_NUMERICHOST)
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *rest, **kw: resolve(NAMES.get(host, host), *rest, **kw))


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(readiness, "time", clock)
    return clock


@pytest.fixture
def port():
    with click.Context(click.Command("run")):
        yield free_ports(1)[0]


def waiting_for(port, *, listen_port=None, ip=HOST, url=None, is_ip_detected=False):
    instance = Instance(service_id="orders", instance_id="a", ip=ip, port=port, url=url)
    where = readiness.program_port(instance, listen_port, [f"http://{HOST}"], is_ip_detected=is_ip_detected)
    return readiness.Readiness(instance, ["server"], where)


def test_a_closed_port_is_reported_once_after_30_seconds(clock, port, capsys):
    waiting = waiting_for(port)
    for now, count in ((29.9, 0), (30, 1), (30.1, 0), (600, 0)):
        clock.now = now
        assert not waiting.is_ready()
        printed = capsys.readouterr()
        assert (printed.out, printed.err.count(f"on port {port}\n")) == ("", count)


def test_a_port_that_has_been_open_is_not_reported(clock, port, capsys):
    waiting = waiting_for(port)
    clock.now = 600
    with socket.create_server((HOST, port)):
        assert waiting.is_ready()
    assert not waiting.is_ready()
    assert capsys.readouterr() == ("", "")


def test_only_the_listen_port_makes_a_program_ready(port):
    with socket.create_server((HOST, 0)) as published:
        waiting = waiting_for(published.getsockname()[1], listen_port=port)
        assert not waiting.is_ready()
    with socket.create_server((HOST, port)):
        assert waiting.is_ready()


@contextlib.contextmanager
def program_on(ip, port):
    """A child process that has a listening socket."""
    with socket.create_server((ip, port), family=socket.AF_INET6 if ":" in ip else socket.AF_INET) as server:
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[server.fileno()])
    with child:
        yield


@pytest.mark.needs(address=OTHER)
@pytest.mark.parametrize(
    ("fields", "wrong", "right"),
    [
        ({"ip": OTHER}, HOST, OTHER),
        ({"ip": OTHER, "is_ip_detected": True}, HOST, OTHER),
        ({"ip": HOST}, OTHER, HOST),
        ({"ip": "own.test"}, HOST, OTHER),
        ({"ip": "", "url": "http://own.test/"}, HOST, OTHER),
        pytest.param({"ip": "::1"}, HOST, "::1", marks=pytest.mark.needs(address="::1")),
        pytest.param({"ip": HOST}, "::1", HOST, marks=pytest.mark.needs(address="::1")),
    ],
)
def test_an_address_of_this_machine_is_ready_once_it_accepts(clock, port, capsys, fields, wrong, right):
    waiting = waiting_for(port, **fields)
    with program_on(wrong, port):
        assert not waiting.is_ready()
        (message,) = capsys.readouterr().err.splitlines()
        assert f"is not listed, because {address_of(right, port)} refuses" in message
        assert f"pass --listen-port {port}" in message
        clock.now = 600
        assert not waiting.is_ready()
        with program_on(right, port):
            assert waiting.is_ready()
    assert capsys.readouterr() == ("", "")


@pytest.mark.needs(address=OTHER)
def test_another_program_on_the_port_is_not_mistaken_for_ours(clock, port, capsys):
    waiting = waiting_for(port, ip=OTHER)
    with socket.create_server((HOST, port)):
        assert (waiting.is_ready(), capsys.readouterr().err) == (False, "")
        clock.now = 30  # it may be Docker's proxy, which is no child of the command
        assert not waiting.is_ready()
        assert "--listen-port" in capsys.readouterr().err


@pytest.mark.parametrize("ip", ["192.0.2.1", "far.test", "unknown.test"])
def test_for_an_address_of_another_machine_loopback_is_enough(port, capsys, ip):
    waiting = waiting_for(port, ip=ip)
    with socket.create_server((HOST, port)):  # tried first, so nothing connects to the other machine
        assert (waiting.is_ready(), capsys.readouterr().err) == (True, "")


@pytest.mark.needs(address=OTHER)
@pytest.mark.parametrize(("bound", "is_detected", "count"), [(HOST, True, 1), (HOST, False, 0), (OTHER, True, 0)])
def test_with_listen_port_a_detected_address_that_refuses_gets_one_warning(port, capsys, bound, is_detected, count):
    waiting = waiting_for(port, listen_port=port, ip=OTHER, is_ip_detected=is_detected)
    with socket.create_server((bound, port)):
        assert waiting.is_ready()
        assert waiting.is_ready()
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count(f"listen on {OTHER}:{port}")) == ("", count)


@pytest.mark.parametrize(
    ("options", "instance_id"),
    [
        ("--port 80", "box-80"),
        ("--port 80 --ip 127.0.0.8", "box-127.0.0.8-80"),
        ("--port 80 --ip 127.0.0.8 --primary", "box-127.0.0.8-80"),
        ("--port 80 --ip 127.0.0.8 --listen-port 8000", "box-127.0.0.8-80"),
        ("--url http://ann:secret@127.0.0.8:80/a", "box-127.0.0.8-80"),
        ("--url https://own.test/", "box-own.test-443"),
        ("--port 80 --ip 0::1", "box-::1-80"),
        ("--url http://[::1]:80/", "box-::1-80"),
        ("--url unix:///run/a.sock", f"box-{zlib.crc32(b'unix:///run/a.sock'):08x}-0"),
        ("--ip 127.0.0.8 --primary", "box-{pid}"),
        ("--port 80 --ip 127.0.0.8 --instance a", "a"),
    ],
)
def test_the_default_id_has_the_address_if_that_is_given(monkeypatch, options, instance_id):
    def stop(instance, *_, **__):
        raise LookupError(instance.instance_id)

    monkeypatch.setattr(socket, "gethostname", lambda: "box")
    monkeypatch.setattr(readiness, "program_port", stop)
    with pytest.raises(LookupError) as raised:
        tools.main(["run", "orders", f"--server={HOST}:1", *options.split(), "--", "true"])
    assert raised.value.args == (instance_id.format(pid=os.getpid()),)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--listen-port 8000", "give --port or --url"),
        ("--listen-port 8000 --primary", "requires the port that callers use"),
        ("--listen-port 8000 --url tcp://localhost/", "requires the port that callers use"),
        ("--listen-port 8000 --port 8000 --url http://localhost:18000/", "not 8000 and 18000"),
        ("--listen-port 8000 --port 8000 --url https://localhost/", "not 8000 and 443"),
        ("--listen-port 8000 --port 8000 --url http://localhost:x/", "--url is invalid"),
        ("--listen-port 0 --port 8000", "--listen-port"),
        ("--listen-port 65536 --port 8000", "--listen-port"),
    ],
)
def test_listen_port_requires_one_port_for_callers(options, error, capsys):
    assert tools.main(["run", "orders", *options.split(), "--", "no-such-program"]) == 2
    assert error in capsys.readouterr().err

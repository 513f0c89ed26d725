"""The port for which ``artemis run`` waits. ``tests/cluster/containers`` has the same with real programs."""

import socket
from types import SimpleNamespace

import click
import pytest

from artemis.api.cli import tools
from artemis.api.cli.wrapper import readiness
from artemis.client import Instance
from jepsen_lite.cluster import HOST, free_ports


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(readiness, "time", clock)
    return clock


@pytest.fixture
def port():
    with click.Context(click.Command("run")):
        yield free_ports(1)[0]


def waiting_for(port, *, listen_port=None, ip=HOST, is_ip_detected=False):
    instance = Instance(service_id="orders", instance_id="a", ip=ip, port=port)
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


@pytest.mark.needs(address="127.0.0.2")
@pytest.mark.parametrize(("bound", "is_detected", "count"), [(HOST, True, 1), (HOST, False, 0), ("127.0.0.2", True, 0)])
def test_a_detected_address_that_refuses_gets_one_warning(port, capsys, bound, is_detected, count):
    waiting = waiting_for(port, ip="127.0.0.2", is_ip_detected=is_detected)
    with socket.create_server((bound, port)):
        assert waiting.is_ready()
        assert waiting.is_ready()
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count(f"listen on 127.0.0.2:{port}")) == ("", count)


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

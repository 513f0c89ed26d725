"""``artemis run`` gives callers its whole drain, and lists a port only while that leads to its program."""

import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import until
from tests.support.deployments import accepts
from tests.support.wrapped_programs import ARTEMIS, pid_in

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

# Listens while the file ``NAME.listen`` exists, and notes when it gets SIGTERM.
PROGRAM = """
import os, pathlib, signal, socket, sys, time
name, port = sys.argv[1:]
def stop(*_):
    pathlib.Path(f"{name}.terminated").write_text(str(time.monotonic()))
    sys.exit()
signal.signal(signal.SIGTERM, stop)
pathlib.Path(f"{name}.pid").write_text(f"{os.getpid()}\\n")
listener = None
for _ in range(6000):
    if not os.path.exists(f"{name}.listen"):
        listener = listener and listener.close()
    elif listener is None:
        listener = socket.create_server(("127.0.0.1", int(port)), reuse_port=True)
    time.sleep(0.02)
"""
SLOW_UNREGISTRATION = """
import pathlib, time
from artemis.client import Registration
unregister = Registration.unregister
def slowly(self):
    time.sleep(2)
    unregister(self)
    pathlib.Path("unregistered").write_text(str(time.monotonic()))
Registration.unregister = slowly
from artemis.api.programs.cli import tools; exit(tools.main())
"""


@pytest.fixture
def port():
    return free_ports(1)[0]


@pytest.fixture
def run(client, service, port, tmp_path):
    """Starts the program under ``artemis run``, as the instance ``name``."""

    def start(name, *, listens, instance=None, drain="10m", artemis=(ARTEMIS,)):
        if listens:
            (tmp_path / f"{name}.listen").touch()
        options = [f"--instance={instance or name}", f"--ip={HOST}", f"--port={port}", f"--drain={drain}", "--ttl=10m"]
        command = [*artemis, "run", service, *options, "--", sys.executable, "-c", PROGRAM, name, str(port)]
        wrapper = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, cwd=tmp_path))
        stack.callback(end, wrapper)
        pid_in(tmp_path / f"{name}.pid")
        return wrapper

    with ExitStack() as stack:
        yield start


def end(wrapper):
    """Repeat SIGTERM, because a second one cuts the drain short."""
    until(lambda: wrapper.terminate() or wrapper.poll() is not None)


@pytest.fixture
def listed(client, service):
    return lambda: sorted(each.instance_id for each in client.lookup(service).instances)


def assert_stays(listed, expected):
    """Give a wrapper time to change the listing wrongly."""
    with pytest.raises(AssertionError):
        until(lambda: listed() != expected, seconds=1.5)


def test_the_drain_begins_when_the_instance_is_unregistered(run, listed, tmp_path):
    wrapper = run("a", listens=True, drain="1s", artemis=(sys.executable, "-c", SLOW_UNREGISTRATION))
    until(listed, equals=["a"])
    wrapper.terminate()
    assert wrapper.wait(60) == 0
    assert float((tmp_path / "a.terminated").read_text()) - float((tmp_path / "unregistered").read_text()) >= 1


@pytest.mark.parametrize("opens", ["after the drain", "during the drain"])
def test_the_port_of_a_draining_predecessor_is_not_listed(run, listed, port, tmp_path, opens):
    old = run("old", listens=True)
    until(listed, equals=["old"])
    old.terminate()
    until(listed, equals=[])
    run("new", listens=False)
    assert_stays(listed, [])
    assert accepts(port)
    if opens == "after the drain":
        end(old)
        assert_stays(listed, [])
    (tmp_path / "new.listen").touch()
    until(listed, equals=["new"])
    end(old)
    assert_stays(listed, ["new"])


def test_a_port_that_another_process_closes_is_unlisted_until_the_program_opens_it(run, listed, port, tmp_path):
    with socket.create_server((HOST, port)):
        run("a", listens=False)
        until(listed, equals=["a"])
    until(listed, equals=[])
    (tmp_path / "a.listen").touch()
    until(listed, equals=["a"])


def test_an_instance_that_the_predecessor_has_shared_is_unlisted_when_its_port_closes(run, client, service, listed):
    def epoch():
        return client.request("/api/instances", {"service": service}).content["instances"][0]["lease_epoch"]

    old = run("old", listens=True, instance="a", drain="0s")
    until(listed, equals=["a"])
    first = epoch()
    run("new", listens=False, instance="a")
    until(lambda: epoch() != first)
    end(old)
    until(listed, equals=[])


def test_a_proxy_that_starts_after_the_program_does_not_delay_its_successor(run, listed, port):
    old = run("old", listens=False)
    with socket.create_server((HOST, port)):
        until(listed, equals=["old"])
        old.terminate()
        until(listed, equals=[])
        run("new", listens=False)
        until(listed, equals=["new"])


def test_a_program_that_closes_its_own_port_stays_listed(run, listed, port, tmp_path):
    run("a", listens=True)
    until(listed, equals=["a"])
    (tmp_path / "a.listen").unlink()
    until(lambda: not accepts(port))
    assert_stays(listed, ["a"])


def test_the_port_of_a_proxy_or_of_systemd_is_listed_at_once_also_during_a_drain(run, listed, port):
    with socket.create_server((HOST, port)) as listener:
        old = run("old", listens=False)
        until(listed, equals=["old"])
        old.terminate()
        until(listed, equals=[])
        run("new", listens=False)
        until(listed, equals=["new"])
        end(old)
        assert_stays(listed, ["new"])
        # Each wrapper has connected once. Further probes would keep a program from exiting when it is idle.
        for _ in range(2):
            listener.accept()[0].close()
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()

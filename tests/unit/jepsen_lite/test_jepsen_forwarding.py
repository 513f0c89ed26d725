"""A forwarder closes all its sockets when it stops, whatever its connections are doing."""

import contextlib
import gc
import socket
import threading
import warnings

import pytest

from jepsen_lite import namespaces
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.proxy import Proxies
from jepsen_lite.wan import Route, Wan

pytestmark = pytest.mark.tools
DEADLINE_S = 10


@contextlib.contextmanager
def proxies(target):
    with contextlib.closing(Proxies(["a", "b"])) as forwarder:
        forwarder.start({"b": target})
        yield forwarder, forwarder.ports["a", "b"]


@contextlib.contextmanager
def wan(target):
    listener = socket.create_server((HOST, 0))
    with Wan([Route("link", listener, target)], round_trip_s=0) as forwarder:
        yield forwarder, listener.getsockname()[1]


@contextlib.contextmanager
def door(target):
    (port,) = free_ports(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(namespaces, "enter", lambda _: None)
        with contextlib.closing(namespaces._Door("none", port)) as forwarder:
            forwarder._port = target  # within one namespace, the two ports must differ
            yield forwarder, port


@pytest.fixture(params=[proxies, wan, door])
def forwarding(request):
    return request.param


@pytest.fixture
def server():
    with socket.create_server((HOST, 0)) as listener:
        listener.settimeout(DEADLINE_S)
        yield listener


@contextlib.contextmanager
def no_leaks():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
        gc.collect()
    assert [str(each.message) for each in caught] == []


def stop_after(forwarder, event, iterations):
    """Call ``event`` on the forwarder's event loop, and stop the forwarder so many iterations later."""
    stopping = threading.Event()

    def count_down(remaining):
        if remaining == iterations:
            event()
        if remaining:
            forwarder._loop.call_soon(count_down, remaining - 1)
        else:
            forwarder._stop.set()
            stopping.set()

    forwarder._loop.call_soon_threadsafe(count_down, iterations)
    assert stopping.wait(DEADLINE_S)


def test_a_stop_while_a_connection_closes(forwarding, server):
    def run(iterations):
        with contextlib.ExitStack() as ends, forwarding(server.getsockname()[1]) as (forwarder, port):
            near = ends.enter_context(socket.create_connection((HOST, port), DEADLINE_S))
            ends.enter_context(server.accept()[0]).sendall(b"x")
            assert near.recv(1) == b"x"
            stop_after(forwarder, near.close, iterations)

    with no_leaks():
        for iterations in range(16):
            run(iterations)


def test_a_stop_while_a_connection_opens(forwarding, server):
    def run(iterations):
        with socket.socket() as near, forwarding(server.getsockname()[1]) as (forwarder, port):
            stop_after(forwarder, lambda: near.connect((HOST, port)), iterations)

    with no_leaks():
        for iterations in range(16):
            run(iterations)


def test_a_stop_while_the_receiver_does_not_read(forwarding, server):
    def run():
        with socket.socket() as near, forwarding(server.getsockname()[1]) as (_, port):
            near.connect((HOST, port))
            near.settimeout(0.2)
            with contextlib.suppress(TimeoutError):
                while True:
                    near.sendall(bytes(1 << 20))

    with no_leaks():
        run()

"""A web service behind ``asgi.lifespan``: listed once its port accepts connections, unlisted before that ends."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from artemis.catalog.worker_ids import worker_instance
from artemis.client import AsyncArtemisClient, ClientClosed, Instance, InvalidInput, asgi
from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.listings import EXITED, SharedListing, WorkerListing
from artemis.client.adapters.ports import owns_url
from artemis.client.adapters.serving import ServerOptions, remove_if_last
from artemis.client.asgi import lifespan
from artemis.client.testing import registry
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.fake_cluster import FakeCluster
from tests.support.socket_cluster import serving

DEADLINE_S = 30.0

APPLICATION = """
import os
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from artemis.client import AsyncArtemisClient, Instance
from artemis.client.asgi import lifespan

client = AsyncArtemisClient([os.environ["REGISTRY"]])
instance = Instance(service_id="orders", instance_id="host-1", url=os.environ["OWN_URL"])
app = Starlette(
    routes=[Route("/", lambda request: PlainTextResponse("here"))],
    lifespan=lifespan(client, instance, drain_s=float(os.environ["DRAIN_S"])),
)
"""


def accepts(port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def service(
    directory: Path, registry: str, *options: str, drain_s: float
) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """uvicorn with the application above, and its port."""
    (directory / "application.py").write_text(APPLICATION, "utf-8")
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "application:app", "--port", str(port), *options]
    settings = {"REGISTRY": registry, "OWN_URL": f"http://127.0.0.1:{port}", "DRAIN_S": str(drain_s)}
    process = subprocess.Popen(command, cwd=directory, env={**os.environ, **settings})
    try:
        yield process, port
    finally:
        process.kill()
        process.wait(DEADLINE_S)


def test_a_service_is_listed_after_its_port_opens_and_unlisted_before_it_closes(tmp_path: Path) -> None:
    """A second SIGTERM cuts the drain short."""
    cluster = FakeCluster()
    was_open: list[bool] = []
    with serving(cluster, before=lambda: was_open.append(accepts(port))) as registry:
        with service(tmp_path, registry, drain_s=600.0) as (process, port):
            until(lambda: cluster.instances)
            ((_, instance_id),) = cluster.instances
            assert instance_id == f"host-1-{process.pid}"
            process.send_signal(signal.SIGTERM)
            until(lambda: not cluster.instances)
            assert httpx.get(f"http://127.0.0.1:{port}/").text == "here"
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE_S)
    assert was_open
    assert all(was_open)


@pytest.mark.slow
def test_each_worker_lists_itself_and_ends_after_the_time_for_callers(tmp_path: Path) -> None:
    cluster = FakeCluster()
    with serving(cluster) as registry:
        with service(tmp_path, registry, "--workers", "2", drain_s=0.1) as (process, _):
            until(lambda: len(cluster.instances) == 2)
            process.send_signal(signal.SIGTERM)
            until(lambda: not cluster.instances)
            process.wait(DEADLINE_S)


def test_a_pull_out_of_the_configured_id_covers_the_service_after_a_restart(monkeypatch) -> None:
    async def run(memory, client, configured, pid):
        monkeypatch.setattr(asgi, "os", SimpleNamespace(getpid=lambda: pid))
        async with lifespan(memory.async_client(), configured)(None):
            await asyncio.to_thread(until, lambda: client.request("/api/instances").content["instances"])
            return [each.instance_id for each in client.lookup("orders").instances]

    with registry() as memory, memory.client() as client, socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        configured = Instance(service_id="orders", instance_id="host-1", url=url)
        client.pull_out(configured, by="ann", reason="a test", strict=False)
        assert [asyncio.run(run(memory, client, configured, pid)) for pid in (7, 8)] == [[], []]
        client.bring_back(configured, by="ann", reason="a test")
        assert asyncio.run(run(memory, client, configured, 9)) == ["host-1-9"]


def test_an_instance_without_a_url_is_refused() -> None:
    with pytest.raises(InvalidInput, match=r"instance\.url"):
        lifespan(AsyncArtemisClient(["http://127.0.0.1:1"]), Instance(service_id="orders", instance_id="1"))


def test_an_application_starts_twice_with_one_client() -> None:
    with registry() as memory, memory.client() as observer, socket.create_server(("127.0.0.1", 0)) as listener:
        client = memory.async_client()
        instance = Instance(service_id="orders", instance_id="1", url=f"http://127.0.0.1:{listener.getsockname()[1]}/")

        async def count(request):
            return PlainTextResponse(str(len((await client.follow("orders")).instances)))

        app = Starlette(routes=[Route("/", count)], lifespan=lifespan(client, instance))
        for _ in range(2):
            with TestClient(app) as http:
                until(lambda http=http: http.get("/").text == "1")
            assert observer.lookup("orders").instances == ()
            with pytest.raises(ClientClosed):
                client.watch()


def test_an_exited_worker_that_cannot_be_removed_is_a_warning(monkeypatch, caplog) -> None:
    """A node refuses single instances in a response that succeeds."""

    async def remove(memory, configured):
        async with memory.async_client() as client:
            exited = worker_instance(configured.replace(metadata={EXITED: "true"}), 7)
            await client.register(exited, shared=True)
            # The node rejects an instance without an id.
            monkeypatch.setattr(Instance, "to_dict", lambda self: {"service_id": "orders"})
            listing = WorkerListing(client, worker_instance(configured, 8), ServerOptions(0, None, ()))
            await listing._remove_exited_workers(is_stop=True)

    with registry() as memory:
        asyncio.run(remove(memory, Instance(service_id="orders", instance_id="host-1", url="http://a/")))
    (warning,) = caplog.messages
    assert "stay listed until they expire" in warning
    assert "instance" in warning.partition("expire: ")[2]


def test_register_lists_the_server_for_as_long_as_the_application_runs() -> None:
    with registry() as memory, memory.client() as observer, socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        app = Starlette(lifespan=asgi.register("orders", port, client=memory.async_client(), ip="127.0.0.1"))
        for _ in range(2):
            with TestClient(app):
                until(lambda: [each.port for each in observer.lookup("orders").instances] == [port])
            assert observer.lookup("orders").instances == ()


def test_register_unlists_a_server_whose_own_lifespan_fails() -> None:
    async def fail(registered):
        async with registered(None):
            await asyncio.to_thread(until, lambda: observer.lookup("orders").instances)
            raise ZeroDivisionError

    with registry() as memory, memory.client() as observer, socket.create_server(("127.0.0.1", 0)) as listener:
        registered = asgi.register("orders", listener.getsockname()[1], client=memory.async_client(), ip="127.0.0.1")
        with pytest.raises(ZeroDivisionError):
            asyncio.run(fail(registered))
        assert observer.lookup("orders").instances == ()


def test_a_server_on_loopback_is_not_listed_at_another_address(monkeypatch, caplog) -> None:
    monkeypatch.setattr("artemis.client.local_instances.local_address", lambda nodes: "127.0.0.2")
    monkeypatch.setattr("artemis.client.adapters.lifespans.WARN_AFTER_S", 0)
    with registry() as memory, memory.client() as observer, socket.create_server(("127.0.0.1", 0)) as listener:
        registered = asgi.register("orders", listener.getsockname()[1], client=memory.async_client())
        with TestClient(Starlette(lifespan=registered)):
            until(lambda: "accepts no connections at 127.0.0.2" in caplog.text)
            assert observer.lookup("orders").instances == ()


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("port", None),
        ("drain_s", -1),
        ("ttl_ms", "20s"),
        ("ttl_ms", 20),
        ("url", "127.0.0.1:8000"),
        ("checks", "http"),
        ("client", "n1"),
        ("group", "next"),
    ],
)
def test_register_names_a_wrong_argument(field, value) -> None:
    with pytest.raises(InvalidInput) as caught:
        asgi.register("orders", **{"port": 8000, field: value})
    assert caught.value.field == field


def test_a_test_client_does_not_list_the_port_of_another_program(monkeypatch, caplog) -> None:
    monkeypatch.setattr("artemis.client.adapters.lifespans.WARN_AFTER_S", 0)
    listen = "import socket; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1], flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", listen], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        port = int(other.stdout.readline())
        with registry() as memory, memory.client() as observer, socket.create_server(("127.0.0.1", 0)):
            registered = asgi.register("orders", port, client=memory.async_client(), ip="127.0.0.1")
            with TestClient(Starlette(lifespan=registered)):
                until(lambda: f"does not listen on port {port}" in caplog.text)
                assert observer.lookup("orders").instances == ()
        other.communicate(b"\n")


@pytest.mark.parametrize("handlers", [[], [print]])
def test_a_promise_that_cannot_be_kept_is_a_warning_at_start(caplog, handlers) -> None:
    async def serve(registered):
        async with registered(SimpleNamespace(router=SimpleNamespace(on_startup=handlers))):
            await asyncio.to_thread(until, lambda: "is not drained when it stops" in caplog.text)

    with registry() as memory, socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        asyncio.run(serve(asgi.register("orders", port, client=memory.async_client(), ip="127.0.0.1")))
    assert ("on_event" in caplog.text) == bool(handlers)


@pytest.mark.parametrize(
    ("url", "listener", "is_owned"),
    [
        ("http://127.0.0.1:8000/", ("127.0.0.1", 8000), True),
        ("http://127.0.0.1:8000/", ("0.0.0.0", 8000), True),
        ("http://127.0.0.1:8000/", ("::", 8000, 0, 0), True),
        ("https://localhost/", ("127.0.0.1", 443), True),
        ("http://127.0.0.1/", ("127.0.0.1", 8000), False),
        ("http://127.0.0.1:8000/", ("127.0.0.2", 8000), False),
        ("http://192.0.2.1:8000/", ("0.0.0.0", 8000), False),
        ("http://127.0.0.1:8000/", "/run/orders.sock", False),
    ],
)
def test_a_server_owns_a_url_only_if_it_listens_at_its_host_and_port(url, listener, is_owned) -> None:
    assert owns_url(Instance(service_id="orders", instance_id="1", url=url), [listener]) == is_owned


def test_a_process_that_registers_during_a_removal_stays_listed() -> None:
    async def leave(memory, observer):
        async def request(path, *arguments, **options):
            if "unregister" in path:
                observer.register(instance, shared=True)
            return await client.request(path, *arguments, **options)

        async with memory.async_client() as client:
            await client.register(instance, shared=True)
            await remove_if_last(request, instance, ProcessClaim(os.getpid()))

    instance = Instance(service_id="orders", instance_id="1", url="http://a/")
    with registry() as memory, memory.client() as observer:
        asyncio.run(leave(memory, observer))
        assert len(observer.lookup("orders").instances) == 1


def test_a_worker_with_only_the_lock_file_keeps_a_shared_instance_listed(tmp_path, monkeypatch) -> None:
    """As on systems other than Linux, or when all sockets of the claim are taken."""

    async def serve_and_stop(memory, observer):
        async with memory.async_client() as client:
            listing = SharedListing(client, instance, ServerOptions(0, None, ()))
            await listing.register(None)
            await listing.unregister()
        return len(observer.lookup("orders").instances)

    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    instance = Instance(service_id="orders", instance_id="1", url="http://a/")
    hold = "import fcntl, sys; file = open(sys.argv[1]); fcntl.lockf(file, fcntl.LOCK_SH); print(flush=True); input()"
    with registry() as memory, memory.client() as observer:
        assert asyncio.run(serve_and_stop(memory, observer)) == 0
        command = [sys.executable, "-c", hold, *tmp_path.glob("*.lock")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other_worker:
            other_worker.stdout.readline()
            assert asyncio.run(serve_and_stop(memory, observer)) == 1
            other_worker.communicate(b"\n")

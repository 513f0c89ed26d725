"""The adapters under a future Gunicorn or uvicorn: a copy of the real package in which one internal is renamed."""

import re
import shutil
import signal
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from artemis.client import ArtemisClient
from artemis.client.adapters.gunicorn_master import ARBITER_INTERNALS
from artemis.client.adapters.targets import TARGET_HEADER
from jepsen_lite.cluster import Cluster, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.applications import python_module

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PRELUDE = """
import logging, os
logging.basicConfig(format="%(name)s %(levelname)s %(message)s")
service, port = os.environ["SERVICE"], int(os.environ["PORT"])
options = dict(drain_s=0, ttl_ms=600_000)
"""
CONFIGURATION = f"""{PRELUDE}
from artemis.client.gunicorn import register
when_ready = register(service, **options)
"""
APPLICATION = f"""{PRELUDE}
import contextlib

def wsgi(environ, start_response):
    start_response("200 OK", [])
    return [b"served"]

async def asgi(scope, receive, send):
    if scope["type"] == "http":
        await send(dict(type="http.response.start", status=200, headers=[(b"content-length", b"6")]))
        await send(dict(type="http.response.body", body=b"served"))
        return
    from artemis.client.asgi import register
    await receive()
    async with contextlib.nullcontext() if os.path.exists("hook.py") else register(service, port, **options)(None):
        await send(dict(type="lifespan.startup.complete"))
        await receive()
    await send(dict(type="lifespan.shutdown.complete"))
"""
DJANGO = """
import os
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["shop.test"])
urlpatterns = [path("", lambda request: HttpResponse(f"{request.get_host()} {os.getpid()}"))]
wsgi = get_wsgi_application()
"""
TWO_SERVERS = """
import asyncio, uvicorn

async def main():
    other = uvicorn.Server(uvicorn.Config(wsgi, uds="other", interface="wsgi", ws="none"))
    running = asyncio.create_task(other.serve())
    while not other.started:
        await asyncio.sleep(0.01)
    await uvicorn.Server(uvicorn.Config(asgi, port=port, ws="none")).serve()
    await running

asyncio.run(main())
"""
GUNICORN = "gunicorn --bind=127.0.0.1:{port} --timeout=120"
COMMANDS = {
    "sync": f"{GUNICORN} -c hook.py application:wsgi",
    "reuse-port": f"{GUNICORN} -c hook.py --reuse-port application:wsgi",
    "asgi": f"{GUNICORN} -c hook.py -k asgi application:asgi",
    "uvicorn-worker": f"{GUNICORN} -c hook.py -k uvicorn_worker.UvicornWorker application:asgi",
    "lifespan": f"{GUNICORN} -k uvicorn_worker.UvicornWorker application:asgi",
    "script": "application",
    "uvicorn": "uvicorn --port={port} --ws=none application:asgi",
}
PACKAGES = {"uvicorn-worker": ["uvicorn", "uvicorn_worker"], "script": ["uvicorn"]}
"""The packages to copy, if they are not just the one that the command runs."""
PATTERNS = {
    "lifespan": r"(self|config)\.lifespan\b",
    "handle_term": r"\bhandle(?=_(term|chld|%s))",
    "stop": r"(self\.|def |_server\.)stop\b",
    "worker_class": r"self\.worker_class\b",
    "cfg.set": r"cfg\.set\b|def set(?=\(self, name)",
    "cfg.address": r"(cfg\.|conf\.|def )address\b",
    "wsgi": r"self\.wsgi\b",
    "asgi": r"(self|worker)\.asgi\b",
    "config": r"self\.config\b",
    "config.load": r"config\.load\b|(?<=    def )load(?=\(self\) ->)",
    "Server": r"(?<!\.)\bServer\b",
    "log": r"(\.|def )log\b",
    "pid": r"(self|worker)\.pid\b",
}
"""What to rename for the names that also mean something else in the package, or that the package builds at run time."""

NO_DRAIN = "without a drain"
EARLY_EXIT = "before the drain"
NO_GUARD = "are not refused"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=1)) as cluster:
        yield cluster.addresses["n1"].url


def copy_with_rename(packages, name, directory):
    pattern = re.compile(PATTERNS.get(name, rf"\b{name}\b"))
    is_renamed = False
    for package in packages:
        if not (directory / package).exists():
            shutil.copytree(Path(find_spec(package).origin).parent, directory / package)
        for path in (directory / package).rglob("*.py"):
            text, count = pattern.subn(r"\g<0>_renamed__", path.read_text("utf-8"))
            if count:
                path.write_text(text, "utf-8")
                is_renamed = True
    assert is_renamed


@pytest.fixture
def serve(node, service, tmp_path):
    """Runs a server without the given names. It must register, and after the block unregister and exit on SIGTERM."""

    @contextmanager
    def serving(kind, *names, application=APPLICATION):
        (port,) = free_ports(1)
        url = f"http://127.0.0.1:{port}/"
        command = COMMANDS[kind].format(port=port).split()
        packages = PACKAGES.get(kind, command[:1])
        for name in names:
            copy_with_rename(packages, name, tmp_path)
        (tmp_path / "application.py").write_text(application)
        if "hook.py" in command:
            (tmp_path / "hook.py").write_text(CONFIGURATION)
        variables = {"ARTEMIS_SERVERS": node, "SERVICE": service, "PORT": str(port)}
        with ArtemisClient([node]) as client, python_module(tmp_path, variables, *command) as process:
            until(lambda: client.lookup(service).instances or process.poll() is not None)
            assert [each.url for each in client.lookup(service).instances] == [url]
            assert until(lambda: get(url), ignoring=httpx.ConnectError).status_code == 200
            yield process, url
            process.terminate()
            assert process.wait(60) in (0, -signal.SIGTERM)
            assert not client.lookup(service).instances
        assert "Traceback" not in (tmp_path / "log").read_text()

    return serving


def get(url, headers=None):
    return httpx.get(url, headers=headers, timeout=60, verify=False)  # loading the CAs would take longer than the call


def refuses_misdirected_calls(url):
    return get(url, {TARGET_HEADER: f"other {httpx.URL(url).netloc.decode()}"}).status_code == 421


def warnings(directory):
    return re.findall(r"artemis\.client WARNING (.*)", (directory / "log").read_text())


@pytest.mark.ci_sample(10)
@pytest.mark.parametrize(
    ("kind", "name", "loss"),
    [
        # One check covers all internals of the master, so CI has only the case of the next line.
        *[
            pytest.param("sync", name, NO_DRAIN, marks=pytest.mark.repetition)
            for name in ARBITER_INTERNALS
            if name != "cfg.address"
        ],
        ("reuse-port", "cfg.address", NO_DRAIN),
        ("sync", "cfg", "ALLOWED_HOSTS"),
        ("sync", "SyncWorker", "accept calls to other services"),
        ("sync", "handle_exit", EARLY_EXIT),
        ("sync", "notify", "as soon as the application is imported"),
        ("sync", "wsgi", NO_GUARD),
        ("asgi", "handle_exit_signal", EARLY_EXIT),
        ("asgi", "asgi", NO_GUARD),
        ("uvicorn-worker", "config.load", NO_GUARD),
        ("uvicorn-worker", "on_tick", NO_DRAIN),
        ("uvicorn", "on_tick", NO_DRAIN),
        ("uvicorn", "started", NO_DRAIN),
        ("uvicorn", "should_exit", NO_DRAIN),
        ("uvicorn", "Server", NO_DRAIN),
        ("uvicorn", "self", NO_DRAIN),
        ("uvicorn", "servers", "its sockets cannot be told"),
        ("uvicorn", "_captured_signals", "SIGINT"),
        ("uvicorn", "config", NO_GUARD),
        ("uvicorn", "loaded_app", NO_GUARD),
    ],
)
def test_a_server_without_an_internal_registers_and_warns_once(serve, tmp_path, kind, name, loss):
    with serve(kind, name) as (_, url):
        is_guarded = refuses_misdirected_calls(url)
    (warning,) = warnings(tmp_path)
    assert {"self": "cannot be found", "SyncWorker": "class sync"}.get(name, name) in warning
    assert loss in warning
    assert is_guarded != bool(re.search("(not|neither) refuse|accept calls", warning))


@pytest.mark.ci_sample(3)
@pytest.mark.parametrize(
    ("kind", "names"),
    [
        *[(kind, "") for kind in ("sync", "asgi", "uvicorn-worker", "uvicorn")],
        ("sync", "is_ssl pid ppid worker_class_str"),
        ("uvicorn", "__version__"),
    ],
)
def test_a_server_with_all_that_the_adapter_needs_gets_no_warning(serve, tmp_path, kind, names):
    with serve(kind, *names.split()) as (_, url):
        assert refuses_misdirected_calls(url)
    assert warnings(tmp_path) == []


@pytest.mark.parametrize("names", [[], ["lifespan"]])
def test_two_servers_on_one_event_loop_are_told_apart_or_cause_a_warning(serve, tmp_path, names):
    with serve("script", *names, application=APPLICATION + TWO_SERVERS) as (_, url):
        assert refuses_misdirected_calls(url) != bool(names)
    assert ["cannot be found" in warning for warning in warnings(tmp_path)] == [True] * len(names)


def test_a_lifespan_recognizes_a_reload_without_gunicorns_environment_variable(serve, tmp_path, node, service):
    holds_successor = "import time\nwhile os.path.exists('hold'): time.sleep(0.05)"
    log = tmp_path / "log"
    with serve("lifespan", "SERVER_SOFTWARE", application=APPLICATION + holds_successor) as (process, url):
        (tmp_path / "hold").touch()
        process.send_signal(signal.SIGHUP)
        until(lambda: "Finished server process" in log.read_text())
        with ArtemisClient([node]) as client:
            assert client.lookup(service).instances
        (tmp_path / "hold").unlink()
        assert get(url).text == "served"
    assert warnings(tmp_path) == []


def test_django_accepts_calls_by_name_under_an_unpatched_arbiter_also_after_a_reload(serve):
    with serve("sync", "spawn_worker", application=DJANGO) as (process, url):
        first_worker = get(url).text
        process.send_signal(signal.SIGHUP)
        until(lambda: get(url).raise_for_status().text != first_worker)

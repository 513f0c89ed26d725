"""Each supported web server through each way to start, reload, hand over and stop, while it is called by name.

A control without the adapter takes the same steps at the same time. The adapter must not change how a server ends.
"""

import os
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

import httpx
import pytest

from artemis.client import ArtemisClient, Instance, ServiceTransport
from artemis.client.adapters.targets import TARGET_HEADER
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.deployments import DRAIN_S, Deployment, Kind, accepts
from tests.support.processes import signal_unless_gone
from tests.support.programs import nginx_command, running
from tools.releases import uv

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

UVICORN_WORKER = "uvicorn_worker.UvicornWorker"
KINDS = {
    "gunicorn": Kind("gunicorn", worker="sync", has_hook=True),
    "gunicorn-21": Kind("gunicorn", "21.0.1", worker="sync", has_hook=True),
    "gunicorn-gthread": Kind("gunicorn", worker="gthread", has_hook=True),
    "gunicorn-gevent": Kind("gunicorn", worker="gevent", has_hook=True),
    "gunicorn-asgi": Kind("gunicorn", worker="asgi", has_hook=True),
    "gunicorn-uvicorn": Kind("gunicorn", worker=UVICORN_WORKER, has_hook=True),
    "gunicorn-lifespan": Kind("gunicorn", worker=UVICORN_WORKER),
    "uvicorn": Kind("uvicorn", workers=1),
    "uvicorn-0.28": Kind("uvicorn", "0.28.0", workers=1),
    "uvicorn-workers": Kind("uvicorn"),
    "uvicorn-0.35-workers": Kind("uvicorn", "0.35.0"),  # a reload stops each worker before it starts the successor
    "uvicorn-0.29-workers": Kind("uvicorn", "0.29.0"),  # it cannot reload, and stops one worker after the other
}
NGINX = """
upstream servers {{ server unix:{directory}/new max_fails=0; server unix:{directory}/old max_fails=0 backup; }}
server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://servers; }} }}
"""
SHARED_NGINX = """
server {{
    listen 127.0.0.1:{port};
    location / {{ auth_request /check; proxy_pass http://127.0.0.1:{orders}; }}
    location /login {{ proxy_pass http://127.0.0.1:{auth}/; }}
    location /check {{
        proxy_pass http://127.0.0.1:{auth}/;
        proxy_method POST;
        proxy_pass_request_body off;
        proxy_set_header Content-Length 0;
    }}
}}
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=1)) as cluster:
        yield cluster.addresses["n1"].url


@pytest.fixture(scope="module")
def install(tmp_path_factory):
    """Returns a directory with one package, for ``PYTHONPATH``."""

    @cache
    def installed(requirement):
        directory = tmp_path_factory.mktemp("package")
        uv("pip", "install", "--python", sys.executable, "--no-deps", "--target", directory, requirement)
        return str(directory)

    return installed


def expect(site, *history):
    """Wait until the adapter has published exactly these states."""
    if site.has_adapter:
        until(site.history, equals=list(history))


def started(site, **options):
    server = site.start(**options)
    site.begin_load()
    expect(site, "1")
    return server


@contextmanager
def slow_import(server, release):
    """Install a release whose import lasts until the end of the block."""
    server.set_release(release)
    (server.directory / "hold").touch()
    yield
    (server.directory / "hold").unlink()


def terminate(site, server, send=os.kill):
    """Stop the last server at the address. It is unlisted first, and its workers then serve the whole drain."""

    def has_exited():
        assert accepts(site.port) or not site.listed(), "a closed port is listed"
        return server.process.poll() is not None

    workers = server.pids("importing")
    signalled_at = time.monotonic()
    send(server.process.pid, signal.SIGTERM)
    until(has_exited, seconds=25)  # less than Gunicorn's graceful timeout
    if site.has_adapter:
        assert time.monotonic() - signalled_at >= DRAIN_S
        assert (site.listed(), server.pids("importing")) == ([], workers)


def stop(site, send=os.kill):
    server = started(site)
    # sse-starlette ends its streams when it sees that uvicorn exits, which it cannot before version 0.29.
    if site.kind.runs_uvicorn and site.kind.version != "0.28.0":
        site.enter_context(httpx.stream("GET", f"{site.url}events", timeout=60, trust_env=False))
    terminate(site, server, send)
    expect(site, "1", "unlisted")


def stop_while_streaming(site, send=os.kill):
    """Streams of one second stay whole during the drain, of all the server's names. The control has no drain."""

    def stream():
        return httpx.get(f"{site.url}short-events", timeout=60, trust_env=False).text

    site.variables["DRAIN_S"] = "8"
    server = started(site, names=[site.service, f"{site.service}-alias"][: 1 if site.kind.has_hook else 2])
    site.end_load()
    site.enter_context(httpx.stream("GET", f"{site.url}events", timeout=60, trust_env=False))
    assert "last" in stream()
    send(server.process.pid, signal.SIGTERM)
    if site.has_adapter:
        until(lambda: site.listed() + list(site.client.lookup(f"{site.service}-alias").instances), equals=[])
        assert ["last" in stream() for _ in range(2)] == [True, True]
    server.process.wait(30)  # although the endless stream is open


def stop_with_own_handler(site):
    """The application has a handler for SIGTERM, which exits at once."""
    site.variables["OWN_HANDLER"] = "1"
    terminate(site, started(site))


def interrupt(site):
    server = started(site)
    site.end_load()  # Ctrl+C has no drain
    os.killpg(server.process.pid, signal.SIGINT)
    server.process.wait(60)
    expect(site, "1", "unlisted")


def reload(site):
    server = started(site)
    with slow_import(server, "2"):
        server.process.send_signal(signal.SIGHUP)
        # Where the server allows it, all old workers exit before a new one serves.
        importing = 3 if site.kind == KINDS["uvicorn-workers"] else 4
        until(lambda: len(server.pids("importing")) >= importing)
        expect(site, "1")
    server.until_started(generations=2)
    site.until_called("2")
    expect(site, "1", "2")
    terminate(site, server)


def stop_one_worker(site):
    server = started(site)
    os.kill(min(server.pids("started")), signal.SIGTERM)
    until(lambda: len(server.pids("started")) == 3, seconds=100)
    site.until_called("1")
    expect(site, "1")
    terminate(site, server)


def upgrade(site, number=signal.SIGTERM, release="2"):
    """SIGUSR2, and a signal to the old master while the new one imports."""
    old = started(site)
    with slow_import(old, release):
        old.process.send_signal(signal.SIGUSR2)
        until(lambda: len(old.pids("importing")) == 4)
        new_pid = int(old.read("pid.2"))
        old.process.send_signal(number)
        until(lambda: old.process.poll() is not None or "Serving until" in old.read("log"), seconds=100)
        expect(site, "1")
    if release == "broken":
        until(partial(has_exited_after_failed_boot, old, new_pid), seconds=25)
        expect(site, "1", "unlisted")
        return
    old.process.wait(25)
    old.until_started(generations=2)
    site.until_called("2")
    expect(site, "1", "2")
    os.kill(new_pid, signal.SIGTERM)
    until(lambda: not accepts(site.port))
    expect(site, "1", "2", "unlisted")


def has_exited_after_failed_boot(old, new_pid):
    """Whether the old master has exited, which waits for the new one.

    If two workers fail to boot at once, Gunicorn 21 reaps only one, and waits for the other for its whole graceful
    timeout. Another SIGCHLD ends that wait.
    """
    if old.process.poll() is not None:
        return True
    signal_unless_gone(new_pid, signal.SIGCHLD)
    return False


def fail_upgrade(site):
    old = started(site)
    old.set_release("broken")
    old.process.send_signal(signal.SIGUSR2)
    until(lambda: "Worker failed to boot" in old.read("log"))
    site.until_called("1")
    expect(site, "1")
    terminate(site, old)


def switch_behind_nginx(site):
    """Two servers on Unix sockets register the port of one nginx."""
    directory = Path(site.enter_context(tempfile.TemporaryDirectory()))  # the path of a socket must be short
    site.enter_context(running(directory, *nginx_command(directory, NGINX.format(directory=directory, port=site.port))))
    until(lambda: accepts(site.port))
    old = started(site, listen=directory / "old")
    new = site.start(listen=directory / "new", release="2")
    expect(site, "1", "2")
    old.process.terminate()
    old.process.wait(60)
    site.until_called("2")
    expect(site, "1", "2")
    terminate(site, new)


def share_nginx(site):
    """Two services register the port of one nginx, which asks the second to authorize each call to the first."""
    directory = Path(site.enter_context(tempfile.TemporaryDirectory()))
    ports = {"orders": site.other_port, "auth": site.third_port}
    site.enter_context(running(directory, *nginx_command(directory, SHARED_NGINX.format(port=site.port, **ports))))
    until(lambda: accepts(site.port))
    auth = site.start(listen=ports["auth"], release="auth", names=[f"{site.service}-auth"])
    until(lambda: accepts(ports["auth"]))
    server = started(site, listen=ports["orders"])
    site.end_load()
    if site.has_adapter:
        until(lambda: site.client.lookup(f"{site.service}-auth").instances)
    with httpx.Client(transport=ServiceTransport(site.client), timeout=60) as http:
        assert {http.post(f"http://{site.service}/login").text for _ in range(2)} == {"peer", "auth"}
        if site.has_adapter:  # version 0.6.0 has published targets for a proxy's port
            assert http.post(site.url, headers={TARGET_HEADER: f"{site.service} 127.0.0.1:{site.port}"}).text == "1"
    for each in server, auth:
        each.process.terminate()
        each.process.wait(60)


def listen_elsewhere(site):
    """The new release registers the port of the old one."""
    old = started(site)
    new = site.start(listen=site.other_port, release="2")
    if site.has_adapter:
        until(lambda: f"port {site.port} belongs to another server" in new.read("log"))
    terminate(site, old)
    new.process.terminate()
    new.process.wait(60)
    expect(site, "1", "unlisted")


def reuse_address(site):
    """After a crash, another service with three names starts at the address, which is still listed."""
    old = started(site)
    site.end_load()
    os.killpg(old.process.pid, signal.SIGKILL)
    old.process.wait()
    until(lambda: not accepts(site.port))
    names = [f"{site.service}-{name}" for name in ("billing", "invoices", "alias")]
    site.start(release="billing", names=names[:2])
    site.client.register(Instance(service_id=names[2], instance_id="1", url=site.url))
    until(lambda: accepts(site.port))
    with httpx.Client(transport=ServiceTransport(site.client), timeout=60) as http:
        bodies = [b"large-%d" % number + b" " * 5_000_000 for number in range(2)]
        handlers = {http.post(f"http://{site.service}/", content=body).text for body in bodies}
        if site.has_adapter:
            assert handlers == {"peer"}
            until(lambda: all(site.client.lookup(name).instances for name in names))
            assert {http.post(f"http://{name}/").text for name in names} == {"billing"}
            assert http.post(site.url, headers={TARGET_HEADER: "gateway 127.0.0.1:1"}).text == "billing"
        else:
            assert handlers == {"peer", "billing"}


HOOKS = [name for name, kind in KINDS.items() if kind.has_hook]
GUNICORNS = [*HOOKS, "gunicorn-lifespan"]
SUPERVISED = [*GUNICORNS, "uvicorn-workers", "uvicorn-0.35-workers"]
STREAMING = ["uvicorn", "uvicorn-workers", "uvicorn-0.35-workers", "gunicorn-lifespan", "gunicorn-uvicorn"]
SEQUENCES = {
    "stop": (stop, KINDS, ["uvicorn-workers"]),
    "stop-all": (partial(stop, send=os.killpg), KINDS, ["gunicorn-gthread"]),
    "streams": (stop_while_streaming, STREAMING, ["uvicorn"]),
    "streams-stop-all": (partial(stop_while_streaming, send=os.killpg), STREAMING, ["gunicorn-uvicorn"]),
    "own-handler": (stop_with_own_handler, ["uvicorn", "uvicorn-workers", "gunicorn-lifespan"], ["uvicorn"]),
    "interrupt": (interrupt, KINDS, ["uvicorn"]),
    "reload": (reload, SUPERVISED, ["gunicorn-21", "uvicorn-0.35-workers"]),
    "stop-one-worker": (stop_one_worker, SUPERVISED, ["gunicorn-gevent"]),
    "upgrade": (upgrade, GUNICORNS, ["gunicorn-lifespan"]),
    "upgrade-and-quit": (partial(upgrade, number=signal.SIGQUIT), ["gunicorn", "gunicorn-21"], ["gunicorn"]),
    "failed-upgrade-and-stop": (partial(upgrade, release="broken"), HOOKS, ["gunicorn"]),
    "failed-upgrade": (fail_upgrade, GUNICORNS, ["gunicorn"]),
    "nginx": (switch_behind_nginx, KINDS, ["gunicorn"]),
    "shared-nginx": (share_nginx, KINDS, ["uvicorn"]),
    "wrong-port": (listen_elsewhere, KINDS, ["gunicorn"]),
    "reused-address": (reuse_address, KINDS, ["gunicorn-asgi"]),
}
"""The steps of each sequence, the servers that support it, and those that CI runs it with. CI has every worker."""
CASES = [
    pytest.param(sequence, name, marks=() if name in in_ci else pytest.mark.repetition)
    for sequence, (_, names, in_ci) in SEQUENCES.items()
    for name in names
]


def may_reset_connections(sequence, kind):
    """Whether a worker closes connections while its address has to stay listed, as it does without the adapter."""
    if sequence in ("reload", "stop-one-worker", "upgrade"):
        return kind.worker != "sync"
    return kind == KINDS["uvicorn-0.29-workers"]


@pytest.mark.needs("nginx")
@pytest.mark.parametrize(("sequence", "name"), CASES)
def test_a_server_loses_no_call_and_ends_like_its_control(
    sequence, name, node, install, service, tmp_path, record_property
):
    def run(deployment):
        with deployment:
            SEQUENCES[sequence][0](deployment)
            deployment.end_load()
        label = "adapter" if deployment.has_adapter else "control"
        record_property(label, f"{len(deployment.errors)} failed, {len(deployment.succeeded)} succeeded")

    kind = KINDS[name]
    packages = [install("sse-starlette==5.0.0")]
    if kind.version:
        packages.append(install(f"{kind.program}=={kind.version}"))
    variables = {"ARTEMIS_SERVERS": node, "PYTHONPATH": os.pathsep.join(packages)}
    with ArtemisClient([node]) as client, ThreadPoolExecutor(2) as pool:
        # Not in the pool, because two threads could be given the same free port.
        site = Deployment(kind, tmp_path / "adapter", variables, client, service, has_adapter=True)
        control = Deployment(kind, tmp_path / "control", variables, client, f"{service}-control", has_adapter=False)
        list(pool.map(run, [site, control]))

    assert [each.process.returncode for each in site.servers] == [each.process.returncode for each in control.servers]
    assert len(site.handled()) == len(set(site.handled()))
    if sequence == "upgrade-and-quit":
        assert len(site.errors) <= 2  # SIGQUIT aborts the request that each worker is handling
    elif may_reset_connections(sequence, kind):
        assert all(isinstance(each, httpx.NetworkError | httpx.RemoteProtocolError) for each in site.errors)
        assert len(site.errors) <= 4  # one for each caller and old worker
    else:
        assert site.errors == []

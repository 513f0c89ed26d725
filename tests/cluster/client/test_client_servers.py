"""The Python client in the process models of real servers: Gunicorn, uvicorn, Celery and gevent."""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress

import httpx
import pytest
import trustme

from artemis.client import ArtemisClient, Instance, ServiceTransport
from jepsen_lite.cluster import READY_S, Cluster, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.applications import python_module
from tests.support.client_tls import server_side
from tests.support.fake_cluster import FakeCluster
from tests.support.forks import holds_in_child
from tests.support.socket_cluster import serving

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PRELUDE = """
import json, os, time
from artemis.client import *
URL, SERVICE, PORT = os.environ["REGISTRY"], os.environ["SERVICE"], os.environ["PORT"]
"""
PATCH = "from gevent import monkey; monkey.patch_all()\n"


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=1)) as cluster:
        yield cluster.addresses["n1"].url


@pytest.fixture
def client(url):
    with ArtemisClient([url]) as opened:
        yield opened


@pytest.fixture
def port():
    return free_ports(1)[0]


@pytest.fixture
def run(tmp_path, url, service, port):
    """``run(source, *arguments)`` runs ``python -m`` with the module ``application``."""

    def running(source, *arguments):
        (tmp_path / "application.py").write_text(source)
        return python_module(tmp_path, {"REGISTRY": url, "SERVICE": service, "PORT": str(port)}, *arguments)

    return running


def callee(service, name, **fields):
    return Instance(service_id=service, instance_id=name, url=f"http://{name}.test/", **fields)


CELERY = """
from celery import Celery
from celery.signals import worker_ready

folders = {"data_folder_in": "queue", "data_folder_out": "queue", "control_folder": "control"}
app = Celery("application", broker="filesystem://", broker_transport_options=folders)
client = ArtemisClient([URL])
callee = client.follow(SERVICE)
settings = client.keys.follow(f"{SERVICE}/")

@worker_ready.connect
def ready(**_):
    open("ready", "w").close()

@app.task
def call():
    seen = [callee.pick().url, settings["color"].value.decode(), callee.stale, settings.stale]
    with open(f"seen-{os.getpid()}", "a") as file:
        print(json.dumps(seen), file=file)
    while len([name for name in os.listdir() if name.startswith("seen-")]) < 4:  # so that each worker gets one
        time.sleep(0.05)
"""


def test_the_first_task_of_each_celery_worker_gets_current_data(run, client, service, tmp_path):
    (tmp_path / "queue").mkdir()
    old = client.register(callee(service, "old"))
    client.keys.put(f"{service}/color", "blue")
    options = ["-c4", "--without-mingle", "--without-gossip", "--without-heartbeat"]
    with run(PRELUDE + CELERY, "celery", "-A", "application", "worker", *options):
        until((tmp_path / "ready").exists)
        client.register(callee(service, "new"))
        old.unregister()
        client.keys.put(f"{service}/color", "green")
        send = "import application as a; [a.call.delay() for _ in range(4)]; a.client.close()"
        environment = {**os.environ, "REGISTRY": client.members()[0].url, "SERVICE": service, "PORT": ""}
        subprocess.run([sys.executable, "-c", send], cwd=tmp_path, env=environment, check=True, timeout=120)
        until(lambda: sum(bool(path.read_text()) for path in tmp_path.glob("seen-*")) == 4)
    for path in tmp_path.glob("seen-*"):
        assert json.loads(path.read_text()) == ["http://new.test/", "green", False, False]


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("rule", [None, "canary"])
def test_workers_that_pick_only_once_reach_every_instance(client, service, rule):
    """As with Celery's ``--max-tasks-per-child=1``."""
    groups = {"a": "stable", "b": "stable", "c": "next"}
    client.register_all([callee(service, name, group_id=group) for name, group in groups.items()])
    canary = {"service_id": service, "rule": "canary", "canary": {"group_id": "next", "percent": 50}}
    client.request("/api/rules/set", body={**canary, "by": "ann", "reason": "version 2"})
    view = client.follow(service)
    assert {view.pick(rule=rule).instance_id for _ in range(4)} == set(groups)

    def worker_picks(name):
        return holds_in_child(lambda: view.pick(rule=rule).instance_id == name)

    for name in groups:
        assert any(worker_picks(name) for _ in range(80)), name  # fails by chance once in 10 ** 10 runs


WSGI = """
client = ArtemisClient([URL])
callee = client.follow(SERVICE)
settings = client.keys.follow(f"{SERVICE}/")
own = client.register(Instance(service_id=f"{SERVICE}-master", instance_id="1", url="http://a/"), ttl_ms=3000)
note = lambda: open(f"deposed-in-{os.getpid()}", "w").close()
campaign = client.campaign(own, on_deposed=note, ttl_ms=3000)
while not campaign.is_primary:
    time.sleep(0.01)
time.sleep(0.3)  # the stream is opened after 0.1 s

def app(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps([os.getpid(), len(callee.instances), len(settings), callee.stale or settings.stale]).encode()]
"""


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(
    ("worker", "patch"), [("gevent", PATCH), ("gevent", ""), ("gthread", ""), ("sync", "")], ids=lambda each: each[:7]
)
def test_every_preloaded_gunicorn_worker_sees_every_change(run, client, service, port, tmp_path, worker, patch):
    seen = {}

    def all_see(count):
        with suppress(httpx.TransportError):
            pid, *state = httpx.get(f"http://127.0.0.1:{port}/", trust_env=False, timeout=READY_S).json()
            seen[pid] = state
            if state == [count, count, False] and len(seen) < 4 and pid not in paused:
                # Otherwise the kernel may give every connection to the same worker.
                os.kill(pid, signal.SIGSTOP)
                paused.add(pid)
        return list(seen.values()) == [[count, count, False]] * 4

    def look_at_all(count):
        seen.clear()
        until(lambda: all_see(count), f"all workers see {count}")
        while paused:
            os.kill(paused.pop(), signal.SIGCONT)

    def last_renewal():
        (row,) = client.request("/api/instances", {"service": f"{service}-master"}).content["instances"]
        return row["renewed_at"]

    paused = set()
    options = [f"--bind=127.0.0.1:{port}", "--preload", "--workers=4", f"--worker-class={worker}", "--timeout=120"]
    with run(patch + PRELUDE + WSGI, "gunicorn", *options, "application:app") as master:
        for begin in (0, 12):  # the first changes come before the workers' first read, and the others after it
            if not begin:
                until(lambda: (tmp_path / "log").read_text().count("Booting worker") == 4)
            for number in range(begin, begin + 12):
                client.register(callee(service, f"i{number}"))
                client.keys.put(f"{service}/k{number}", "")
            look_at_all(begin + 12)
        # The registration and the campaign are the master's alone: no worker renews them or runs their callbacks.
        renewed_at = last_renewal()
        until(lambda: last_renewal() > renewed_at + 3000, "the master renews its registration")
        master.send_signal(signal.SIGSTOP)
        until(lambda: client.lookup(f"{service}-master").instances, equals=())
    assert {path.name for path in tmp_path.glob("deposed-in-*")} <= {f"deposed-in-{master.pid}"}
    assert "Traceback" not in (tmp_path / "log").read_text()


PATCH_ORDERS = """
import os, ssl, sys, time
order, url, ca = sys.argv[1:]

def patch_at(*steps, **options):
    if order in steps:
        from gevent import monkey
        monkey.patch_all(**options)

patch_at("first")
patch_at("without threads", thread=False)
from artemis.client import *
patch_at("after the import")
client = ArtemisClient([url], verify=ssl.create_default_context(cafile=ca) if order == "after an SSLContext" else ca)
patch_at("after the constructor", "after an SSLContext")
try:
    client.lookup("orders")
    patch_at("after a lookup")
    if order == "after a thread":
        # The heartbeat thread is idle. What gevent does to a thread that is running is not predictable.
        client.register(Instance(service_id="other", instance_id="1", url="u"), ttl_ms=600_000)
        while not client._parts.leases._is_idle.is_set():
            time.sleep(0.01)
    patch_at("after a thread")
    orders = client.follow("orders")
    registration = client.register(Instance(service_id="orders", instance_id="1", url="u"), ttl_ms=1000)
    first = registration.last_renewed
    while not orders.instances or registration.last_renewed == first:
        time.sleep(0.01)
    registration.unregister()
    client.lookup("orders")
    print("works")
except ArtemisError as exc:
    print(exc)
client.close()
"""


@pytest.mark.ci_sample(3)
@pytest.mark.parametrize(
    ("order", "output"),
    [
        *[(order, "works") for order in ("first", "without threads", "after the import", "after the constructor")],
        ("after a lookup", "works"),
        ("after a thread", "works"),
        ("after an SSLContext", "verify: is an SSLContext from before gevent patched the standard library; patch"),
    ],
)
def test_each_order_of_patching_works_or_says_why_not(tmp_path, order, output):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with serving(FakeCluster(), tls=server_side(authority)) as address:
        command = [sys.executable, "-c", PATCH_ORDERS, order, address, str(tmp_path / "ca.pem")]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout[: len(output)]) == (0, output), done.stderr
    assert order == "after a thread" or "Traceback" not in done.stderr


CALLBACKS = """
import subprocess, threading
told = threading.Event()

def on_lost(registration):
    subprocess.run(["true"], check=True)  # gevent allows that only in the main thread
    told.set()

with ArtemisClient([URL]) as client:
    instance = Instance(service_id=SERVICE, instance_id="1", url="http://a/")
    client.register(instance, ttl_ms=1000, wait=False, on_lease_lost=on_lost).wait()
    client.request("/api/registry/unregister.json", body={"instances": [instance.to_dict()]})
    assert told.wait(60)
    while not client.lookup(SERVICE).instances:
        time.sleep(0.01)

descriptors = len(os.listdir("/proc/self/fd"))
for _ in range(10):
    with client:
        client.register(instance, wait=False).wait()
while len(os.listdir("/proc/self/fd")) > descriptors:  # each heartbeat thread has had an event loop of its own
    time.sleep(0.01)
"""


def test_under_gevent_callbacks_run_in_the_applications_thread_and_nothing_leaks(run, client, service, tmp_path):
    with run(PATCH + PRELUDE + CALLBACKS, "application") as process:
        assert process.wait(120) == 0
    # On a busy machine, an attempt to register that has timed out may arrive last, and then has to expire.
    until(lambda: client.lookup(service).instances, equals=())
    assert "Traceback" not in (tmp_path / "log").read_text()


CLOSE_IN_HANDLER = """
import signal, sys
client = ArtemisClient([URL])
client.register(Instance(service_id=SERVICE, instance_id="1", url="http://a/"), ttl_ms=600_000)
client.lock(SERVICE, ttl_ms=600_000).acquire()
open("registered", "w").close()

def on_signal(*_):
    client.close()
    if sys.argv[1] != "continues":
        sys.exit(0)

signal.signal(signal.SIGALRM, on_signal)
signal.alarm(1)
try:
    time.sleep(600)
finally:
    if sys.argv[1] == "yields and exits":
        time.sleep(0)
"""


@pytest.mark.parametrize("then", ["exits", "yields and exits", "continues"])
def test_under_gevent_a_signal_handler_closes_the_client(run, client, service, tmp_path, then):
    with run(PATCH + PRELUDE + CLOSE_IN_HANDLER, "application", then) as process:
        if then != "continues":
            assert process.wait(120) == 0
        until((tmp_path / "registered").exists)
        until(lambda: client.lookup(service).instances, equals=())
        assert client.request("/api/locks", {"name": service}).content["locks"] == []
    assert "Traceback" not in (tmp_path / "log").read_text()


ASGI = """
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from artemis.client.asgi import lifespan

time.sleep(2)  # imports
instance = Instance(service_id=SERVICE, instance_id="host-1", url=f"http://127.0.0.1:{PORT}/")
app = Starlette(
    routes=[Route("/", lambda request: PlainTextResponse(str(os.getpid())))],
    lifespan=lifespan(AsyncArtemisClient([URL]), instance, drain_s=DRAIN_S, ttl_ms=120_000),
)
"""
HIDDEN_MASTER = """
from artemis.client.adapters import supervisor
supervisor.Supervisor._shared_sockets = lambda self: set()  # as if the master belonged to another user
"""
GUNICORN = ["gunicorn", "--worker-class=uvicorn_worker.UvicornWorker", "--bind=127.0.0.1:{port}", "application:app"]
# uvicorn may wait out the whole timeout of its health check before it replaces a worker that has exited.
UVICORN = ["uvicorn", "--host=127.0.0.1", "--port={port}", "--timeout-worker-healthcheck=10", "application:app"]


class Caller(threading.Thread):
    """Calls the service by name without a pause, and notes which workers have responded."""

    def __init__(self, client, service):
        super().__init__()
        self.http = httpx.Client(transport=ServiceTransport(client), timeout=120, headers={"connection": "close"})
        self.service = service
        self.workers = set()
        self.unlisted = []
        self.is_done = False

    def run(self):
        with self.http:
            while not self.is_done:
                try:
                    self.workers.add(self.http.get(f"http://{self.service}/").text)
                except httpx.ConnectError as exc:
                    self.unlisted.append(str(exc))
                except httpx.TransportError:
                    pass  # an exiting worker resets the connections that it has just accepted
                time.sleep(0.02)


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize(
    ("command", "workers", "extra"),
    [
        pytest.param(GUNICORN, 2, "", id="gunicorn-reload"),
        pytest.param(GUNICORN, 1, HIDDEN_MASTER, id="gunicorn-reload-hidden"),
        pytest.param([*GUNICORN, "--reuse-port"], 2, "", id="gunicorn-reload-reuse-port"),
        pytest.param([*GUNICORN, "--max-requests=40"], 1, "", id="gunicorn-max-requests"),
        pytest.param([*UVICORN, "--limit-max-requests=20"], 2, "", id="uvicorn-max-requests"),
    ],
)
def test_an_application_is_listed_while_its_workers_are_replaced(run, client, service, port, command, workers, extra):
    def listed():
        return {each.instance_id.rpartition("-")[2] for each in client.lookup(service).instances}

    def are_replaced():
        now = listed()
        assert now, "no instance is listed"  # the caller may miss that, while its call waits for a new worker
        return caller.workers - first and not now & first

    is_reload = not any("max-requests" in each for each in command)
    arguments = [*(each.format(port=port) for each in command), f"--workers={workers}"]
    with run(PRELUDE + extra + ASGI.replace("DRAIN_S", "0.1"), *arguments) as master:
        until(lambda: len(listed()), equals=workers)
        first = listed()
        caller = Caller(client, service)
        caller.start()
        try:
            if is_reload:
                master.send_signal(signal.SIGHUP)
            until(are_replaced, seconds=100)
        finally:
            caller.is_done = True
            caller.join()
        assert caller.unlisted == []
        if is_reload:
            master.terminate()
            assert master.wait(60) == 0
            assert listed() == set()


def test_a_reload_behind_a_unix_socket_leaves_no_gap_and_no_instance_that_is_pulled_out(run, client, service, port):
    def workers():
        rows = client.request("/api/instances", {"service": service}).content["instances"]
        return {row["instance_id"] for row in rows}

    def reload():
        """Return the smallest number of instances."""
        first = workers()
        counts = []

        def is_replaced():
            counts.append(len(now := workers()))
            return now and not now & first

        master.send_signal(signal.SIGHUP)
        until(is_replaced)
        return min(counts)

    arguments = [each.replace("127.0.0.1:{port}", "unix:socket") for each in GUNICORN]
    proxy = socket.create_server(("127.0.0.1", port))
    with proxy, run(PRELUDE + ASGI.replace("DRAIN_S", "0.1"), *arguments) as master:
        until(workers)
        assert reload() == 1
        client.pull_out(Instance(service_id=service, instance_id="host-1"), by="ann", reason="a test")
        reload()
        assert len(workers()) == 1


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("extra", ["", HIDDEN_MASTER], ids=["visible", "hidden"])
@pytest.mark.parametrize("send", [os.kill, os.killpg], ids=["to the master", "to all"])
def test_a_gunicorn_that_stops_is_unlisted_while_it_still_serves(run, client, service, port, send, extra):
    arguments = [*(each.format(port=port) for each in GUNICORN), "--workers=2", "--graceful-timeout=600"]
    with run(PRELUDE + extra + ASGI.replace("DRAIN_S", "600"), *arguments) as master:
        until(lambda: len(client.lookup(service).instances), equals=2)
        send(master.pid, signal.SIGTERM)
        until(lambda: client.lookup(service).instances, equals=())
        assert httpx.get(f"http://127.0.0.1:{port}/", timeout=60, trust_env=False).is_success

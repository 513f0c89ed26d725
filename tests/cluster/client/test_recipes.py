"""The recipes of ``docs/client.md`` under their real servers: one instance for each address, from serving to drain."""

import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import suppress

import httpx
import pytest
import trustme

from artemis.client import ArtemisClient, WatchBookmark, WatchChanges
from jepsen_lite.cluster import READY_S, Cluster, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support.applications import python_module
from tests.support.paths import ROOT
from tests.support.wrapped_programs import ARTEMIS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RECIPES = dict(re.findall(r"(?ms)^```python\n# (\S+\.py)\n(.*?)^```$", (ROOT / "docs/client.md").read_text("utf-8")))

IMPORT = """
import os, time
open(f"importing-{os.getpid()}", "w").close()
while os.path.exists("hold"):
    time.sleep(0.05)
assert not os.path.exists("broken")
"""
FLASK = f"""{IMPORT}
from flask import Flask
app = Flask(__name__)
app.route("/", methods=["GET", "POST"])(lambda: str(os.getpid()))
"""
DJANGO = f"""{IMPORT}
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["shop.example"], SECRET_KEY="test")
urlpatterns = [path("", lambda request: HttpResponse(str(os.getpid())))]
app = get_wsgi_application()
"""
FASTAPI_ROUTE = 'app.api_route("/", methods=["GET", "POST"])(lambda: os.getpid())\n'
FASTAPI = f"{IMPORT}\nfrom fastapi import FastAPI\napp = FastAPI()\n{FASTAPI_ROUTE}"
PATCH = "from gevent import monkey; monkey.patch_all()\n"
LAUNCH = "import os, sys; os.execv(sys.argv[1], sys.argv[1:])"
UVICORN_WORKER = "--worker-class=uvicorn_worker.UvicornWorker"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), size=1, arguments=["--check-networks=127.0.0.0/8"])
    with checked(cluster):
        yield cluster.addresses["n1"].url.removeprefix("http://")


class Site:
    """A directory with the recipes, adapted to one test's service and port."""

    def __init__(self, directory, node, client, service):
        self.directory = directory
        self.variables = {"ARTEMIS_SERVERS": node}
        self.client = client
        self.service = service
        self.port = free_ports(1)[0]

    def recipe(self, name, arguments=""):
        text = RECIPES[name].replace("8000", str(self.port)).replace("0.0.0.0", "127.0.0.1")
        text = re.sub(r'register\("orders"(.*?)\)', rf'register("{self.service}"\1, {arguments})', text)
        return text.replace("config/orders/", f"config/{self.service}/")

    def gunicorn(self, application, *options, arguments="", prelude=""):
        (self.directory / "gunicorn.conf.py").write_text(prelude + self.recipe("gunicorn.conf.py", arguments))
        (self.directory / "application.py").write_text(application)
        return python_module(self.directory, self.variables, "gunicorn", *options, "application:app")

    def asgi(self, server, *options, arguments="", extra=""):
        source = IMPORT + extra + self.recipe("application.py", arguments) + FASTAPI_ROUTE
        (self.directory / "application.py").write_text(source)
        if server == "gunicorn":
            address = [f"--bind=127.0.0.1:{self.port}", UVICORN_WORKER]
        else:
            address = [f"--port={self.port}", "--timeout-worker-healthcheck=60"]
        return python_module(self.directory, self.variables, server, *address, *options, "application:app")

    def listed(self):
        return [(each.instance_id, each.url) for each in self.client.lookup(self.service).instances]

    def until_listed(self):
        until(self.listed, equals=[(f"{socket.gethostname()}-{self.port}", f"http://127.0.0.1:{self.port}/")])
        return self.client.lookup(self.service).revision

    def changes_since(self, revision):
        found = []
        for event in self.client.watch(self.service, since=revision, wait_s=0.05):
            if isinstance(event, WatchBookmark):
                break
            assert isinstance(event, WatchChanges)
            found += [change.type for change in event.changes]
        return found

    def workers(self):
        return {path.name.removeprefix("importing-") for path in self.directory.glob("importing-*")}

    def serving_worker(self, method="POST"):
        return httpx.request(method, f"http://127.0.0.1:{self.port}/", timeout=60, trust_env=False).text

    def until_replaced(self, workers):
        """Wait until ``workers`` have exited, and another one has responded."""

        def is_replaced():
            with suppress(httpx.TransportError):  # an exiting worker may reset a connection
                is_new = self.serving_worker("GET") not in workers
                return is_new and not any(os.path.exists(f"/proc/{pid}") for pid in workers)

        until(is_replaced, seconds=100)

    @property
    def log(self):
        return (self.directory / "log").read_text()


@pytest.fixture
def site(tmp_path, node, service):
    with ArtemisClient([node]) as client:
        yield Site(tmp_path, node, client, service)


def accepts(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


def check_drain(site, server, send=os.kill):
    """The server, whose drain is long, is unlisted and still serves. A second SIGTERM stops it."""
    send(server.pid, signal.SIGTERM)
    until(site.listed, equals=[])
    assert site.serving_worker().isdigit()
    assert server.poll() is None
    os.killpg(server.pid, signal.SIGTERM)
    assert server.wait(60) in (0, -signal.SIGTERM)
    assert site.listed() == []
    assert "Traceback" not in site.log


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(
    ("application", "options", "prelude"),
    [
        pytest.param(DJANGO, [], "", id="django"),
        pytest.param(FLASK, ["--threads=2", "--reuse-port"], "", id="flask-threads-reuse-port"),
        pytest.param(FLASK, ["--worker-class=gevent"], "", id="flask-gevent"),
        pytest.param(FLASK, ["--worker-class=gevent", "--preload"], PATCH, id="flask-gevent-preload"),
        pytest.param(FASTAPI, [UVICORN_WORKER], "", id="fastapi"),
    ],
)
def test_gunicorn_is_one_instance_that_a_reload_does_not_touch(site, application, options, prelude):
    with site.gunicorn(application, "--workers=2", *options, arguments="drain_s=600", prelude=prelude) as master:
        revision = site.until_listed()
        until(lambda: site.log.count("Booting worker") == 2)
        workers = set(re.findall(r"Booting worker with pid: (\d+)", site.log))
        assert site.serving_worker() in workers
        master.send_signal(signal.SIGHUP)
        site.until_replaced(workers)
        assert site.changes_since(revision) == []
        check_drain(site, master)


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("server", ["hook", "gunicorn", "uvicorn"])
def test_a_release_that_fails_to_import_is_never_listed(site, server):
    (site.directory / "hold").touch()
    (site.directory / "broken").touch()
    revision = site.client.lookup(site.service).revision
    impatient = "import artemis.client.adapters.gunicorn_master as g; g.WARN_AFTER_S = 1\n"
    with site.gunicorn(FLASK, prelude=impatient) if server == "hook" else site.asgi(server) as process:
        until(site.workers)
        if server == "hook":
            until(lambda: "no worker accepts connections" in site.log)
        (site.directory / "hold").unlink()
        assert process.wait(60) != 0
    assert site.changes_since(revision) == []


@pytest.mark.parametrize("is_broken", [False, True])
def test_artemis_run_lists_gunicorn_only_when_a_worker_serves(site, is_broken):
    (site.directory / "application.py").write_text(FLASK)
    (site.directory / "launch.py").write_text(LAUNCH)
    (site.directory / "hold").touch()
    revision = site.client.lookup(site.service).revision
    server = [sys.executable, "-m", "gunicorn", f"--bind=127.0.0.1:{site.port}", "application:app"]
    command = [str(ARTEMIS), "run", site.service, f"--port={site.port}", "--", *server]
    with python_module(site.directory, site.variables, "launch", *command) as process:
        until(site.workers)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(1)  # time to list it too early
        assert site.listed() == []
        if is_broken:
            (site.directory / "broken").touch()
        (site.directory / "hold").unlink()
        if is_broken:
            assert process.wait(60) != 0
            assert site.changes_since(revision) == []
        else:
            site.until_listed()


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("options", [[], ["--preload"]])
def test_django_whose_views_fail_to_import_is_never_listed(site, options):
    (site.directory / "urls.py").write_text("import missing_package")
    revision = site.client.lookup(site.service).revision
    with site.gunicorn(DJANGO.replace("ROOT_URLCONF=__name__", "ROOT_URLCONF='urls'"), *options) as master:
        assert master.wait(60) != 0
    assert "missing_package" in site.log
    assert site.changes_since(revision) == []


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(
    ("has_hook", "name", "typo"),
    [
        (True, "urls.py", "urlpatterns = [pth()]"),
        (False, "urls.py", "urlpatterns = [pth()]"),
        (True, "urls.py", "urlpatterns = ["),
        (True, "application.py", "app = ["),
    ],
)
def test_under_reload_gunicorn_survives_a_typo_and_is_listed_only_without_it(site, has_hook, name, typo):
    def save(name, text):
        (site.directory / name).write_text(text)

    def status():
        assert master.poll() is None
        # The reloader sees only a change after its first look at a file.
        os.utime(site.directory / name)
        with suppress(httpx.TransportError):
            return httpx.get(f"http://127.0.0.1:{site.port}/", headers=host, timeout=60, trust_env=False).status_code

    host = {"host": "shop.example"}
    sources = {
        "application.py": DJANGO.replace("ROOT_URLCONF=__name__", "ROOT_URLCONF='urls'"),
        "urls.py": "from application import urlpatterns",
    }
    site.variables["PYTHONDONTWRITEBYTECODE"] = "1"  # a cache could hide an edit within the same second
    revision = site.client.lookup(site.service).revision
    save("urls.py", typo if name == "urls.py" else sources["urls.py"])
    first = typo if name == "application.py" else sources["application.py"]
    options = ["--reload"] if has_hook else ["--reload", "--config=/dev/null", f"--bind=127.0.0.1:{site.port}"]
    with site.gunicorn(first, *options, arguments="ttl_ms=600_000") as master:
        until(status, equals=500)
        with pytest.raises(subprocess.TimeoutExpired):
            master.wait(1.5)  # time to list it wrongly
        assert site.changes_since(revision) == []
        for text, expected in (sources[name], 200), (typo, 500), (sources[name], 200):
            save(name, text)
            until(status, equals=expected)
            until(lambda: len(site.listed()), equals=int(has_hook and expected == 200))


def test_a_reload_that_fails_to_import_unlists_the_server(site):
    with site.gunicorn(FLASK, arguments="ttl_ms=600_000") as master:
        site.until_listed()
        (site.directory / "broken").touch()
        master.send_signal(signal.SIGHUP)
        assert master.wait(60) != 0
    assert site.listed() == []


def test_a_request_that_waits_for_a_worker_is_served_before_gunicorn_stops(site):
    """A signal to the whole process group, as from systemd, also stops the workers."""
    responses = []
    with site.gunicorn(FLASK, "--timeout=120", "--graceful-timeout=120", arguments="drain_s=0.5") as master:
        site.until_listed()
        (site.directory / "hold").touch()
        (worker,) = site.workers()
        os.kill(int(worker), signal.SIGTERM)
        until(lambda: len(site.workers()) == 2)
        caller = threading.Thread(target=lambda: responses.append(site.serving_worker()))
        caller.start()
        master.terminate()
        until(site.listed, equals=[])
        with pytest.raises(subprocess.TimeoutExpired):
            master.wait(2)
        (site.directory / "hold").unlink()
        caller.join()
        assert master.wait(60) == 0
    assert set(responses) == site.workers() - {worker}


def test_gunicorn_stays_listed_through_an_upgrade_with_sigusr2(site):
    (site.directory / "gunicorn.conf.py").write_text(site.recipe("gunicorn.conf.py", "drain_s=0"))
    (site.directory / "application.py").write_text(FLASK)
    # Gunicorn starts itself again from its command line, which has to be that of its script.
    (site.directory / "launch.py").write_text(LAUNCH)
    script = os.path.join(os.path.dirname(sys.executable), "gunicorn")
    with python_module(site.directory, site.variables, "launch", script, "--pid=pid", "application:app") as old:
        revision = site.until_listed()
        old.send_signal(signal.SIGUSR2)
        until(lambda: site.changes_since(revision))
        new_pid = int((site.directory / "pid.2").read_text())
        old.terminate()
        assert old.wait(60) == 0
        assert site.serving_worker().isdigit()
        assert set(site.changes_since(revision)) == {"change"}
        os.kill(new_pid, signal.SIGTERM)
        until(lambda: not accepts(site.port))
        assert site.listed() == []


def test_a_replaced_gunicorn_is_listed_again_once_its_namesake_is_gone(site):
    with site.gunicorn(FLASK, arguments="ttl_ms=3_000"):
        site.until_listed()
        (own,) = site.client.lookup(site.service).instances
        namesake = site.client.register(own.replace(ip="127.0.0.2", url="http://127.0.0.2:1/"), 3_000)
        registered_at = namesake.last_renewed
        until(lambda: namesake.last_renewed > registered_at + 2)  # the server has tried to renew meanwhile
        assert site.listed() == [(own.instance_id, "http://127.0.0.2:1/")]
        namesake.unregister()
        site.until_listed()


def test_gunicorn_with_tls_has_an_https_url(site):
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(site.directory / "server.pem")
    trusting = ssl.create_default_context()
    authority.configure_trust(trusting)
    with site.gunicorn(FLASK, "--certfile=server.pem"):
        until(site.listed)
        assert httpx.get(site.listed()[0][1], verify=trusting, trust_env=False, timeout=READY_S).text in site.workers()
        assert "Traceback" not in site.log


def test_gunicorn_behind_a_unix_socket_lists_the_port_of_its_proxy(site):
    with site.gunicorn(FLASK, "--bind=unix:socket", arguments=f"port={site.port}"):
        site.until_listed()


def test_gunicorn_lists_a_forwarded_port_until_it_has_seen_it_close(site):
    with site.gunicorn(FLASK, f"--bind=127.0.0.1:{free_ports(1)[0]}", arguments=f"port={site.port}"):
        site.until_listed()
        assert "only through a proxy" in site.log
        with socket.create_server(("127.0.0.1", site.port)) as proxy:
            proxy.settimeout(60)
            proxy.accept()[0].close()
        until(site.listed, equals=[])


def test_a_reload_applies_changed_arguments_and_a_changed_address(site):
    def reload(arguments):
        (site.directory / "gunicorn.conf.py").write_text(site.recipe("gunicorn.conf.py", arguments))
        master.send_signal(signal.SIGHUP)

    with site.gunicorn(FLASK, arguments="ttl_ms=600_000") as master:
        revision = site.until_listed()
        reload("ttl_ms=600_000, group_id='next'")
        until(lambda: site.changes_since(revision), equals=["change"])
        assert site.client.lookup(site.service).instances[0].group_id == "next"
        site.port = free_ports(1)[0]
        reload("")
        site.until_listed()
        assert site.serving_worker().isdigit()


def test_gunicorn_keeps_idle_connections_for_longer_than_its_callers(site):
    source = (
        FLASK
        + """
import gc
workers = [each for each in gc.get_objects() if type(each).__name__ == "ThreadWorker"]
print("keepalive", [each.cfg.keepalive for each in workers], flush=True)
"""
    )
    with site.gunicorn(source, "--threads=2") as master:
        site.until_listed()
        master.send_signal(signal.SIGHUP)
        until(lambda: site.log.count("keepalive [") == 2)
    assert set(re.findall(r"\d+", "".join(re.findall(r"keepalive \[.*", site.log)))) == {"5"}


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("server", ["hook", "uvicorn"])
def test_a_server_that_has_restarted_after_a_crash_is_unlisted_before_its_drain(site, server):
    def start():
        arguments = "drain_s=600, ttl_ms=600_000"
        return site.gunicorn(FLASK, arguments=arguments) if server == "hook" else site.asgi(server, arguments=arguments)

    with start():
        revision = site.until_listed()
    until(lambda: not accepts(site.port))
    with start() as process:
        until(lambda: site.changes_since(revision))
        check_drain(site, process)


REMOTE_CLUSTER = "import artemis.client.local_instances as i; i.local_address = lambda nodes: '192.0.2.7'\n"


@pytest.mark.parametrize(
    ("variables", "options", "arguments", "prelude", "message"),
    [
        ({"ARTEMIS_TOKEN_FILE": "missing"}, [], "", "", "Error: artemis: ARTEMIS_TOKEN_FILE: missing: cannot be read"),
        ({}, [], "zone='a'", "", "Error: artemis: zone: is not a field"),
        ({}, [], "drain_s='3s'", "", "drain_s: must be a number of seconds"),
        ({}, ["--bind=unix:socket"], "", "", "Error: artemis: port: is required"),
        ({}, [], "", REMOTE_CLUSTER, "Error: artemis: bind: is 127.0.0.1, but this machine is 192.0.2.7"),
    ],
)
def test_a_wrong_variable_or_argument_stops_gunicorn_at_start(site, variables, options, arguments, prelude, message):
    site.variables |= variables
    with site.gunicorn(FLASK, *options, arguments=arguments, prelude=prelude) as master:
        assert master.wait(60) == 1
    assert message in site.log


@pytest.mark.parametrize("server", ["hook", "uvicorn"])
def test_a_server_starts_and_stops_while_the_registry_is_down(site, server):
    site.variables["ARTEMIS_SERVERS"] = f"127.0.0.1:{free_ports(1)[0]}"
    running = site.gunicorn(FLASK, arguments="drain_s=0") if server == "hook" else site.asgi(server, "--workers=2")

    def serves():
        with suppress(httpx.ConnectError):
            return site.serving_worker()

    with running as process:
        until(serves)
        process.terminate()
        assert process.wait(60) == 0
    assert "Traceback" not in site.log


def test_uvicorn_is_listed_and_drained(site):
    with site.asgi("uvicorn", arguments="drain_s=600") as server:
        site.until_listed()
        check_drain(site, server)


def test_a_uvicorn_that_cannot_bind_its_port_leaves_the_running_one_listed(site):
    with site.asgi("uvicorn"):
        revision = site.until_listed()
        arguments = ["uvicorn", f"--port={site.port}", "application:app"]
        with python_module(site.directory, site.variables, *arguments, log_name="second") as second:
            assert second.wait(60) != 0
        assert site.changes_since(revision) == []


def test_a_uvicorn_that_is_stopped_while_its_workers_import_is_never_listed(site):
    (site.directory / "hold").touch()
    revision = site.client.lookup(site.service).revision
    with site.asgi("uvicorn", "--workers=2") as server:
        until(lambda: len(site.workers()) == 2)
        server.terminate()
        until(lambda: site.log.count("Terminated child process") == 2)
        (site.directory / "hold").unlink()
        assert server.wait(60) == 0
    assert site.changes_since(revision) == []


def test_the_last_worker_of_uvicorn_unlists_it_before_the_drain(site):
    with site.asgi("uvicorn", "--workers=2", arguments="drain_s=600, ttl_ms=600_000") as server:
        site.until_listed()
        until(lambda: site.log.count("Application startup complete") == 2)
        check_drain(site, server)


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("server", ["uvicorn", "gunicorn"])
def test_asgi_workers_share_an_instance_that_stays_in_traffic_during_a_reload(site, server):
    check = "checks=[__import__('artemis.client').client.Check(type='tcp', interval_ms=1000)]"
    with site.asgi(server, "--workers=2", arguments=f"drain_s=0.1, ttl_ms=600_000, {check}") as process:
        revision = site.until_listed()
        until(lambda: site.log.count("Application startup complete") == 2)
        process.send_signal(signal.SIGHUP)
        site.until_replaced(site.workers())
        until(lambda: site.log.count("Application startup complete") == 4)
        assert "delete" not in site.changes_since(revision)
        site.until_listed()
        process.terminate()
        assert process.wait(60) == 0
    assert site.listed() == []
    assert "Traceback" not in site.log


def test_a_celery_worker_starts_during_an_outage_with_its_settings(site):
    def limit_in_worker():
        with python_module(site.directory, variables, "celery", "-A", "tasks", "worker", "-c1", "--without-mingle"):
            call = "import tasks; print(tasks.order_limit.delay().get(timeout=60, interval=0.05))"
            environment = {**os.environ, **variables}
            return subprocess.check_output([sys.executable, "-c", call], cwd=site.directory, env=environment)

    (site.directory / "tasks.py").write_text(site.recipe("tasks.py"))
    (site.directory / "queue").mkdir()
    (site.directory / "results").mkdir()
    (site.directory / "celeryconfig.py").write_text(
        'broker_url = "filesystem://"\nresult_backend = f"file://{__import__(\'os\').getcwd()}/results"\n'
        'broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}\n'
    )
    variables = {**site.variables, "CELERY_CONFIG_MODULE": "celeryconfig"}
    site.client.keys.put(f"config/{site.service}/limit", "50")
    assert limit_in_worker() == b"50\n"
    variables["ARTEMIS_SERVERS"] = f"127.0.0.1:{free_ports(1)[0]}"
    assert limit_in_worker() == b"50\n"


def test_the_application_with_a_shared_client_is_listed_and_reads_its_settings(site):
    site.client.keys.put(f"config/{site.service}/limit", "50")
    (site.directory / "orders.py").write_text(site.recipe("orders.py", 'ip="127.0.0.1"'))
    with python_module(site.directory, site.variables, "uvicorn", f"--port={site.port}", "orders:app"):
        until(site.listed)
        assert httpx.get(f"http://127.0.0.1:{site.port}/limit", timeout=60, trust_env=False).json() == 50


def test_the_tests_of_the_application_with_a_shared_client_pass(tmp_path):
    for name in ("orders.py", "test_orders.py"):
        (tmp_path / name).write_text(RECIPES[name])
    command = [sys.executable, "-m", "pytest", "-p", "artemis.client.pytest_plugin"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=150, check=False)
    assert (done.returncode, "2 passed" in done.stdout) == (0, True), done.stdout + done.stderr


def test_every_recipe_is_tested():
    assert set(RECIPES) == {"gunicorn.conf.py", "application.py", "orders.py", "test_orders.py", "tasks.py"}

"""Real web servers with and without their adapter, and callers that keep sending POSTs to them by name."""

import socket
import threading
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import count

import httpx

from artemis.client import Instance, ServiceTransport, WatchChanges
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.applications import python_module
from tests.support.callers import Server

DRAIN_S = 2.0

PRELUDE = """
import os, pathlib, time
release = pathlib.Path("release").read_text()
names = os.environ["NAMES"].split()
options = dict(drain_s=float(os.environ["DRAIN_S"]), metadata={"release": release}, ttl_ms=600_000)
port = int(os.environ["PORT"])
"""
CONFIGURATION = f"""{PRELUDE}
from artemis.client.gunicorn import register
hooks = [register(name, port, **options) for name in names]
when_ready = hooks[0] if len(hooks) == 1 else lambda server: [hook(server) for hook in hooks]
"""
IMPORT = f"""{PRELUDE}
open(f"importing-{{os.getpid()}}", "w").close()
while os.path.exists("hold"):
    time.sleep(0.05)
assert release != "broken"

def handle(body, headers):
    assert not any("artemis" in name.lower() for name in headers)
    if body:
        with open("handled", "ab") as file:
            file.write(body[:40] + b"\\n")
    return release
"""
WSGI = f"""{IMPORT}
def app(environ, start_response):
    body = handle(environ["wsgi.input"].read(), [name for name in environ if name.startswith("HTTP_")]).encode()
    start_response("200 OK", [("content-length", str(len(body)))])
    return [body]

open(f"started-{{os.getpid()}}", "w").close()
"""
ASGI = f"""{IMPORT}
import asyncio, contextlib, signal
from sse_starlette import EventSourceResponse
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

async def index(request):
    return PlainTextResponse(handle(await request.body(), request.headers))

async def events(request):
    async def endless():
        yield "open"
        await asyncio.Event().wait()
    return EventSourceResponse(endless())

async def short_events(request):
    async def two():
        yield "first"
        await asyncio.sleep(1)
        yield "last"
    return EventSourceResponse(two())

@contextlib.asynccontextmanager
async def lifespan(app):
    if os.environ.get("OWN_HANDLER"):
        signal.signal(signal.SIGTERM, lambda *_: os._exit(7))
    async with contextlib.AsyncExitStack() as stack:
        for name in [] if os.path.exists("gunicorn.conf.py") else names:
            from artemis.client.asgi import register
            await stack.enter_async_context(register(name, port, **options)(app))
        open(f"started-{{os.getpid()}}", "w").close()
        yield

routes = [Route("/", index, methods=["POST"]), Route("/events", events), Route("/short-events", short_events)]
app = Starlette(routes=routes, lifespan=lifespan)
"""


@dataclass(frozen=True)
class Kind:
    """A server, and how it is registered. ``version`` is empty for the one in this environment."""

    program: str
    version: str = ""
    worker: str = ""
    workers: int = 2
    has_hook: bool = False

    @property
    def is_asgi(self):
        return self.worker not in ("sync", "gthread", "gevent")

    @property
    def runs_uvicorn(self):
        return "uvicorn" in self.program + self.worker


def accepts(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


class WebServer:
    """One run of a web server. ``directory`` is both its working directory and its temporary directory."""

    def __init__(self, deployment, directory, *, names, listen, release):
        kind = deployment.kind
        self.directory = directory
        self._workers = kind.workers
        directory.mkdir(parents=True)
        self.set_release(release)
        (directory / "application.py").write_text(ASGI if kind.is_asgi else WSGI)
        if kind.has_hook and names:
            (directory / "gunicorn.conf.py").write_text(CONFIGURATION)
        if kind.program == "gunicorn":
            # SIGUSR2 starts the command line again, which fails for ``python -m gunicorn``.
            (directory / "serve.py").write_text("from gunicorn.app.wsgiapp import run; run()")
            address = f"127.0.0.1:{listen}" if isinstance(listen, int) else f"unix:{listen}"
            command = ["serve", f"--bind={address}", f"--worker-class={kind.worker}", "--pid=pid", "--timeout=120"]
        else:
            command = ["uvicorn", f"--port={listen}" if isinstance(listen, int) else f"--uds={listen}"]
            command += ["--no-access-log", "--ws=none" if kind.version else "--timeout-worker-healthcheck=60"]
        variables = {**deployment.variables, "NAMES": " ".join(names), "PORT": str(deployment.port)}
        running = python_module(directory, variables, *command, f"--workers={kind.workers}", "application:app")
        self.process = deployment.enter_context(running)

    def set_release(self, release):
        (self.directory / "release").write_text(release)

    def pids(self, stage):
        """Return the workers that have reached the stage ``importing`` or ``started``, including those that exited."""
        return {int(path.name.rpartition("-")[2]) for path in self.directory.glob(f"{stage}-*")}

    def until_started(self, generations=1):
        until(lambda: len(self.pids("started")) >= generations * self._workers, "the workers start", seconds=100)

    def read(self, name):
        with suppress(FileNotFoundError):
            return (self.directory / name).read_text()
        return ""


class Deployment(ExitStack):
    """A service with one instance that always works, and one at ``port`` that a test starts and stops.

    Without ``has_adapter``, this is the control case: ``port`` stays registered even while its server is down.
    """

    def __init__(self, kind, directory, variables, client, service, *, has_adapter):
        super().__init__()
        self.kind = kind
        self.directory = directory
        self.variables = {**variables, "DRAIN_S": str(DRAIN_S)}
        self.client = client
        self.service = service
        self.has_adapter = has_adapter
        self.port, self.other_port, self.third_port = free_ports(3)
        self.url = f"http://127.0.0.1:{self.port}/"
        self.servers = []
        self.succeeded = []
        self.errors = []
        self._numbers = count()
        self._is_done = threading.Event()
        self._callers = [threading.Thread(target=self._call) for _ in range(2)]
        self._peer = Server("peer")
        self.callback(self._peer.stop)
        client.register(Instance(service_id=service, instance_id="peer", url=self._peer.url))
        self._first_revision = client.lookup(service).revision

    def start(self, *, listen=None, release="1", names=None):
        names = (names or [self.service]) if self.has_adapter else []
        directory = self.directory / str(len(self.servers))
        server = WebServer(self, directory, names=names, listen=listen or self.port, release=release)
        self.servers.append(server)
        server.until_started()
        return server

    def begin_load(self):
        if not self.has_adapter:
            self.client.register(Instance(service_id=self.service, instance_id="control", url=self.url))
        for caller in self._callers:
            caller.start()
        self.callback(self.end_load)
        self.until_called("1")

    def end_load(self):
        self._is_done.set()
        for caller in self._callers:
            caller.join()

    def _call(self):
        with httpx.Client(transport=ServiceTransport(self.client), timeout=60) as http:
            while not self._is_done.wait(0.02):
                try:
                    response = http.post(f"http://{self.service}/", content=str(next(self._numbers)))
                    self.succeeded.append(response.raise_for_status().text)
                except httpx.HTTPError as exc:
                    self.errors.append(exc)

    def until_called(self, release):
        """Wait until a further call by name has reached a server of this release."""
        before = len(self.succeeded)
        until(lambda: release in self.succeeded[before:], f"release {release} gets a call", seconds=100)

    def handled(self):
        """Return the bodies of all POSTs that an application has handled."""
        bodies = [request.body.decode() for request in self._peer.received]
        return bodies + [line for server in self.servers for line in server.read("handled").split()]

    def listed(self):
        """Return the releases that the adapter has listed."""
        return [each.metadata["release"] for each in self.client.lookup(self.service).instances if each.metadata]

    def history(self):
        """Return each release that the adapter has published, or ``unlisted``, without repetitions."""
        found = []
        for event in self.client.watch(self.service, since=self._first_revision, wait_s=0.05):
            if not isinstance(event, WatchChanges):
                break
            for change in event.changes:
                state = "unlisted" if change.type == "delete" else change.instance.metadata["release"]
                if found[-1:] != [state]:
                    found.append(state)
        return found

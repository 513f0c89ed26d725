"""Sends one write through each entrance that offers it: HTTP, a command, the Python client, the console and ``apply``.

A ``Row`` is one situation of one write. Each entrance gets its own node, which ``given`` has prepared.
``tests/contract/entrances/test_entrances.py`` runs the ``ROWS`` of the files ``rows_*.py`` beside it, and compares
the verdicts and the states. The author of every change is ``AUTHOR``.
"""

import asyncio
import io
import shlex
from collections.abc import Callable, Mapping
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch
from urllib.parse import urlencode

import click
import httpx
import msgspec
import orjson

import artemis.client
from artemis.access.tokens import PutToken, Token
from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import CheckSettings, HttpSettings
from artemis.api.console.viewer import COOKIE
from artemis.api.node.app import create_app
from artemis.api.programs.cli import tools
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.client import ArtemisClient
from artemis.errors import ArtemisError
from tests.support.console import Elements
from tests.support.http import NOW_MS, call_app, snake_instance
from tests.support.loopback import LoopbackCluster

AUTHOR = {"by": "ann", "reason": "a test"}
AUTHOR_FLAGS = "--by ann --reason 'a test'"
SECRET = "secret-of-root"
URL = "http://node.test"
SETTINGS = HttpSettings(
    region_id="lab",
    consul=True,
    rate_limiting=False,
    allowed_hosts=("node.test",),
    checks=CheckSettings(networks=(IpNetwork("127.0.0.0/8"),)),
)


class Post(NamedTuple):
    """A request to ``/api/<path>``."""

    path: str
    body: Mapping
    has_dry_run: bool = False


class Form(NamedTuple):
    """A form of the console. It is opened with ``query``, and submitted with its hidden fields and ``typed``."""

    action: str
    query: Mapping
    typed: Mapping = {}


@dataclass(frozen=True, kw_only=True)
class Row:
    """One situation of a write, and how each entrance that offers the write expresses it."""

    name: str
    given: Callable = lambda site: None
    """Prepares the ``Site``."""
    http: Post
    command: str | None = None
    """What follows ``artemis``. ``{directory}`` is the directory with ``files``."""
    python: Callable | None = None
    """Takes the client. If ``http`` has a dry run, it also takes ``dry_run``."""
    console: Form | None = None
    apply: Mapping | None = None
    """Definitions, as in a file. ``apply`` also records their owner, so only ``then`` checks its state."""
    files: Mapping[str, str] = field(default_factory=dict)
    refusal: str | None = None
    """Words of the node's refusal, which every entrance must show. None if the write is made."""
    reason_code: str | None = None
    then: Callable | None = None
    """Takes the ``Site`` after the write, and returns what must equal ``expected``."""
    expected: object = None
    has_random_state: bool = False
    """Whether the write stores a random id or secret, so that only ``then`` can compare the states."""

    def __post_init__(self):
        assert self.refusal or self.then, f"{self.name}: a write that is made needs a check of its effect"

    @property
    def entrances(self):
        return [name for name in ("http", "command", "python", "console", "apply") if getattr(self, name) is not None]


class Verdict(NamedTuple):
    """What a user sees of a write or of its dry run."""

    is_accepted: bool
    text: str
    reason_code: str | None = None
    """The console and ``apply`` do not show it."""
    report: object = None
    """The part of a success that a dry run predicts."""


class Site:
    """A node in this process, in the region ``lab``, and its entrances. All of them use the admin token ``root``."""

    def __init__(self, log_format, directory):
        self.cluster = LoopbackCluster("n1", "n2", log_format=log_format)
        self.node = self.cluster["n1"]
        self.directory = Path(directory)
        self.deployment = of_http_settings("n1", SETTINGS)
        self.app = create_app(self.node, SETTINGS, now_ms=lambda: NOW_MS, deployment=self.deployment)
        self.transport = httpx.MockTransport(self._handle)
        self.propose(PutToken(Token("root", sha256(SECRET.encode()).digest(), "admin")))

    @property
    def registry(self):
        return self.node.registry

    def state(self):
        """The digests of all parts, except for the record of proposals and request ids."""
        parts = [part for part in self.registry.active_parts() if part.name != "sessions"]
        return {"revision": self.registry.revision, **{part.name: repr(part.digest(self.registry)) for part in parts}}

    # For ``given`` and ``then``

    def propose(self, command):
        return asyncio.run(self.node.propose(command, timeout_ms=1_000))

    def send(self, method, path, headers=None, **content):
        sent = {"authorization": f"Bearer {SECRET}", **(headers or {})}
        return asyncio.run(call_app(self.app, method, path, headers=sent, **content))

    def post(self, path, /, **body):
        """Make a write that must succeed, and return the response's body."""
        response = self.send("POST", f"/api/{path}", json=body)
        assert _is_success(response), response.text
        return response.json()

    def get(self, path, /, **query):
        response = self.send("GET", f"/api/{path}?{urlencode(query)}")
        assert _is_success(response), response.text
        return response.json()

    def register(self, service_id, instance_id, ip="10.0.0.1", **changed):
        fields = {"region_id": "lab", "ip": ip, "url": f"http://{ip}:8080", "lease_ttl_ms": 600_000, **changed}
        self.post("registry/register", instances=[snake_instance(service_id, instance_id, **fields)])

    def client(self, **options):
        return ArtemisClient([URL], transport=self.transport, token=SECRET, **options)

    def run(self, line):
        """Run a command of ``artemis``. Return its exit code, stdout and stderr."""
        out, err = io.StringIO(), io.StringIO()
        with (
            patch.object(artemis.client, "ArtemisClient", partial(ArtemisClient, transport=self.transport)),
            patch.dict("os.environ", ARTEMIS_SERVERS=URL, ARTEMIS_TOKEN=SECRET),
            redirect_stdout(out),
            redirect_stderr(err),
        ):
            code = tools.main(shlex.split(line))
        return code, out.getvalue(), err.getvalue()

    def _handle(self, request):
        path = request.url.raw_path.decode()
        call = call_app(self.app, request.method, path, headers=request.headers, content=request.content)
        response = asyncio.run(call)
        headers = [(name, value) for name, value in response.headers.multi_items() if name != "content-encoding"]
        return httpx.Response(response.status_code, headers=headers, content=response.content)

    # The entrances. Each returns the ``Verdict`` of the dry run, or None if it has none, or else that of the write.

    def enter(self, entrance, row, *, dry_run):
        for name, text in row.files.items():
            (self.directory / name).write_text(text)
        return getattr(self, f"_through_{entrance}")(row, dry_run)

    def _through_http(self, row, dry_run):
        if dry_run and not row.http.has_dry_run:
            return None
        body = {**row.http.body, "dry_run": True} if dry_run else row.http.body
        response = self.send("POST", f"/api/{row.http.path}", json=body)
        content = response.json()
        text = " ".join(_texts_in(content))
        return Verdict(_is_success(response), text, response.headers.get("x-artemis-reason"), _report_in(content))

    def _through_command(self, row, dry_run):
        line = row.command.replace("{directory}", str(self.directory))
        if dry_run and not any(each.name == "dry_run" for each in command_of(line)[1].params):
            return None
        code, out, err = self.run(f"--json {line}" + " --dry-run" * dry_run)
        if code and not (dry_run and line.startswith("apply") and code == 1):  # which means that it differs
            error = orjson.loads(err.splitlines()[-1]) if err else {}  # ``apply`` lists its problems before it
            return Verdict(False, " ".join([*_texts_in(error), out, err]), error.get("reason"))
        return Verdict(True, out + err, report=_report_in(orjson.loads(out)) if row.http.has_dry_run else None)

    def _through_python(self, row, dry_run):
        if dry_run and not row.http.has_dry_run:
            return None
        with self.client() as client:
            try:
                result = row.python(client, dry_run=dry_run) if row.http.has_dry_run else row.python(client)
            except ArtemisError as exc:
                return Verdict(False, exc.message, exc.reason_code)
        return Verdict(True, "", report=_report_in(msgspec.to_builtins(result)) if row.http.has_dry_run else None)

    def _through_console(self, row, dry_run):
        action, query, typed = row.console
        if dry_run and not row.http.has_dry_run:
            return None
        headers = {"authorization": "", "cookie": f"{COOKIE}={SECRET}", "sec-fetch-site": "same-origin"}
        response = self.send("GET", f"/ui/{action}?{urlencode(query)}", headers)
        page = Elements(response.text)
        has_form = any(each.get("action") == action and each.get("method") == "post" for _, each in page.found)
        if dry_run or not has_form:
            return Verdict(has_form, page.text)
        fields = {**page.hidden_fields(), **AUTHOR, **typed}
        if action == "edit-key":  # its value is the last field
            content = "".join(f"{name}={text}\r\n" for name, text in fields.items())
            response = self.send("POST", f"/ui/{action}", {**headers, "content-type": "text/plain"}, content=content)
        else:
            response = self.send("POST", f"/ui/{action}", headers, data=fields)
        return Verdict(not response.is_error, Elements(response.text).text)

    def _through_apply(self, row, dry_run):
        file = self.directory / "definitions.json"
        file.write_bytes(orjson.dumps(row.apply))
        code, out, err = self.run(f"apply -f {file} --set tests {AUTHOR_FLAGS}" + " --dry-run" * dry_run)
        # A dry run that finds differences exits with 1.
        return Verdict(code == 0 or (dry_run and code == 1), " ".join((out + err).split()))


def command_of(line):
    """Return the name of the command that a line runs, such as ``kv put``, and the command."""
    command, names = tools.command, []
    for word in shlex.split(line):
        if not isinstance(command, click.Group):
            break
        command = command.commands[word]
        names.append(word)
    return " ".join(names), command


def _is_success(response):
    content = response.json()
    status = content.get("response_status", {}).get("status", "success")
    result = content.get("result", content)  # ``apply`` nests its result
    return response.is_success and status == "success" and result.get("succeeded", True)


def _texts_in(content):
    if isinstance(content, str):
        yield content
    elif isinstance(content, dict | list):
        for value in content.values() if isinstance(content, dict) else content:
            yield from _texts_in(value)


def _report_in(content):
    return {name: content.get(name) for name in ("summary", "warnings")} if isinstance(content, dict) else None

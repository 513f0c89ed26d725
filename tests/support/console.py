"""The console of a loopback node, as a browser without scripts sees it."""

import asyncio
import shlex
from collections.abc import Iterator, Mapping
from hashlib import sha256
from html.parser import HTMLParser
from itertools import dropwhile
from typing import Any
from urllib.parse import urlencode

import click
import httpx

from artemis.access.tokens import ExtendedToken, Permission, PutExtendedToken, PutToken, Token
from artemis.api.config.settings import HttpSettings
from artemis.api.programs.cli import tools
from artemis.part import StateLimits
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster

HOSTILE = "<script>alert(1)</script>\"'><img src=x onerror=alert(2)>{{7*7}}"


class Elements(HTMLParser):
    """The elements of a page with their attributes, and its text."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.found: list[tuple[str, dict[str, str | None]]] = []
        self.text = ""
        self._tables: list[list[list[str]]] = []
        self._in_cell = False
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.found.append((tag, dict(attrs)))
        if tag == "table":
            self._tables.append([])
        elif tag == "tr":
            self._tables[-1].append([])
        elif tag in ("td", "th"):
            self._tables[-1][-1].append("")
            self._in_cell = True

    def handle_endtag(self, tag: str) -> None:
        self._in_cell &= tag not in ("td", "th")

    def handle_data(self, data: str) -> None:
        self.text += "".join(f" {word}" for word in data.split())
        if self._in_cell:
            self._tables[-1][-1][-1] += data

    def rows(self, *headings: str) -> list[tuple[str, ...]]:
        """These columns of the first table that has them all. Empty if there is no such table."""
        for header, *rows in self._tables:
            if set(headings) <= set(header):
                return [tuple(" ".join(row[header.index(name)].split()) for name in headings) for row in rows]
        return []

    def column(self, heading: str) -> list[str]:
        return [cell for (cell,) in self.rows(heading)]

    def link(self, part: str) -> str:
        """The first link that contains ``part``, apart from those to the same page on other members."""
        return next(link for link in self.links() if part in link and "/ui/" not in link)

    def states(self) -> list[str]:
        """Return the state of each listed instance, taken from its CSS class."""
        in_list = dropwhile(lambda element: element[1].get("id") != "found", self.found)
        marks = [attributes.get("class") or "" for tag, attributes in in_list if tag == "span"]
        return [mark.removeprefix("state ") for mark in marks if mark.startswith("state ")]

    def hidden_fields(self) -> dict[str, str]:
        """What the forms of the page submit besides the user's input."""
        inputs = [attributes for _, attributes in self.found if attributes.get("type") == "hidden"]
        return {each["name"] or "": each["value"] or "" for each in inputs}

    def links(self) -> Iterator[str]:
        for _, attributes in self.found:
            yield from (value or "" for name, value in attributes.items() if name in ("href", "src", "action"))


def assert_command_exists(page: Elements) -> dict[str, Any]:
    """``artemis`` accepts the command in the footer of a page. Returns its parameters."""
    arguments = shlex.split(page.text.partition("Command: artemis ")[2].partition(" JSON: ")[0])
    command: Any = tools.command
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), arguments.pop(0))
    return command.make_context("artemis", arguments).params


class Console:
    """A node with its console, and a browser without scripts."""

    def __init__(self, limits: StateLimits | None = None, **settings: Any) -> None:
        self.cluster = LoopbackCluster("n1", "n2", limits=limits)
        self.node = self.cluster["n1"]
        self.api = Api(self.node, HttpSettings(region_id="lab", allowed_hosts=("node.test",), **settings))
        self.cookies: dict[str, str] = {}

    def register(self, service_id: str = "orders", name: str = "a", **changed: Any) -> None:
        given = {"region_id": "lab", "ip": "10.0.0.1", "lease_ttl_ms": 60_000, **changed}
        answer = self.api.post("/api/registry/register", {"instances": [snake_instance(service_id, name, **given)]})
        assert answer.json()["response_status"]["status"] == "success"

    def get(self, page: str = "", status: int = 200, **query: str) -> Elements:
        """Fetch and parse a page below ``/ui/``, asserting that the response has ``status``."""
        return Elements(self.source(page, status, **query))

    def source(self, page: str, status: int = 200, **query: str) -> str:
        """Like ``get``, but returns the HTML."""
        answer = self.api.get(f"/ui/{page}{'?' * bool(query)}{urlencode(query)}", **self._headers())
        assert answer.status_code == status, answer.text
        return answer.text

    def post(self, page: str, form: Mapping[str, str], **headers: str) -> httpx.Response:
        """Submit a form to ``page`` as a browser would, and return the response."""
        return self.send(page, urlencode(form).encode(), **headers)

    def confirm(self, action: str, preview: Elements, status: int = 303, **typed: str) -> Elements:
        """Submit the form of a preview, and return the page that the browser shows next."""
        response = self.post(action, {**preview.hidden_fields(), "by": "ann", "reason": "testing", **typed})
        assert response.status_code == status, response.text
        return self.get(response.headers["location"]) if response.is_redirect else Elements(response.text)

    def send(self, page: str, body: bytes, **headers: str) -> httpx.Response:
        """Like ``post``, for a form that is already encoded."""
        sent = {"content-type": "application/x-www-form-urlencoded", "sec-fetch-site": "same-origin", **headers}
        return self.api.send("POST", f"/ui/{page}", content=body, headers=sent | self._headers())

    def operate(self, path: str, **body: Any) -> None:
        """Make a change of traffic through the API."""
        response = self.api.post(f"/api/{path}", {"by": "ann", "reason": "testing", **body})
        assert response.json()["response_status"]["status"] == "success", response.text

    def _headers(self) -> dict[str, str]:
        return {"cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items())} if self.cookies else {}

    def token(self, right: Permission, *services: str) -> str:
        token = Token(right, sha256(right.encode()).digest(), right, services)
        asyncio.run(self.node.propose(PutToken(token), timeout_ms=1_000))
        return right

    def log_in_to_read(self, *services: str, keys: tuple[str, ...] = ()) -> None:
        """Log in with a token that may read only the services and keys with these prefixes."""
        token = ExtendedToken("reader", sha256(b"reader").digest(), "read", (), read_services=services, read_keys=keys)
        asyncio.run(self.node.propose(PutExtendedToken(token), timeout_ms=1_000))
        self.cookies["artemis-token"] = "reader"

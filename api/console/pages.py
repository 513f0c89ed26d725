"""What each page shows, as the API answers it."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Iterable, Mapping
from http import HTTPStatus
from itertools import groupby
from typing import Any, NamedTuple
from urllib.parse import urlencode

import orjson

from artemis.api.console.api_client import ROWS_MAX, ApiClient, ConsoleError, Row
from artemis.model import canonical

Query = Mapping[str, str]
HOUR_MS = 3_600_000
MINUTE_MS = 60_000
WIDTH, HEIGHT = 240, 24
"""Of the picture of a service over the last hour."""
_COUNT_CHANGES = {"registered": 1, "expired": -1, "unregistered": -1, "removed": -1}
EVENT_ROWS = 15
OVERVIEW_EVENTS = 200
"""The newest ones, of which the first page makes at most ``EVENT_ROWS`` rows."""
TARGETS = {
    "region": "region_id",
    "service": "service_id",
    "instance": "instance_id",
    "ip": "ip",
    "zone": "zone_id",
    "group": "group_id",
}
"""Parts of a target: as the orders of the console name them, and as the API does."""
EVENT_LABELS = {
    "pull-out": "pulled out",
    "bring-back": "brought back",
    "pulled-out": "out of traffic",
    "brought-back": "in traffic again",
}
"""Orders, and what follows for each instance. The other events are words already."""


class PageContent(NamedTuple):
    """A page: fields of its template, and how to get the same without it."""

    fields: Mapping[str, Any]
    command: tuple[str, ...] = ()
    """After ``artemis``."""
    path: str = ""
    """After ``/api/``."""

    @property
    def command_line(self) -> str:
        """The command as one types it."""
        return shlex.join(("artemis", *filter(None, self.command)))


Page = Callable[[ApiClient, Query], Awaitable[PageContent]]


def build_url(path: str, **query: object) -> str:
    """A path with those parts of the query that are there: neither None, nor undefined in a template."""
    params = {name: value for name, value in query.items() if isinstance(value, str | int)}
    return f"{path}?{urlencode(params)}" if params else path


def target_of(row: Row) -> Row:
    """What an operator took out of traffic, as the orders of the console name it."""
    return {name: row[field] for name, field in TARGETS.items() if field in row}


def instance_state(instance: Row) -> str:
    """What matters most of the state of an instance, in the words of ``artemis instances``."""
    if not instance["in_traffic"]:
        return "pulled out"
    return "silent" if instance["held"] else (instance.get("status") or "up").lower()


def collapse_events(events: Iterable[Row]) -> list[Row]:
    """Neighbours that say the same of several instances of a service, within a minute, are one row with a ``count``."""
    rows: list[Row] = []
    for _, same in groupby(events, lambda row: (row["event"], row.get("service_id"), row["at"] // MINUTE_MS)):
        first, *others = same
        if "target" in first or not others:  # each order of an operator has a row of its own
            rows += [first, *others]
        else:
            rows.append({**{name: first[name] for name in ("at", "event", "service_id")}, "count": len(others) + 1})
    return rows


class Sparkline(NamedTuple):
    """A number over the last hour."""

    path: str
    """``d`` of the line, in a box of ``WIDTH`` and ``HEIGHT``."""
    minimum: int
    maximum: int


def sparkline(count: int, events: Iterable[Row], since_ms: int, now_ms: int) -> Sparkline | None:
    """How many instances were registered. ``count``: now. ``events``: the newest first, complete after ``since_ms``.
    None if the number did not change, or only just now."""
    corners = [(now_ms, count)]
    for event in events:
        step = _COUNT_CHANGES.get(event["event"], 0)
        if step and event["at"] > since_ms:
            corners += [(event["at"], corners[-1][1]), (event["at"], corners[-1][1] - step)]
    if now_ms - corners[-1][0] < MINUTE_MS:
        return None
    corners.append((since_ms, corners[-1][1]))
    minimum, maximum = min(number for _, number in corners), max(number for _, number in corners)
    scale = (HEIGHT - 4) / (maximum - minimum or 1)
    points = [
        f"{WIDTH * (1 - (now_ms - at) / HOUR_MS):.1f} {HEIGHT - 2 - (number - minimum) * scale:.1f}"
        for at, number in corners
    ]
    return Sparkline(f"M{'L'.join(points)}", minimum, maximum)


async def overview(api: ApiClient, _: Query) -> PageContent:
    """Is the cluster well? Services of which clients find the smallest part come first."""
    found = await api.read("services", trouble="true", limit=ROWS_MAX)
    events = await api.read("history", limit=OVERVIEW_EVENTS)
    troubled = sorted(found["services"], key=lambda row: row["up"] / (row["in_traffic"] or 1))
    fields = {"troubled": troubled, "more": "next" in found, "events": collapse_events(events["events"])[:EVENT_ROWS]}
    return PageContent(fields, ("status",), "status/report")


async def services(api: ApiClient, query: Query) -> PageContent:
    """Services by name."""
    params = {"text": query.get("text"), "trouble": query.get("trouble")}
    found = await api.read("services", **params, after=query.get("after"))
    return PageContent({"found": found}, ("services", query.get("text", "")), build_url("services", **params))


async def service(api: ApiClient, query: Query) -> PageContent:
    """One service with its instances and its last changes."""
    name, text = query.get("id", ""), query.get("text")
    if not name:
        raise ConsoleError(HTTPStatus.NOT_FOUND, "There is no service without a name.")
    before = orjson.dumps([canonical(name)[:-1]]).decode()  # else others that contain its name may fill the list
    hour_ago_ms = api.now_ms - HOUR_MS
    trouble = query.get("trouble")
    # One after the other: each may fill a turn of the event loop.
    found = await api.read("instances", service=name, text=text, trouble=trouble, after=query.get("after"))
    similar = await api.read("services", text=name, after=before, limit=ROWS_MAX)
    history = await api.read("history", service=name, limit=EVENT_ROWS)
    last_hour = await api.read("history", service=name, since=hour_ago_ms, limit=ROWS_MAX)
    row = next((row for row in similar["services"] if canonical(row["service_id"]) == canonical(name)), None)
    events = last_hour["events"]
    since_ms = max(hour_ago_ms, last_hour["complete_since"], events[-1]["at"] if len(events) == ROWS_MAX else 0)
    fields = {
        "name": name if row is None else row["service_id"],
        "row": row,
        "found": found,
        "events": history["events"],
        "steps": sparkline(0 if row is None else row["registered"], events, since_ms, api.now_ms),
        # A service with a past is not misspelled.
        "reasons": () if row or history["events"] else (await api.read("why", service=name, instance="-"))["reasons"],
    }
    return PageContent(fields, ("describe", name), build_url("instances", service=name, text=text, trouble=trouble))


async def find(api: ApiClient, query: Query) -> PageContent:
    """Instances of all services by address, machine or id."""
    text = query.get("text", "").strip()
    found = await api.read("instances", text=text, after=query.get("after")) if text else None
    return PageContent({"text": text, "found": found}, ("find", text or "TEXT"), build_url("instances", text=text))


async def why(api: ApiClient, query: Query) -> PageContent:
    """Why is an instance not there?"""
    names = ("service", "instance", "ip", "region", "zone")
    params = {name: text for name in names if (text := query.get(name, "").strip())}
    is_complete = "ip" in params or {"service", "instance"} <= params.keys()
    found = await api.read("why", **params) if is_complete else None
    options = (f"--{name}={params[name]}" for name in names[2:] if name in params)
    command = ("why", params.get("service", ""), params.get("instance", ""), *options)
    return PageContent({"found": found}, command, build_url("why", **params) if is_complete else "")


async def history(api: ApiClient, query: Query) -> PageContent:
    """What happened, and who did it."""
    params = {name: text for name in ("service", "instance") if (text := query.get(name, "").strip())}
    found = await api.read("history", **params, limit=200)
    return PageContent({"found": found}, ("history", *params.values()), build_url("history", **params))


async def traffic(api: ApiClient, query: Query) -> PageContent:
    """What is out of traffic, and where the rest goes."""
    service = query.get("service", "").strip()
    found = await api.read("traffic", service=service)
    out = [(target_of(row), row["orders"]) for row in found["out"]]
    path = build_url("traffic", service=service or None)
    return PageContent({"out": out, "found": found}, ("traffic", service), path)


async def members(_api: ApiClient, _: Query) -> PageContent:
    """Who belongs to the cluster, and who leads it. Every page is given that report."""
    return PageContent({}, ("member", "list"), "status/report")


async def tokens(api: ApiClient, _: Query) -> PageContent:
    """Who may do what."""
    return PageContent({"tokens": (await api.read("tokens"))["tokens"]}, ("token", "list"), "tokens")


async def listeners(api: ApiClient, query: Query) -> PageContent:
    """Who listens to changes."""
    service = query.get("service", "").strip() or None
    found = await api.read("status/listeners", service=service)
    return PageContent({"found": found}, ("listeners", service or ""), build_url("status/listeners", service=service))


PAGES: Mapping[str, Page] = {
    "": overview,
    "services": services,
    "service": service,
    "find": find,
    "why": why,
    "history": history,
    "traffic": traffic,
    "listeners": listeners,
    "members": members,
    "tokens": tokens,
}
"""By path below ``/ui/``. The template has the name of the function."""

"""What each page shows, as the API answers it."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Iterable, Mapping
from http import HTTPStatus
from itertools import groupby
from typing import Any, NamedTuple
from urllib.parse import urlencode

import orjson

from artemis.api.console.asking import ROWS_MAX, Api, Refused, Row
from artemis.model import canonical

Query = Mapping[str, str]
HOUR_MS = 3_600_000
MINUTE_MS = 60_000
WIDTH, HEIGHT = 240, 24
"""Of the picture of a service over the last hour."""
_STEPS = {"registered": 1, "expired": -1, "unregistered": -1, "removed": -1}
EVENTS = 15
EVENTS_FOLDED = 200
"""The newest ones, of which the first page makes at most ``EVENTS`` rows."""
TARGETS = {
    "region": "region_id",
    "service": "service_id",
    "instance": "instance_id",
    "ip": "ip",
    "zone": "zone_id",
    "group": "group_id",
}
"""Parts of a target: as the orders of the console name them, and as the API does."""
EVENTS_CALLED = {
    "pull-out": "pulled out",
    "bring-back": "brought back",
    "pulled-out": "out of traffic",
    "brought-back": "in traffic again",
}
"""Orders, and what follows for each instance. The other events are words already."""


class Shown(NamedTuple):
    """A page: fields of its template, and how to get the same without it."""

    fields: Mapping[str, Any]
    command: tuple[str, ...] = ()
    """After ``artemis``."""
    path: str = ""
    """After ``/api/``."""

    @property
    def line(self) -> str:
        """The command as one types it."""
        return shlex.join(("artemis", *filter(None, self.command)))


Page = Callable[[Api, Query], Awaitable[Shown]]


def path_of(path: str, **query: object) -> str:
    """A path with those parts of the query that are there: neither None, nor undefined in a template."""
    given = {name: value for name, value in query.items() if isinstance(value, str | int)}
    return f"{path}?{urlencode(given)}" if given else path


def target_of(row: Row) -> Row:
    """What an operator took out of traffic, as the orders of the console name it."""
    return {name: row[field] for name, field in TARGETS.items() if field in row}


def state_of(instance: Row) -> str:
    """What matters most of the state of an instance, in the words of ``artemis instances``."""
    if not instance["in_traffic"]:
        return "pulled out"
    return "silent" if instance["held"] else (instance.get("status") or "up").lower()


def folded(events: Iterable[Row]) -> list[Row]:
    """Neighbours that say the same of several instances of a service, within a minute, are one row with a ``count``."""
    rows: list[Row] = []
    for _, same in groupby(events, lambda row: (row["event"], row.get("service_id"), row["at"] // MINUTE_MS)):
        first, *others = same
        if "target" in first or not others:  # each order of an operator has a row of its own
            rows += [first, *others]
        else:
            rows.append({**{name: first[name] for name in ("at", "event", "service_id")}, "count": len(others) + 1})
    return rows


class Steps(NamedTuple):
    """A number over the last hour."""

    path: str
    """``d`` of the line, in a box of ``WIDTH`` and ``HEIGHT``."""
    least: int
    most: int


def steps(count: int, events: Iterable[Row], since_ms: int, now_ms: int) -> Steps | None:
    """How many instances were registered. ``count``: now. ``events``: the newest first, complete after ``since_ms``.
    None if the number did not change, or only just now."""
    corners = [(now_ms, count)]
    for event in events:
        step = _STEPS.get(event["event"], 0)
        if step and event["at"] > since_ms:
            corners += [(event["at"], corners[-1][1]), (event["at"], corners[-1][1] - step)]
    if now_ms - corners[-1][0] < MINUTE_MS:
        return None
    corners.append((since_ms, corners[-1][1]))
    least, most = min(number for _, number in corners), max(number for _, number in corners)
    scale = (HEIGHT - 4) / (most - least or 1)
    points = [
        f"{WIDTH * (1 - (now_ms - at) / HOUR_MS):.1f} {HEIGHT - 2 - (number - least) * scale:.1f}"
        for at, number in corners
    ]
    return Steps(f"M{'L'.join(points)}", least, most)


async def overview(api: Api, _: Query) -> Shown:
    """Is the cluster well? Services of which clients find the smallest part come first."""
    found = await api.read("services", trouble="true", limit=ROWS_MAX)
    events = await api.read("history", limit=EVENTS_FOLDED)
    troubled = sorted(found["services"], key=lambda row: row["up"] / (row["in_traffic"] or 1))
    fields = {"troubled": troubled, "more": "next" in found, "events": folded(events["events"])[:EVENTS]}
    return Shown(fields, ("status",), "status/report")


async def services(api: Api, query: Query) -> Shown:
    """Services by name."""
    asked = {"text": query.get("text"), "trouble": query.get("trouble")}
    found = await api.read("services", **asked, after=query.get("after"))
    return Shown({"found": found}, ("services", query.get("text", "")), path_of("services", **asked))


async def service(api: Api, query: Query) -> Shown:
    """One service with its instances and its last changes."""
    name, text = query.get("id", ""), query.get("text")
    if not name:
        raise Refused(HTTPStatus.NOT_FOUND, "There is no service without a name.")
    before = orjson.dumps([canonical(name)[:-1]]).decode()  # else others that contain its name may fill the list
    hour_ago_ms = api.now_ms - HOUR_MS
    trouble = query.get("trouble")
    # One after the other: each may fill a turn of the event loop.
    found = await api.read("instances", service=name, text=text, trouble=trouble, after=query.get("after"))
    alike = await api.read("services", text=name, after=before, limit=ROWS_MAX)
    history = await api.read("history", service=name, limit=EVENTS)
    lately = await api.read("history", service=name, since=hour_ago_ms, limit=ROWS_MAX)
    row = next((row for row in alike["services"] if canonical(row["service_id"]) == canonical(name)), None)
    events = lately["events"]
    since_ms = max(hour_ago_ms, lately["complete_since"], events[-1]["at"] if len(events) == ROWS_MAX else 0)
    fields = {
        "name": name if row is None else row["service_id"],
        "row": row,
        "found": found,
        "events": history["events"],
        "steps": steps(0 if row is None else row["registered"], events, since_ms, api.now_ms),
        # A service with a past is not misspelled.
        "reasons": () if row or history["events"] else (await api.read("why", service=name, instance="-"))["reasons"],
    }
    return Shown(fields, ("describe", name), path_of("instances", service=name, text=text, trouble=trouble))


async def find(api: Api, query: Query) -> Shown:
    """Instances of all services by address, machine or id."""
    text = query.get("text", "").strip()
    found = await api.read("instances", text=text, after=query.get("after")) if text else None
    return Shown({"text": text, "found": found}, ("find", text or "TEXT"), path_of("instances", text=text))


async def why(api: Api, query: Query) -> Shown:
    """Why is an instance not there?"""
    names = ("service", "instance", "ip", "region", "zone")
    asked = {name: text for name in names if (text := query.get(name, "").strip())}
    is_asked = "ip" in asked or {"service", "instance"} <= asked.keys()
    found = await api.read("why", **asked) if is_asked else None
    options = (f"--{name}={asked[name]}" for name in names[2:] if name in asked)
    command = ("why", asked.get("service", ""), asked.get("instance", ""), *options)
    return Shown({"found": found}, command, path_of("why", **asked) if is_asked else "")


async def history(api: Api, query: Query) -> Shown:
    """What happened, and who did it."""
    asked = {name: text for name in ("service", "instance") if (text := query.get(name, "").strip())}
    found = await api.read("history", **asked, limit=200)
    return Shown({"found": found}, ("history", *asked.values()), path_of("history", **asked))


async def traffic(api: Api, query: Query) -> Shown:
    """What is out of traffic, and where the rest goes."""
    service = query.get("service", "").strip()
    found = await api.read("traffic", service=service)
    out = [(target_of(row), row["orders"]) for row in found["out"]]
    path = path_of("traffic", service=service or None)
    return Shown({"out": out, "found": found}, ("traffic", service), path)


async def members(_api: Api, _: Query) -> Shown:
    """Who belongs to the cluster, and who leads it. Every page is given that report."""
    return Shown({}, ("member", "list"), "status/report")


async def tokens(api: Api, _: Query) -> Shown:
    """Who may do what."""
    return Shown({"tokens": (await api.read("tokens"))["tokens"]}, ("token", "list"), "tokens")


async def listeners(api: Api, query: Query) -> Shown:
    """Who listens to changes."""
    service = query.get("service", "").strip() or None
    found = await api.read("status/listeners", service=service)
    return Shown({"found": found}, ("listeners", service or ""), path_of("status/listeners", service=service))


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

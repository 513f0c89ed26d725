"""One function per console page, which fetches the page's data from the API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus

from starlette.datastructures import QueryParams

from artemis.api.console.api_client import ApiClient, ConsoleError, Row
from artemis.api.console.chart import PERIODS, chart_of
from artemis.api.console.content import EVENT_ROWS, PAGE_ROWS, PageContent, build_url, command_line, target_of
from artemis.api.console.coordination_pages import keys, locks, primaries
from artemis.api.console.events import time_range
from artemis.api.console.hints import actor_hints, service_hints, time_hints
from artemis.api.console.instance import find_service, instance
from artemis.api.console.listing import INSTANCE_FILTERS, Listing
from artemis.api.console.losses import lost
from artemis.api.console.outages import ongoing_outage, outages
from artemis.api.console.overview import overview
from artemis.api.console.tokens import tokens
from artemis.checks.table import NODES
from artemis.model import canonical

PAST_CODES = ("expired", "unregistered", "check-removed", "removed", "replaced")
"""The codes of ``/api/why`` for an instance that is gone, or gone from an address."""
READERS_SHOWN = 200
TRAFFIC_ROWS = 50
"""Half of the usual page, because each route rule is a table of its own."""


def _list_command(listing: Listing, name: str, argument: str) -> str:
    """Return the CLI command that shows the same list, or an empty string if the CLI lacks one of the filters."""
    if listing.value("trouble") or listing.value("region"):
        return ""
    return command_line(name, argument, options=listing.options())


Page = Callable[[ApiClient, QueryParams], Awaitable[PageContent]]


async def services(api: ApiClient, query: QueryParams) -> PageContent:
    """All services, or those with an instance that matches the filters."""
    listing = Listing.parse("services", query, ("from", *INSTANCE_FILTERS))
    fields = {"found": await listing.read(api, "services"), "listing": listing, "imports": await api.read_imports()}
    command = _list_command(listing, "services", listing.value("text"))
    return PageContent(fields, command, listing.api_path("services"))


async def service(api: ApiClient, query: QueryParams) -> PageContent:
    """One service with its route rules, instances and recent events."""
    name = query.get("id", "")
    if not name:
        raise ConsoleError(HTTPStatus.NOT_FOUND, "The address names no service.")
    period = query.get("period") or "1h"
    listing = Listing.parse("service", query, INSTANCE_FILTERS, name).with_period(query.get("period", ""))
    # Do not run these calls concurrently: their work would add up in one event-loop iteration.
    found = await listing.read(api, "instances")
    regional = await _regional_fields(api, name)
    row = await find_service(api, name, regional["imported"] and regional["imported"]["name"])
    history = await api.read("history", service=name, limit=EVENT_ROWS, collapse="true")
    availability = await api.read("history/availability", service=name, period=period)
    down = await ongoing_outage(api, name) if row is None or not row["up"] else {}
    fields = {
        "name": name if row is None else row["service_id"],
        "row": row,
        **down,
        "team": (row or down["loss"] or down["outage"] or {}).get("team"),
        **regional,
        "found": found,
        "listing": listing,
        "traffic": await api.read_traffic(name),
        "election": next(iter((await api.read("primaries", service_id=name))["primaries"]), None) if row else None,
        "events": history["events"],
        "history": history,
        "chart": chart_of(name, availability),
        "period": period,
        "periods": PERIODS,
        "hints": () if row or history["events"] else await service_hints(api, name),
    }
    command = _list_command(listing, "instances", name) if listing.is_filtered else command_line("describe", name)
    return PageContent(fields, "" if listing.value("text") else command, listing.api_path("instances"))


async def _regional_fields(api: ApiClient, service_id: str) -> Row:
    """The cross-region template fields of a service.

    They are the link through which the service is imported, its failover policy, and the stale links to regions that it
    depends on.
    """
    imports = await api.read_imports()
    imported = next((link for link in imports if canonical(service_id).endswith(f"@{link['name']}")), None)
    policies = (await api.read("failover", service=service_id))["services"] if imports and not imported else []
    failover = next(iter(policies), None)
    needed: list[str] = []
    if imported:
        needed = [imported["name"]]
    elif failover:
        needed = failover["regions"]
    stale = [link for link in imports if link["state"] == "stale" and link["name"] in needed]
    return {"imported": imported, "failover": failover, "stale": stale, "poll": bool(stale)}


async def find(api: ApiClient, query: QueryParams) -> PageContent:
    """The instances of all services, and the past ones with the id or address that is searched for."""
    listing = Listing.parse("find", query, INSTANCE_FILTERS)
    fields: Row = {"found": await listing.read(api, "instances"), "listing": listing}
    searched = listing.value("text") or listing.value("machine")
    if searched and not listing.after:
        # An id may look like an address, so look for both.
        results = [await api.read("why", instance=searched), await api.read("why", ip=searched)]
        past = [each for result in results for each in result["reasons"] if each["code"] in PAST_CODES]
        fields["past"] = list({tuple(each.values()): each for each in past}.values())
        fields["notes"] = [each["text"] for each in results[-1]["reasons"] if each["code"] == "incomplete"]
        fields["has_more_past"] = any(result["truncated"] for result in results)
    text = f"{machine}:" if (machine := listing.value("machine")) else listing.value("text")
    command = _list_command(listing, "find" if text else "instances", text)
    return PageContent(fields, command, listing.api_path("instances"))


async def machines(api: ApiClient, query: QueryParams) -> PageContent:
    """The machines on which instances run."""
    listing = Listing.parse("machines", query, ("zone",), default_sort="address")
    fields = {"found": await listing.read(api, "machines"), "listing": listing}
    return PageContent(fields, _list_command(listing, "machines", listing.value("text")), listing.api_path("machines"))


async def why(api: ApiClient, query: QueryParams) -> PageContent:
    """The reasons why clients do not see an instance."""
    names = ("service", "instance", "ip", "region", "zone")
    params = {name: text for name in names if (text := query.get(name, "").strip())}
    if not params.keys() & {"service", "instance", "ip"}:
        return PageContent({"found": None})
    found = await api.read("why", **params)
    options = (f"--{name}={params[name]}" for name in names[2:] if name in params)
    command = command_line("why", params.get("service", ""), params.get("instance", ""), options=options)
    if "instance" in params and "service" not in params:
        command = ""  # the command takes an instance only after its service
    return PageContent({"found": found}, command, build_url("why", **params))


async def history(api: ApiClient, query: QueryParams) -> PageContent:
    """What happened and who caused it, on one timeline with keys, tokens, primaries and changes of leader."""
    names = ("service", "instance", "actor", "since", "until", "only", "key_text")
    filters = {name: text for name in names if (text := query.get(name, "").strip())}
    params = {**filters, "before": query.get("before") or None, "include": None if "only" in filters else "all"}
    if params.pop("only", None):
        params.pop("key_text", None)
    params["by"] = params.pop("actor", None)  # any name in the column By
    flags = ("by", "since", "until", "before", "include", "key_text")
    options = [f"--{name.replace('_', '-')}={params[name]}" for name in flags if params.get(name)]
    command = command_line("history", filters.get("service", ""), filters.get("instance", ""), options=options)
    since_ms, until_ms = time_range(filters)
    params["since"] = str(since_ms) if since_ms else None
    params["until"] = None if until_ms is None else str(until_ms)
    found = await api.read("history", **params, limit=200, collapse="true")

    hints: list[str] = []
    # The events of keys, tokens and leaders are in the history of any service, even of one that does not exist.
    if not any("service_id" in event for event in found["events"]):
        hints += await service_hints(api, filters.get("service", ""), filters.get("instance", ""))
    if not found["events"]:
        hints += time_hints(api, since_ms) or await actor_hints(api, filters.get("actor", ""), **{**params, "by": None})
    fields = {"found": found, "filters": filters, "since_ms": since_ms, "hints": hints}
    return PageContent(fields, command, build_url("history", **params, collapse="true"))


async def checks(api: ApiClient, query: QueryParams) -> PageContent:
    """Health checks, the worst verdict first, and how many have each verdict."""
    listing = Listing.parse("checks", query, ("service", "verdict"))
    params = {**dict(listing.params), "sort": "verdict", "after": listing.after or None, "limit": PAGE_ROWS}
    found = await api.read("checks", **params)
    hints = () if found["checks"] else await service_hints(api, listing.value("service"))
    fields = {"found": found, "listing": listing, "nodes_service": NODES, "hints": hints}
    options = [f"--verdict={verdict}" for verdict in listing.values("verdict")]
    command = "" if listing.value("text") else command_line("checks list", listing.value("service"), options=options)
    return PageContent(fields, command, build_url("checks", **params))


async def traffic(api: ApiClient, query: QueryParams) -> PageContent:
    """Active pull-outs (drains) and route rules."""
    service = query.get("service", "").strip()
    params = {"service": service or None, "cursor": query.get("cursor") or None}
    found = await api.read("traffic", **params, limit=TRAFFIC_ROWS)
    out = [(target_of(row), row["orders"]) for row in found["out"]]
    path = build_url("traffic", **params)
    # The pull-outs of machines and whole zones are listed for any service.
    hints = () if found["rules"] else await service_hints(api, service)
    return PageContent({"out": out, "found": found, "hints": hints}, command_line("traffic", service), path)


async def regions(api: ApiClient, query: QueryParams) -> PageContent:
    """The links to other regions, with the errors that this node has seen, and the failover policies."""
    links = await api.read("regions")
    failover = await api.read("failover", after=query.get("after"), limit=100)
    fields = {"links": links, "failover": failover, "poll": bool(links["imports"])}
    return PageContent(fields, command_line("region list"), "regions")


async def members(_api: ApiClient, _: QueryParams) -> PageContent:
    """The members and the leader. The data is in the status report, which every template receives."""
    return PageContent({}, command_line("member list"), "status/report")


async def listeners(api: ApiClient, query: QueryParams) -> PageContent:
    """The clients that watch for changes or have recently read, at all members."""
    service = query.get("service", "").strip() or None
    command = command_line("listeners", service or "", options=["--readers"])
    recent = await api.read("status/readers", service=service, limit=READERS_SHOWN)
    # Clients that read all services are listed for any name.
    fields = {"recent": recent, "hints": await service_hints(api, service or "")}
    try:
        found = await api.read("status/listeners", service=service, members="all")
    except ConsoleError as exc:
        if exc.status != HTTPStatus.FORBIDDEN:
            raise
        # A token that may read only some services sees their readers, but no watchers.
        return PageContent({**fields, "found": None}, command, build_url("status/readers", service=service))
    url = build_url("status/listeners", service=service, members="all")
    return PageContent({**fields, "found": found}, command, url)


PAGES: Mapping[str, Page] = {
    "": overview,
    "services": services,
    "service": service,
    "instance": instance,
    "find": find,
    "machines": machines,
    "lost": lost,
    "why": why,
    "history": history,
    "outages": outages,
    "checks": checks,
    "traffic": traffic,
    "locks": locks,
    "primaries": primaries,
    "keys": keys,
    "listeners": listeners,
    "regions": regions,
    "members": members,
    "tokens": tokens,
}
"""Pages by path below ``/ui/``. Each template is named after its function."""

"""The page of outages, and their rows on the overview."""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.console.api_client import ApiClient, Row
from artemis.api.console.content import PAGE_ROWS, PageContent, build_url, command_line
from artemis.api.console.events import start_of_second, timeline_url
from artemis.api.service.access.authenticator import DAY_MS

OVERVIEW_OUTAGES = 20
"""The number of services whose outages the overview shows."""


async def outages(api: ApiClient, query: Mapping[str, str]) -> PageContent:
    """The periods in which nothing served a service."""
    names = ("service", "team", "since", "until", "orderly", "latest")
    filters = {name: text for name in names if (text := query.get(name, "").strip())}
    since_ms = start_of_second("since", filters["since"]) if "since" in filters else 0
    params: dict[str, str | int | None] = {**filters, "since": since_ms or None, "before": query.get("before") or None}
    if "until" in filters:
        params["until"] = start_of_second("until", filters["until"]) + 999
    found = await api.read("outages", **params, limit=PAGE_ROWS)

    options = [f"--{name}={filters[name]}" for name in ("team", "since", "until") if name in filters]
    options += [f"--{name}" for name in ("orderly", "latest") if filters.get(name) == "true"]
    if params["before"]:
        options.append(f"--before={params['before']}")
    command = command_line("outages", filters.get("service", ""), options=options)
    fields = {"found": _with_links(found), "filters": filters, "since_ms": since_ms}
    return PageContent(fields, command, build_url("outages", **params))


async def recent_outages(api: ApiClient) -> Row:
    """The last outage of each service that has had one within 24 hours, and the start of that time as ``since``."""
    since_ms = max(0, api.now_ms - DAY_MS)
    found = await api.read("outages", since=since_ms, latest="true", limit=OVERVIEW_OUTAGES)
    return {**_with_links(found), "since": since_ms}


def _with_links(found: Row) -> Row:
    return {**found, "outages": list(map(_with_link, found["outages"]))}


def _with_link(outage: Row) -> Row:
    """Add the link to the service's timeline. That ends with the failure, so that the cause is near its top."""
    event = outage.get("event", {})
    began_orderly = event.get("event") in ("unregistered", "pulled-out") and "detail" not in event
    until_ms = outage.get("until") if began_orderly or "start_unknown" in outage else outage["since"]
    return {**outage, "began_orderly": began_orderly, "url": timeline_url(outage["service_id"], until_ms=until_ms)}

"""The page of outages, their rows on the overview, and the notice on the page of a service that is down."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

from artemis.api.common.text import began_on_purpose, outage_kind
from artemis.api.console.api_client import ApiClient, Row
from artemis.api.console.content import PAGE_ROWS, PageContent, build_url, command_line
from artemis.api.console.events import time_range, timeline_url
from artemis.api.console.hints import service_hints, team_hints, time_hints
from artemis.api.service.access.authenticator import DAY_MS

OVERVIEW_OUTAGES = 100
"""The overview shows this many ongoing outages, and this many of the latest, so that neither displace the others."""


async def outages(api: ApiClient, query: Mapping[str, str]) -> PageContent:
    """The periods in which nothing served a service."""
    names = ("service", "team", "since", "until", "orderly", "ongoing", "latest")
    filters = {name: text for name in names if (text := query.get(name, "").strip())}
    since_ms, until_ms = time_range(filters)
    params = {**filters, "since": since_ms or None, "until": until_ms, "before": query.get("before") or None}
    found = await api.read("outages", **params, limit=PAGE_ROWS)

    options = [f"--{name}={filters[name]}" for name in ("team", "since", "until") if name in filters]
    options += [f"--{name}" for name in ("orderly", "ongoing", "latest") if filters.get(name) == "true"]
    if params["before"]:
        options.append(f"--before={params['before']}")
    command = command_line("outages", filters.get("service", ""), options=options)
    fields: Row = {"found": _with_links(found), "filters": filters, "since_ms": since_ms}
    if not found["outages"]:
        fields["hints"] = [
            *await service_hints(api, filters.get("service", "")),
            *await team_hints(api, filters.get("team", "")),
            *time_hints(api, since_ms),
        ]
    return PageContent(fields, command, build_url("outages", **params))


async def recent_outages(api: ApiClient) -> Row:
    """The last outage of each service that has had one within 24 hours, the ongoing ones first.

    Besides the fields of the route, it has the start of that time as ``since``, and ``services_down``. A dismissal
    counts as the end of an outage here.
    """
    since_ms = max(0, api.now_ms - DAY_MS)
    ongoing, latest = await asyncio.gather(
        api.read("outages", ongoing="true", undismissed="true", count="true", limit=OVERVIEW_OUTAGES),
        api.read("outages", since=since_ms, latest="true", limit=OVERVIEW_OUTAGES),
    )
    recent = [row for row in latest["outages"] if "dismissed" not in row or row["dismissed"]["at"] >= since_ms]
    by_service = {row["service_id"]: row for row in (*ongoing["outages"], *recent)}
    found = {**latest, "outages": list(by_service.values())}
    return {**_with_links(found), "since": since_ms, "services_down": ongoing["services_down"]}


async def ongoing_outage(api: ApiClient, service: str) -> Row:
    """The template variables ``outage`` and ``loss``: what the history and the replicated state say of a service.

    Either may be None while the service is down. The state has only losses and interruptions, and the history may be
    off or have a gap.
    """
    periods = (await api.read("outages", service=service, ongoing="true", orderly="true", limit=1))["outages"]
    losses = (await api.read("lost-services", service=service))["services"]
    if not losses:
        losses = (await api.read("lost-services", service=service, interrupted="true"))["services"]
    return {
        "outage": next((_with_link(row) for row in periods if "until" not in row), None),
        "loss": next(iter(losses), None),
    }


def _with_links(found: Row) -> Row:
    return {**found, "outages": list(map(_with_link, found["outages"]))}


def _with_link(outage: Row) -> Row:
    """Add the link to the service's timeline. That ends with the failure, so that the cause is near its top."""
    kind = outage_kind(outage)
    failed_later = kind == "failure" and began_on_purpose(outage)
    until_ms = outage.get("until") if failed_later or "start_unknown" in outage else outage["since"]
    url = timeline_url(outage["service_id"], until_ms=until_ms)
    return {**outage, "kind": kind, "failed_later": failed_later, "url": url}

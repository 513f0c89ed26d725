"""The console's first page."""

from __future__ import annotations

import asyncio

from starlette.datastructures import QueryParams

from artemis.api.console.api_client import ROWS_MAX, ApiClient
from artemis.api.console.content import EVENT_ROWS, PageContent, command_line
from artemis.api.console.events import collapse_events
from artemis.api.console.outages import recent_outages

OVERVIEW_EVENTS = 200
"""The number of recent events that the overview collapses into at most ``EVENT_ROWS`` rows."""


async def overview(api: ApiClient, _: QueryParams) -> PageContent:
    """The cluster's health, with the services that have the smallest share of available instances first."""
    found = await api.read("services", trouble="true", warnings="true", limit=ROWS_MAX)
    # Both wait for the history's database, so that a slow disk delays the page only once.
    events, recent = await asyncio.gather(
        api.read("history", limit=OVERVIEW_EVENTS, collapse="true"), recent_outages(api)
    )
    troubled = sorted(found["services"], key=lambda row: row["up"] / (row["in_traffic"] + row.get("failing", 0) or 1))
    fields = {"troubled": troubled, "more": "next" in found, "events": collapse_events(events["events"])[:EVENT_ROWS]}
    # Count the services whose instances are all available, and which are listed only because a check warns.
    fields["only_warning"] = sum(row["up"] == row["in_traffic"] > 0 and "failing" not in row for row in troubled)
    undismissed = [row for row in recent["outages"] if "dismissed" not in row]
    failover = await api.read("failover")
    fields |= {
        "stale": [link for link in await api.read_imports() if link["state"] == "stale"],
        "recent": recent,
        "ongoing": recent["services_down"],
        "failed": sum(row["kind"] == "failure" for row in undismissed),
        "in_failover": failover["in_failover"],
        "failed_over": [row for row in failover["services"] if row["in_use"]],
    }
    # The page polls, because health problems can begin and end without a change of the registry.
    return PageContent({**fields, "poll": True}, command_line("status"), "status/report")

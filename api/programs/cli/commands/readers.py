"""The recent readers of services: as a table for ``artemis listeners``, and as advice after ``artemis pull-out``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from artemis.api.common.times import duration
from artemis.api.programs.cli.api_client import connect_briefly
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import CommandError, hint, printable, table
from artemis.errors import ArtemisError
from artemis.model import canonical

ADVICE_TIMEOUT_S = 0.5
ADVICE_MEMBER_WAIT_MS = 200
ADVICE_ROWS_MAX = 200
QUERY_SERVICES_MAX = 50
"""A node accepts 64 query parameters."""
READERS_NAMED = 3
BLIND_SPOTS = (
    "DNS clients are not listed. Eureka clients usually fetch all services, so it is unknown which ones they call."
)

Row = Mapping[str, Any]


def services_of(client: Row) -> object:
    """Return the table cell with the services that a client watches or reads. The API truncates long lists."""
    if "services" not in client:
        return "all"
    more = client["service_count"] - len(client["services"])
    return [*client["services"], *([f"and {more} more"] if more else [])]


def reader_table(readers: Sequence[Row]) -> Iterator[str]:
    """Yield the lines of the table of readers."""
    header = ("ADDRESS", "TOKEN", "SUBJECT", "PROTOCOL", "SERVICES", "LAST", "INTERVAL", "PASSING", "CLIENT")
    rows = [
        (
            each.get("address"),
            each.get("token"),
            each.get("subject"),
            each["protocol"],
            services_of(each),
            duration(each["age_ms"]),
            "watching" if each["watching"] else _interval(each),
            {True: "yes", False: "no", None: None}[each.get("passing")],
            each.get("user_agent"),
        )
        for each in readers
    ]
    return table(header, *rows)


def _interval(reader: Row) -> str | None:
    """Format an interval in seconds. ``duration`` would round 119 s down to one minute."""
    if "interval_ms" not in reader:
        return None
    return f"{round(reader['interval_ms'] / 1000, 1):g}s"


def advise_on_readers(service_ids: Sequence[str]) -> None:
    """Name the readers that may keep calling instances of these services after a pull-out. Never fails."""
    # With --json, errors go to stderr as JSON, so a program may be parsing stderr too.
    if not service_ids or options().quiet or options().json:
        return
    named = service_ids if len(service_ids) <= QUERY_SERVICES_MAX else None
    try:
        with connect_briefly(ADVICE_TIMEOUT_S) as client:
            query = {"service": named, "limit": ADVICE_ROWS_MAX, "wait": ADVICE_MEMBER_WAIT_MS}
            found = client.request("/api/status/readers", query).content
    except (ArtemisError, CommandError):
        return  # the node is busy, and the pull-out has succeeded all the same

    wanted = set(map(canonical, service_ids))
    readers = [each for each in found["readers"] if "services" not in each or wanted.intersection(each["services"])]
    advice = list(_advice(readers))
    for line in advice:
        hint(printable(line))
    if not advice:
        return
    if any(warning["code"] in ("no-response", "table-full") for warning in found["warnings"]):
        hint("The list of readers is incomplete, so there may be slower ones; see artemis listeners --readers.")
    else:
        hint("There may be other readers; see artemis listeners --readers.")


def _advice(readers: Sequence[Row]) -> Iterator[str]:
    # Ignore Prometheus: it polls slowly, but only scrapes, so stopping an instance loses no real traffic.
    pollers = [each for each in readers if each["polling"] and each["protocol"] != "prometheus"]
    if pollers:
        slowest = max(pollers, key=lambda each: each["interval_ms"])
        yield (
            f"The slowest known poller, {_name(slowest)}, reads every {_interval(slowest)}. "
            "It may keep calling for that long, plus the time for which it caches."
        )
    if names := sorted({_name(each) for each in readers if each.get("passing") is False}):
        more = " and others" if len(names) > READERS_NAMED else ""
        yield (
            "Consul readers that ask without ?passing keep calling pulled-out instances, unless they evaluate the "
            f"checks themselves, as Traefik does: {', '.join(names[:READERS_NAMED])}{more}."
        )


def _name(reader: Row) -> str:
    details = [reader["protocol"]]
    if "token" in reader:
        details.append(f"token {reader['token']}")
    if "user_agent" in reader:
        details.append(reader["user_agent"])
    return f"{reader.get('address', 'an unknown address')} ({', '.join(details)})"

"""``artemis outages``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from artemis.api.common.text import began_on_purpose, change_texts, outage_kind
from artemis.api.common.times import duration
from artemis.api.programs.cli.api_client import read
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.history import (
    BEFORE,
    GAPS_SHOWN,
    actor_text,
    end_time,
    gap_period,
    hint_other_spelling,
    past_time,
    table_with_actors,
)
from artemis.api.programs.cli.options import CliCommand, single_option
from artemis.api.programs.cli.output import hint, printable, show, time_of

_COLUMNS = ("SERVICE", "FROM", "TO", "DURATION", "KIND", "EVENT", "INSTANCE", "DETAILS")


@click.command(cls=CliCommand, short_help="List the periods in which a service had no serving instance.")
@click.argument("service", default="", shell_complete=service_names)
@click.option(
    "--since",
    "--last",
    metavar="TIME",
    type=past_time,
    help="Omit outages that ended before this time (2026-03-02T09:14; UTC by default), or longer ago than this (2h).",
)
@click.option(
    "--until", metavar="TIME", type=end_time, help="Only outages that had begun by this time, or this long ago."
)
@single_option("--team", metavar="TEAM", help="Only the services of this team; - for those without a team.")
@click.option(
    "--orderly",
    is_flag=True,
    help="Also show outages that began with an orderly stop, such as the end of a job.",
)
@click.option("--ongoing", is_flag=True, help="Show only outages that have not ended.")
@click.option("--latest", is_flag=True, help="Show only the last outage of each service.")
@BEFORE
@click.option("--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="Maximum number of rows.")
def outages(
    service: str, since: int | None, orderly: bool, ongoing: bool, latest: bool, **filters: str | int | None
) -> None:
    """List the periods in which SERVICE, or any service, had no serving instance, the latest first.

    EVENT is what began the period. <= before a time means then or earlier: this member did not record the exact time.

    Example: artemis outages --since 24h --team shop
    """
    switches = {"orderly": orderly, "ongoing": ongoing, "latest": latest}
    flags = {name: "true" for name, is_set in switches.items() if is_set}
    found = read("outages", service=service or None, since=since, **flags, **filters)
    rows = found["outages"]
    show(found, table_with_actors(_COLUMNS, map(_row, rows), [row.get("event", {}) for row in rows]))
    if service and not rows:
        hint_other_spelling(service)
    if not rows and not orderly:
        hint("Periods that began with an orderly stop are hidden. To show them, add --orderly.")
    if "older" in found:
        hint(f"For older outages, repeat the command with --before {printable(found['older'])}")
    _hint_incomplete(found, since or 0)


def _row(outage: Mapping[str, Any]) -> tuple[object, ...]:
    event = outage.get("event", {})
    start = _bounded_time(outage["since"], is_exact="start_unknown" not in outage)
    end, length = "ongoing", None
    if "until" in outage:
        end = _bounded_time(outage["until"], is_exact="end_unknown" not in outage)
        if "start_unknown" not in outage and "end_unknown" not in outage:
            length = duration(max(0, outage["until"] - outage["since"]))
    kind = outage_kind(outage)
    details = event.get("detail") or ", ".join(change_texts(event)) or None
    if "deleted_token" in event:
        details = f"its token {event['deleted_token']} was deleted at {time_of(event['token_deleted_at'])}"
    notes = [details]
    if "by" in outage:
        notes.append(f"by {outage['by']}: {outage.get('reason', 'no reason given')}")
    elif "reason" in outage:  # Consul's maintenance mode has no author
        notes.append(outage["reason"])
    if kind == "failure" and began_on_purpose(outage):
        notes.append("an instance was failing, down or lost, or crashed")
    if "dismissed" in outage:
        dismissal = outage["dismissed"]
        who = actor_text(dismissal.get("actor")) or dismissal.get("address")
        notes.append(f"dismissed at {time_of(dismissal['at'])}" + (f" by {who}" if who else ""))
    details = "; ".join(filter(None, notes)) or None
    return outage["service_id"], start, end, length, kind, event.get("event"), event.get("instance_id"), details


def _bounded_time(at_ms: int, *, is_exact: bool) -> str:
    return f"{'' if is_exact else '<='}{time_of(at_ms)}"


def _hint_incomplete(found: Mapping[str, Any], since_ms: int) -> None:
    if "degraded" in found:
        hint(f"Outages may be missing on this member, because {printable(found['degraded'])}.")
    elif since_ms < found["complete_since"]:
        hint(f"Outages that began before {time_of(found['complete_since'])} may have been deleted.")
    gaps = found.get("gaps", ())
    for gap in gaps[-GAPS_SHOWN:]:
        hint(
            f"This member did not record {gap_period(gap)}, so outages of that time may be missing."
            " Another member may have them: name it with --server."
        )
    if len(gaps) > GAPS_SHOWN:
        hint("It has earlier gaps too, which --json lists.")

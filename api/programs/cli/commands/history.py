"""``artemis history`` and ``why``."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import click

from artemis.api.common.text import change_texts, counted, event_address
from artemis.api.common.times import parse_past_time_ms
from artemis.api.programs.cli.api_client import has_instances, read
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.options import CliCommand, not_blank, options, single_option
from artemis.api.programs.cli.output import hint, printable, show, table, time_of
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.errors import ArtemisError

GAPS_SHOWN = 3


def past_time(text: str) -> int:
    """Parse a time, or a duration before now, into Unix milliseconds. Raises ``BadParameter``."""
    if len(text) in (10, 13) and text.isascii() and text.isdigit():
        return int(text.ljust(13, "0"))
    if (at_ms := parse_past_time_ms(text, time.time())) is not None:
        return at_ms
    raise click.BadParameter(f"must be a duration such as 2h, or a time such as 2026-03-02T09:14Z, not {text!r}")


def end_time(text: str) -> int:
    """Parse an inclusive end time like ``past_time``. A time without milliseconds includes its whole second."""
    at_ms = past_time(text)
    is_exact = at_ms % 1000 or (len(text) == 13 and text.isdigit())
    return at_ms if is_exact else at_ms + 999


UNTIL = click.option(
    "--until",
    metavar="TIME",
    type=end_time,
    help="Only events up to this time (2026-03-02T09:14), or at least this old (2h).",
)
ACTOR = click.option(
    "--actor", metavar="NAME", type=not_blank, help="Only changes by this token, or by this JWT subject."
)
BEFORE = click.option(
    "--before", metavar="CURSOR", help="Show the next page. Use the cursor that the previous page printed."
)


def hint_extent(found: Mapping[str, Any]) -> None:
    """Say how to get the next page of a history or, on the last page, from which revision it is complete."""
    if "older" in found:
        hint(f"For older events, repeat the command with --before {printable(found['older'])}")
    elif (revision := found.get("complete_after")) is not None:
        hint(f"The history is complete {f'after revision {revision}' if revision else 'from the beginning'}.")


def table_with_actors(
    header: Sequence[str], rows: Iterable[Sequence[object]], changes: Iterable[Mapping[str, Any]]
) -> Iterator[str]:
    """Format a table with one row per change. If any has an actor, append a column ACTOR, so no other column moves."""
    actors = [actor_text(change.get("actor")) for change in changes]
    if not any(actors):
        return table(header, *rows)
    return table((*header, "ACTOR"), *[(*row, actor) for row, actor in zip(rows, actors, strict=True)])


def actor_text(actor: Mapping[str, str] | None) -> str | None:
    if actor is None:
        return None
    return f"{actor['subject']} ({actor['token']})" if actor.get("subject") else actor["token"]


@click.command(cls=CliCommand, short_help="Show what happened, and who did it.")
@click.argument("service", default="", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
@click.option(
    "--since",
    "--last",
    metavar="TIME",
    type=past_time,
    help="Only events since this time (2026-03-02T09:14; UTC unless it has an offset), or this long ago (2h).",
)
@UNTIL
@ACTOR
@click.option(
    "--by", metavar="NAME", type=not_blank, help="Like --actor, but NAME may also be a stated author or an IP address."
)
@BEFORE
@click.option("--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="Maximum number of events.")
@click.option(
    "--collapse/--no-collapse",
    default=None,
    help="One row for each action of an operator, including rule changes. [default: yes, unless --json is given]",
)
@repeatable_option(
    "--include",
    metavar="KINDS",
    help="Also show events of these kinds, separated by commas: keys, tokens, primaries, leaders, or all.",
)
@click.option(
    "--key-text",
    metavar="TEXT",
    type=not_blank,
    help="With --include keys, hide single-key writes whose key does not contain TEXT. Multi-key writes are shown.",
)
@click.option(
    "--wide", is_flag=True, help="Add each instance's address, what changed, and how many instances served afterwards."
)
def history(
    service: str,
    instance: str,
    since: int | None,
    limit: int,
    collapse: bool | None,
    include: tuple[str, ...],
    wide: bool,
    **filters: str | int | None,
) -> None:
    """Show the events of a SERVICE, of one INSTANCE of it, or of all services, newest first.

    Each member records its own history, for up to 30 days.

    Example: artemis history orders --since 2h --wide --include all
    """
    collapsed: str | None = None
    if collapse or (collapse is None and not options().json):
        collapsed = "true"
    query = {"service": service or None, "instance": instance or None, "since": since, "limit": limit, **filters}
    query["include"] = ",".join(include) or None
    found = read("history", **query, collapse=collapsed)
    show(found, event_table(found["events"], wide=wide))
    if service and not any("service_id" in event for event in found["events"]):
        hint_other_spelling(service)
    if found["truncated"]:
        if not filters["before"]:
            hint(f"These are the newest {limit} events. There are older ones.")
        hint_extent(found)
    hint_incomplete(found, since or 0)
    if not wide and not options().json and any(map(_needs_wide_table, found["events"])):
        hint("--wide shows addresses, and what changed.")


def _needs_wide_table(event: Mapping[str, Any]) -> bool:
    """Whether the ordinary columns leave out something important about an instance's event."""
    if "instance_id" not in event:
        return False
    was_edited = any(change["field"] != "health" for change in event.get("changes", ()))
    was_permanent = "url" in event and "ip" in event
    return was_edited or was_permanent or "deleted_token" in event


def gap_period(gap: Mapping[str, int]) -> str:
    start = f"from {time_of(gap['since'])} to" if gap["since"] else "before"
    return f"{start} {time_of(gap['until'])}"


def hint_incomplete(found: Mapping[str, Any], since_ms: int) -> None:
    """Say what a page of the history may lack. ``since_ms``: the earliest time that was asked for."""
    if found["truncated"] and found["events"]:
        since_ms = found["events"][-1]["at"]
    if since_ms < found["complete_since"]:
        hint(
            f"The history is complete since {time_of(found['complete_since'])}. Of the time before, it may have only"
            " the last removals and the actions of operators."
        )
    for gap in found.get("gaps", ())[-GAPS_SHOWN:]:
        hint(
            f"This member did not record {gap_period(gap)}, so those events lack details or are missing."
            " Another member may have them: name it with --server."
        )
    if "degraded" in found:
        hint(f"Events may be missing or lack details on this member, because {printable(found['degraded'])}.")
    if "not_permitted" in found:
        hint(f"The events of {' and '.join(found['not_permitted'])} are omitted. They need a token that may read them.")


@click.command(cls=CliCommand, short_help="Explain why an instance is not available.")
@click.argument("service", default="", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
@single_option(
    "--ip",
    metavar="IP[:PORT]",
    help="All local instances that are or were at this address. It may also be a host name or a URL.",
)
@click.option("--region", metavar="REGION", help="Region of the client that does not find the instance.")
@click.option("--zone", metavar="ZONE", help="Zone of the client that does not find the instance.")
def why(service: str, instance: str, **filters: str | None) -> None:
    """Explain why clients do not get an INSTANCE of SERVICE. Without INSTANCE, explain all that are unavailable.

    Example: artemis why orders
    """
    if bool(service) == bool(filters["ip"]):
        raise click.UsageError("give SERVICE, with or without INSTANCE, or --ip")
    found = read("why", service=service or None, instance=instance or None, **filters)
    show(found, [printable(("" if instance else _prefix(each)) + each["text"]) for each in found["reasons"]])
    if found["truncated"]:
        hint("There are more. Name one INSTANCE of a SERVICE.")


def hint_other_spelling(service: str) -> None:
    """Say so if a list is empty only because the name of its service is misspelled."""
    with suppress(ArtemisError):  # the hint is optional
        # Explaining a service that exists would examine each of its instances.
        if has_instances(service):
            return
        for reason in read("why", service=service)["reasons"]:
            if reason["code"] == "other-spelling":
                hint(printable(reason["text"]))


def _prefix(reason: Mapping[str, Any]) -> str:
    return f"{reason['service_id']}/{reason['instance_id']}: " if "instance_id" in reason else ""


def event_table(events: Sequence[Mapping[str, Any]], *, wide: bool = False) -> Iterator[str]:
    """Format history events as a table."""
    header: tuple[str, ...] = ("TIME", "EVENT", "SERVICE", "INSTANCE", "BY", "REASON")
    rows: list[tuple[object, ...]] = [
        (
            time_of(event["at"]),
            event["event"],
            event.get("service_id"),
            subject_of(event),
            event.get("by") or event.get("address"),
            _explanation(event),
        )
        for event in events
    ]
    if wide:
        header += ("ADDRESS", "SERVING", "CHANGES")
        rows = [
            (*row, event_address(event), event.get("serving"), _changes(event))
            for row, event in zip(rows, events, strict=True)
        ]
    return table_with_actors(header, rows, events)


def _changes(event: Mapping[str, Any]) -> str | None:
    if "deleted_token" in event:
        return f"its token {event['deleted_token']} was deleted at {time_of(event['token_deleted_at'])}"
    if "instance_id" not in event:
        return None  # the column REASON has them
    return ", ".join(change_texts(event)) or None


def _explanation(event: Mapping[str, Any]) -> str | None:
    if "revision" in event:
        return f"{counted(event['keys'], 'key')} at revision {event['revision']}"
    if "term" in event:
        return f"term {event['term']}"
    if "instance_id" not in event and "changes" in event:
        return ", ".join(change_texts(event))
    details = [event.get("detail"), counted(event["instances"], "instance") if "instances" in event else None]
    detail = "; ".join(filter(None, details))
    return f"{event['reason']} ({detail})" if event.get("reason") and detail else event.get("reason") or detail


def subject_of(event: Mapping[str, Any]) -> str | None:
    """Return the instance, machine, zone, group, rule, key, token or member that an event or a pull-out is about."""
    match event.get("target"):
        case "machine":
            return f"ip={event['ip']}"
        case "group" if event.get("all_zones"):
            return f"group={event['group_id']}"
        case "zone" | "group":
            return "/".join([f"zone={event.get('zone_id', '')}", *([event["group_id"]] if "group_id" in event else [])])
        case _:
            if event.get("keys", 0) > 1:
                return f"prefix={event['key']}"
            named = (f"{name}={event[name]}" for name in ("rule", "key", "token", "member") if name in event)
            return next(named, event.get("instance_id"))

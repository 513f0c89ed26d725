"""``artemis services``, ``instances``, ``machines``, ``find`` and ``describe``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NoReturn

import click

from artemis.api.common import endpoints
from artemis.api.common.times import duration
from artemis.api.programs.cli.api_client import read
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.commands.history import event_table, hint_incomplete
from artemis.api.programs.cli.options import CliCommand, combine, single_option
from artemis.api.programs.cli.output import CommandError, hint, printable, show, table, time_of
from artemis.api.programs.repeatable_options import repeatable_option

EVENTS_SHOWN = 10

Row = Mapping[str, Any]


_SERVICE_COLUMNS = ("SERVICE", "UP", "REGISTERED", "ZONES")
_HEALTH = ("healthy", "unhealthy", "unavailable", "up", "down", "pulled-out", "starting", "failing", "warning", "held")

_filter_options = combine(
    repeatable_option("--metadata", metavar="NAME[=VALUE]", help="Only instances with this metadata."),
    repeatable_option("--tag", metavar="TAG", help="Only instances with this tag."),
    single_option("--group", metavar="GROUP", help="Only instances in this group."),
    single_option("--zone", metavar="ZONE", help="Only instances in this zone."),
    single_option(
        "--health",
        metavar="STATE",
        type=click.Choice(_HEALTH, case_sensitive=False),
        help=f"Only instances in this state: {', '.join(_HEALTH)}. healthy and up mean available; unhealthy means"
        " unavailable but not pulled out.",
    ),
    single_option("--team", metavar="TEAM", help="Only the services of this team; - for those without a team."),
    single_option(
        "--from", metavar="REGION", help="List the services imported from this region instead of the local ones."
    ),
)
"""Options that are query parameters of the same name. An instance must meet all of them."""


@click.command(cls=CliCommand, short_help="List the services.")
@click.argument("text", default="")
@_filter_options
def services(text: str, **filters: Any) -> None:
    """List the services whose name contains TEXT, or all. With filters, those that have a matching instance.

    UP is the number of available instances. The others are pulled out, hidden by a check or held, or have a status
    other than up.

    Example: artemis services pay --health unhealthy
    """
    result = read("services", text=text, limit=1000, **filters)
    rows = [(each["service_id"], each["up"], each["registered"], each["zones"]) for each in result["services"]]
    if not rows and any(filters.values()):
        raise CommandError("no service matches the filters", code="not-found")
    if text and not rows:
        raise CommandError(f"no service has {text!r} in its name", code="not-found")
    teams = [each.get("team") for each in result["services"]]
    if any(teams):
        show(result, table((*_SERVICE_COLUMNS, "TEAM"), *((*row, team) for row, team in zip(rows, teams, strict=True))))
    else:
        show(result, table(_SERVICE_COLUMNS, *rows))


@click.command(cls=CliCommand, short_help="List the instances of a service.")
@click.argument("service", required=False, shell_complete=service_names)
@_filter_options
def instances(service: str | None, **filters: Any) -> None:
    """List the instances of SERVICE, or of all services, including those that are hidden from clients.

    LEASE is the time until the lease expires unless it is renewed.

    Example: artemis instances orders --metadata version=2 --health healthy
    """
    if service == "" and not any(filters.values()):
        raise click.UsageError("give SERVICE or a filter")
    result = read("instances", service=service or None, limit=1000, **filters)
    if not result["instances"] and (service or any(filters.values())):
        if service and not (any(filters.values()) and _is_registered(service)):
            fail_not_found(service, "-")
        raise CommandError("no instance matches the filters", code="not-found")
    show(result, _table(result["instances"], service=not service))


@click.command(cls=CliCommand, short_help="Find instances of all services.")
@click.argument("text")
@_filter_options
def find(text: str, **filters: Any) -> None:
    """Find instances by id, address, machine or URL, in all services.

    End an address with a colon to exclude longer ones. For example, '10.0.0.7:' does not match 10.0.0.70.

    Example: artemis find 10.0.0.7
    """
    result = read("instances", text=text, limit=1000, **filters)
    if not result["instances"]:
        subject = "no instance that matches the filters" if any(filters.values()) else "no instance"
        raise CommandError(f"{subject} has {text!r} in its id, address, machine or URL", code="not-found")
    show(result, _table(result["instances"], service=True))


@click.command(cls=CliCommand, short_help="List the machines on which instances run.")
@click.argument("text", default="")
@single_option("--zone", metavar="ZONE", help="Only machines with instances in this zone.")
def machines(text: str, zone: str | None) -> None:
    """List the machines whose address or name contains TEXT, or all. OUT means that the machine is pulled out.

    Example: artemis machines 10.0.0.
    """
    result = read("machines", text=text, zone=zone, limit=1000)
    rows = [
        (row["ip"], row["up"], row["registered"], "yes" if row["pulled_out"] else "no", row["zones"], row["services"])
        for row in result["machines"]
    ]
    if (text or zone) and not rows:
        raise CommandError("no machine matches", code="not-found")
    show(result, table(("ADDRESS", "UP", "REGISTERED", "OUT", "ZONES", "SERVICES"), *rows))


@click.command(cls=CliCommand, short_help="Show the details of a service or instance.")
@click.argument("service", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
def describe(service: str, instance: str) -> None:
    """Show the details of SERVICE, or of one INSTANCE of it, with recent changes and who made them.

    Example: artemis describe orders orders-1
    """
    query = {"service": service, "instance": instance or None}
    rows = read("instances", **query, limit=1000)["instances"]
    if not rows:
        fail_not_found(service, instance or "-")
    history = read("history", **query, limit=EVENTS_SHOWN)
    result = {"instances": rows, "events": history["events"]}
    has_more_reasons = False
    if instance:
        explanation = read("why", **query)
        result["reasons"] = explanation["reasons"]
        has_more_reasons = explanation["truncated"]
        lines = [line for row in rows for line in _fields(row)]
        lines += ["", *(printable(reason["text"]) for reason in result["reasons"])]
    else:
        zones = sorted({row["zone_id"] for row in rows if row.get("zone_id")})
        up = sum(_state(row) == "up" or row.get("routing_state") == "warning" for row in rows)
        title = f"{rows[0]['service_id']}: {up} of {len(rows)} instances are up; zones: {', '.join(zones) or '-'}"
        if "team" in rows[0]:
            title += f"; team: {rows[0]['team']}"
        lines = [printable(title), "", *_table(rows)]
    show(result, [*lines, "", *event_table(history["events"])])
    if has_more_reasons:
        hint("There are more reasons than those shown.")
    if history["truncated"]:
        hint("There are older events; artemis history shows them.")
    else:
        hint_incomplete(history, 0)


def _is_registered(service: str) -> bool:
    return any(reason["code"] == "service" for reason in read("why", service=service)["reasons"])


def fail_not_found(service: str, instance: str) -> NoReturn:
    """Raise ``CommandError`` with the reason why an instance is missing. ``instance="-"`` asks about the service."""
    reasons = read("why", service=service, instance=instance)["reasons"]
    if instance == "-" and not any(reason["code"] == "other-spelling" for reason in reasons):
        remote = [
            reason["text"]
            for reason in reasons
            if reason["code"] in ("link", "failover") and "instance_id" not in reason
        ]
        raise CommandError(". ".join([f"there is no service {service!r}", *remote[:1]]), code="not-found")
    raise CommandError(" ".join(reason["text"] for reason in reasons), code="not-found")


def _table(rows: Sequence[Row], *, service: bool = False) -> Iterator[str]:
    """Format instances. The columns after LEASE appear only if an instance has a value for them."""
    heading = ("SERVICE", "INSTANCE", "ADDRESS", "ZONE", "STATUS", "LEASE", "GROUP", "VERSION", "TAGS", "CHECKS")
    cells = list(map(_cells, rows))
    optional = heading.index("GROUP")
    shown = [at for at in range(0 if service else 1, len(heading)) if at < optional or any(row[at] for row in cells)]
    return table(*([row[at] for at in shown] for row in (heading, *cells)))


def _cells(row: Row) -> tuple[object, ...]:
    checks = "; ".join(map(_check_text, row.get("checks", ())))
    labels = row.get("group_id"), row.get("metadata", {}).get("version"), row.get("tags")
    return (
        row["service_id"],
        row["instance_id"],
        address_of(row),
        row.get("zone_id"),
        _state(row),
        _lease_text(row),
        *labels,
        checks,
    )


def _lease_text(row: Row) -> str | None:
    if "imported_from" in row:
        return "imported"
    return "permanent" if row.get("permanent") else duration(row["lease_left_ms"])


def _check_text(check: Row) -> str:
    """Describe a check. One that is not passing gets its time and reason."""
    text = f"{check.get('name') or check['type']} {check['verdict']}"
    return f"{text} since {time_of(check['since'])} ({check['summary']})" if check["summary"] else text


def address_of(row: Row) -> str | None:
    """Return an instance's URL, or else its IP address and port."""
    ip, port = row.get("ip"), row.get("port")
    return row.get("url") or (endpoints.address_of(ip, port) if ip and port else ip)


def _state(row: Row) -> str:
    """Summarize an instance's state in one word."""
    if row.get("pulled_out", not row["in_traffic"]):
        return "pulled-out"
    if row.get("verdict") in ("starting", "failing", "held"):
        return str(row["verdict"])
    if row["held"]:
        return "stale" if "imported_from" in row else "silent"
    if row.get("routing_state") == "warning":
        return "warning"
    return (row.get("status") or "up").lower()


def _fields(row: Row) -> Iterator[str]:
    """Yield a ``name: value`` line for each field that has a value."""
    times = {"registered_at", "renewed_at"}
    lease = {"lease_epoch", "lease_ttl_ms", "lease_left_ms", "permanent", *times}
    for name, value in row.items():
        if name in lease and "imported_from" in row:
            continue  # an imported instance has its lease in the exporting region
        if isinstance(value, dict):
            yield from (printable(f"{name}.{key}: {text}") for key, text in value.items())
        elif name == "tags":
            continue  # they are part of the metadata
        elif name in ("no_share", "pulled_out_by"):
            continue  # the reasons say so in words
        elif name == "checks":
            yield from (printable(f"check: {_check_text(check)}") for check in value)
        elif value not in (None, ""):
            yield printable(f"{name}: {time_of(value) if name in times else value}")

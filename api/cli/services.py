"""``artemis services``, ``instances``, ``find``, ``describe`` and ``listeners``: read-only views of the registry."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NoReturn

import click

from artemis.api.cli.api_client import read
from artemis.api.cli.completion import instance_names, service_names
from artemis.api.cli.options import CliCommand
from artemis.api.cli.output import CommandError, duration, hint, printable, show, table, time_of
from artemis.api.cli.traffic import event_table

EVENTS_SHOWN = 10

Row = Mapping[str, Any]


@click.command(cls=CliCommand, short_help="List the services.")
@click.argument("text", default="")
def services(text: str) -> None:
    """List the services whose name contains TEXT, or all.

    UP are the instances that clients find and should use. The rest is pulled out, failing, silent or not up.

    Example: artemis services pay
    """
    result = read("services", text=text, limit=1000)
    rows = [(each["service_id"], each["up"], each["registered"], each["zones"]) for each in result["services"]]
    if text and not rows:
        raise CommandError(f"no service has {text!r} in its name", code="not-found")
    show(result, table(("SERVICE", "UP", "REGISTERED", "ZONES"), *rows))


@click.command(cls=CliCommand, short_help="List the instances of a service.")
@click.argument("service", shell_complete=service_names)
def instances(service: str) -> None:
    """List the instances of SERVICE, also those that clients do not see.

    LEASE is the time that is left until the instance must renew.

    Example: artemis instances orders
    """
    result = read("instances", service=service, limit=1000)
    if not result["instances"]:
        fail_not_found(service, "-")
    show(result, _table(result["instances"]))


@click.command(cls=CliCommand, short_help="Find instances of all services.")
@click.argument("text")
def find(text: str) -> None:
    """Find instances by id, address, machine or URL, in all services.

    A colon after an address excludes longer ones: 10.0.0.7: is not 10.0.0.70.

    Example: artemis find 10.0.0.7
    """
    result = read("instances", text=text, limit=1000)
    if not result["instances"]:
        raise CommandError(f"no instance has {text!r} in its id, address, machine or URL", code="not-found")
    show(result, _table(result["instances"], service=True))


@click.command(cls=CliCommand, short_help="Show all about a service or instance.")
@click.argument("service", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
def describe(service: str, instance: str) -> None:
    """Show everything about SERVICE, or about one INSTANCE of it, with the last changes and who made them.

    Example: artemis describe orders orders-1
    """
    query = {"service": service, "instance": instance or None}
    rows = read("instances", **query, limit=1000)["instances"]
    if not rows:
        fail_not_found(service, instance or "-")
    history = read("history", **query, limit=EVENTS_SHOWN)
    result = {"instances": rows, "events": history["events"]}
    if instance:
        result["reasons"] = read("why", **query)["reasons"]
        lines = [line for row in rows for line in _fields(row)]
        lines += ["", *(reason["text"] for reason in result["reasons"])]
    else:
        zones = sorted({row["zone_id"] for row in rows if row.get("zone_id")})
        up = sum(_state(row) == "up" for row in rows)
        lines = [f"{rows[0]['service_id']}: {up} of {len(rows)} instances are up; zones: {', '.join(zones) or '-'}", ""]
        lines += _table(rows)
    show(result, [*lines, "", *event_table(history["events"])])
    if history["truncated"]:
        hint("There are older events; artemis history shows them.")


def fail_not_found(service: str, instance: str) -> NoReturn:
    """Raise ``CommandError`` with the registry's explanation of a missing instance, or of a service if it is "-"."""
    reasons = read("why", service=service, instance=instance)["reasons"]
    if instance == "-" and reasons[0]["code"] != "other-spelling":
        raise CommandError(f"there is no service {service!r}", code="not-found")
    raise CommandError(" ".join(reason["text"] for reason in reasons), code="not-found")


def _table(rows: Sequence[Row], *, service: bool = False) -> Iterator[str]:
    heading = ("SERVICE", "INSTANCE", "ADDRESS", "ZONE", "STATUS", "LEASE", "CHECKS")
    columns = slice(0 if service else 1, None if any("checks" in row for row in rows) else -1)
    return table(*(cells[columns] for cells in (heading, *map(_cells, rows))))


def _cells(row: Row) -> tuple[object, ...]:
    left = "permanent" if row.get("permanent") else duration(row["lease_left_ms"])
    checks = "; ".join(map(_check_text, row.get("checks", ())))
    return row["service_id"], row["instance_id"], address_of(row), row.get("zone_id"), _state(row), left, checks


def _check_text(check: Row) -> str:
    """Describe a check. One that is not passing gets its time and reason."""
    text = f"{check.get('name') or check['type']} {check['verdict']}"
    return f"{text} since {time_of(check['since'])} ({check['summary']})" if check["summary"] else text


def address_of(row: Row) -> str | None:
    """Return an instance's URL, or else its IP address and port."""
    return row.get("url") or (f"{row['ip']}:{row['port']}" if row.get("ip") else None)


def _state(row: Row) -> str:
    """Summarize an instance's state in one word."""
    if row.get("pulled_out", not row["in_traffic"]):
        return "pulled-out"
    if row.get("verdict") in ("starting", "failing", "held"):
        return str(row["verdict"])
    return "silent" if row["held"] else (row.get("status") or "up").lower()


def _fields(row: Row) -> Iterator[str]:
    """Yield a ``name: value`` line for each field that has a value."""
    times = {"registered_at", "renewed_at"}
    for name, value in row.items():
        if isinstance(value, dict):
            yield from (printable(f"{name}.{key}: {text}") for key, text in value.items())
        elif name == "checks":
            yield from (printable(f"check: {_check_text(check)}") for check in value)
        elif value not in (None, ""):
            yield printable(f"{name}: {time_of(value) if name in times else value}")


@click.command(cls=CliCommand, short_help="Who listens to changes?")
@click.argument("service", default="", shell_complete=service_names)
def listeners(service: str) -> None:
    """List the clients that listen to changes of SERVICE, or of anything, at the node that answers.

    BEHIND is the number of changes that a client has not taken yet.

    Example: artemis listeners orders --server http://10.0.0.2:8080
    """
    result = read("status/listeners", service=service or None)
    rows = [(each.get("address"), _watched(each), each["behind"]) for each in result["listeners"]]
    show(result, table(("ADDRESS", "SERVICES", "BEHIND"), *rows))
    if result["truncated"]:
        hint(f"These are {len(rows)} of {result['count']} clients.")


def _watched(listener: Row) -> object:
    """Return the services that a watcher follows. The API truncates long lists."""
    if "services" not in listener:
        return "all"
    more = listener["service_count"] - len(listener["services"])
    return [*listener["services"], *([f"and {more} more"] if more else [])]

"""``artemis pull-out``, ``bring-back`` and ``traffic``."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Mapping
from typing import Any

import click

from artemis.api.common.text import percent
from artemis.api.programs.cli.api_client import allow_long_requests, connect, read, warn_of_expiry
from artemis.api.programs.cli.changes import change_traffic, submit, traffic_options
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.commands.history import hint_other_spelling, subject_of, table_with_actors
from artemis.api.programs.cli.commands.readers import advise_on_readers
from artemis.api.programs.cli.options import CliCommand, combine, options, seconds, seconds_or_zero, single_option
from artemis.api.programs.cli.output import hint, printable, show, table, time_of
from artemis.errors import ArtemisError, Unavailable
from artemis.model import canonical

ZONE_HINTS_MAX = 10

Row = Mapping[str, Any]

_target_options = combine(
    click.argument("service", required=False, shell_complete=service_names),
    click.argument("instance", default="", shell_complete=instance_names),
    single_option(
        "--ip",
        metavar="IP",
        strict=True,
        help="All instances at this address, which is their ip field, or else the host of their URL.",
    ),
    single_option(
        "--zone", metavar="ZONE", strict=True, help="The instances in this zone: those of SERVICE, or of all services."
    ),
    single_option(
        "--group",
        metavar="GROUP",
        strict=True,
        help="The instances of SERVICE in this group: in all zones, unless there is --zone.",
    ),
    single_option(
        "--region",
        metavar="REGION",
        strict=True,
        help="The region of the instances. [default: where they are registered]",
    ),
    traffic_options(strict=True),
)
"""The parameters that ``pull-out`` and ``bring-back`` share."""


@click.command("pull-out", cls=CliCommand, short_help="Take instances out of traffic (drain them).")
@_target_options
@click.option(
    "--for", "for_s", metavar="TIME", type=seconds, help="Bring the instances back after this time, such as 2h."
)
@click.option(
    "--min-available",
    metavar="N",
    type=click.IntRange(min=1),
    help="Change nothing unless each service that loses an instance keeps N available addresses that get requests.",
)
@click.option(
    "--wait", "wait_s", metavar="TIME", type=seconds_or_zero, help="Wait this long for --min-available to be met."
)
def pull_out(for_s: float | None, min_available: int | None, wait_s: float | None, **params: Any) -> None:
    """Take an INSTANCE of SERVICE, a machine, a zone or a group out of traffic.

    The instances stay registered. They stay out until bring-back, even if they or the registry restart. A target
    without instances is refused, unless it is already out; --no-strict drains it in advance. So is an instance that
    artemis bridge has copied from another registry; --no-strict drains only the copy.

    Example: artemis pull-out --ip 10.0.0.7 --reason "its disk fails"
    """
    what = _request(params)
    if wait_s is not None and min_available is None:
        raise click.UsageError("--wait requires --min-available")
    if wait_s:
        with connect() as client:
            warn_of_expiry(client, wait_s)
    if min_available is not None:
        what["min_available"] = min_available
    if for_s is not None:
        what["duration_ms"] = round(for_s * 1000)
    effect = _pull_out_when_possible(what, params, wait_s or 0)
    advise_on_readers([each["service_id"] for each in effect.get("services", ())])


def _pull_out_when_possible(what: Row, params: Row, wait_s: float) -> Row:
    """Repeat a pull-out for up to ``wait_s`` while its minimum is not met, and return its effect."""
    from artemis.client import BelowMinimum
    from artemis.client.traffic import MinimumWait

    wait = MinimumWait(wait_s, time.monotonic, random.Random())
    reported: dict[str, int] = {}
    while True:
        try:
            if wait.is_waiting:
                submit("pull-out", what, {**params, "dry_run": True})
            return change_traffic("pull-out", what, params, done="pulled out", name=_name(params))
        except ArtemisError as exc:
            if (pause_s := wait.pause_s(exc)) is None:
                if wait.is_waiting and isinstance(exc, Unavailable):  # ``write`` reports an unknown outcome itself
                    raise Unavailable(f"the wait has ended without a pull-out: {exc.message}", definite=True) from exc
                raise
            if isinstance(exc, BelowMinimum) and exc.remaining != reported and not options().json:
                reported = exc.remaining
                services = ", ".join(f"{name!r} would keep {count}" for name, count in reported.items())
                hint(f"Waiting until each service keeps {what['min_available']} available: {services}.")
        time.sleep(pause_s)


@click.command("bring-back", cls=CliCommand, short_help="Return instances to traffic.")
@_target_options
@click.option("--all", "ends_all", is_flag=True, help="Also end the pull-outs of other authors.")
def bring_back(ends_all: bool, **params: Any) -> None:
    """Return an INSTANCE of SERVICE, a machine, a zone or a group to traffic.

    Only the pull-out with your --by ends. If there is none, but others keep the target out, the command fails and
    names them. A warning names each reason for which instances stay out.

    Example: artemis bring-back --ip 10.0.0.7 --reason "new disk"
    """
    # Also "all": false, which a node without this guard refuses.
    what = {**_request(params), "all": ends_all}
    change_traffic("bring-back", what, params, done="brought back", name=_name(params))


def _read_all_traffic(service: str | None) -> dict[str, Any]:
    """Read every page of the pull-outs and rules."""
    found = page = read("traffic", service=service)
    while cursor := page.pop("cursor", None):
        page = read("traffic", service=service, cursor=cursor)
        found = {**page, "out": found["out"] + page["out"], "rules": found["rules"] + page["rules"]}
    found.pop("cursor", None)
    # A pull-out is repeated if an older one has ended between two pages.
    by_target = {json.dumps({**row, "orders": None}): row for row in found["out"]}
    return {**found, "out": list(by_target.values())}


def _name(params: Row) -> str:
    return str(params["ip"] or params["service"] or params["zone"])


def _request(params: Row) -> dict[str, object]:
    """Return the fields that a pull-out and a bring-back share. The node finds a region that is not named."""
    kind, target = _target(params)
    if params["region"] is not None:
        target["region_id"] = params["region"]
    return {kind: target, "strict": params["strict"]}


def _target(params: Row) -> tuple[str, dict[str, Any]]:
    """Return the kind of the target and its fields in the API's format."""
    service, instance, ip, zone, group = (params[name] for name in ("service", "instance", "ip", "zone", "group"))
    match bool(service), bool(instance), bool(ip), bool(zone), bool(group):
        case False, False, True, False, False:
            return "machine", {"ip": ip}
        case True, True, False, False, False:
            return "instance", {"service_id": service, "instance_id": instance}
        case True, False, False, True, False:
            return "zone", {"service_id": service, "zone_id": zone}
        case False, False, False, True, False if service is None:  # an empty shell variable must not drain them all
            allow_long_requests()
            return "zone", {"all_services": True, "zone_id": zone}
        case True, False, False, _, True:
            where = {"all_zones": True} if zone is None else {"zone_id": zone}
            return "group", {"service_id": service, "group_id": group, **where}
        case _:
            raise click.UsageError(
                "give SERVICE and INSTANCE, --ip, --zone with or without SERVICE, or SERVICE and --group"
            )


@click.command(cls=CliCommand, short_help="List pull-outs and route rules.")
@click.argument("service", default="", shell_complete=service_names)
@click.option(
    "--all", "is_complete", is_flag=True, help="List all, not only the newest 1,000 pull-outs and 1,000 rules."
)
def traffic(service: str, is_complete: bool) -> None:
    """List the pull-outs and route rules of SERVICE, or of all services.

    SHARE is a group's current traffic share, which is 0% while none of its instances serves. UP is its number of
    available instances. NEW is a staged weight, which artemis release applies.

    Example: artemis traffic orders
    """
    found = _read_all_traffic(service or None) if is_complete else read("traffic", service=service or None)
    found.pop("cursor", None)
    out = [
        (each.get("service_id"), subject_of(each), time_of(entry["at"]), entry.get("by"), _reason(entry))
        for each in found["out"]
        for entry in each["orders"]
    ]
    rules = [
        (
            rule["service_id"],
            rule["name"],
            group["group_id"],
            percent(group["effective_share"]),
            *map(group.get, ("weight", "new_weight", "zone_id", "available")),
        )
        for rule in found["rules"]
        for group in rule["groups"]
    ]
    orders = [entry for each in found["out"] for entry in each["orders"]]
    header = ("SERVICE", "INSTANCE", "SINCE", "BY", "REASON")
    lines = [*table_with_actors(header, out, orders)] if out or not rules else []
    if rules:
        lines += [
            *([""] if out else []),
            *table(("SERVICE", "RULE", "GROUP", "SHARE", "WEIGHT", "NEW", "ZONE", "UP"), *rules),
        ]
    show(found, lines)
    if not options().json:
        _hint_shares_across_zones(found["rules"])
    if service and not rules and not any("service_id" in each for each in found["out"]):
        hint_other_spelling(service)
    for name, what in (("out", "targets out of traffic, the newest"), ("rules", "rules")):
        if found["truncated"] and len(found[name]) < found[f"{name}_total"]:
            hint(f"These are {len(found[name])} of {found[f'{name}_total']} {what}. --all lists the others.")


def _hint_shares_across_zones(rules: list[Row]) -> None:
    """Print each group's total share. The table has a row per zone, so 10% in two zones shows as 5% twice."""
    lines = []
    for rule in rules:
        shares: dict[str, float] = {}
        for group in rule["groups"]:
            name = canonical(group["group_id"])
            shares[name] = shares.get(name, 0.0) + group["effective_share"]
        if len(shares) < len(rule["groups"]):
            largest_first = sorted(shares, key=lambda name: -shares[name])
            text = ", ".join(f"{name} {percent(shares[name])}" for name in largest_first)
            lines.append(printable(f"{rule['name']} of {rule['service_id']}, across zones: {text}"))
    if len(lines) > ZONE_HINTS_MAX and len({rule["service_id"] for rule in rules}) > 1:
        lines = [f"{len(lines)} rules have a row for each zone of a group. Name a SERVICE to see each group's total."]
    for line in lines:
        hint(line)


def _reason(entry: Row) -> str:
    """Return the reason for a pull-out, and when it expires."""
    until = f"(until {time_of(entry['until'])})" if entry.get("until") else None
    return " ".join(filter(None, (entry.get("reason"), until)))

"""``artemis pull-out``, ``bring-back`` and ``traffic``."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterable, Mapping
from typing import Any

import click

from artemis.api.common.text import percent
from artemis.api.programs.cli.api_client import allow_long_requests, connect, need_leader, read, warn_of_expiry
from artemis.api.programs.cli.changes import change_traffic, submit, traffic_options
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.commands.history import hint_other_spelling, subject_of, table_with_actors
from artemis.api.programs.cli.commands.readers import advise_on_readers
from artemis.api.programs.cli.options import CliCommand, combine, options, seconds, seconds_or_zero, single_option
from artemis.api.programs.cli.output import hint, printable, show, table, time_of
from artemis.catalog.machines import canonical_address, machine_of
from artemis.catalog.worker_ids import configured_id
from artemis.errors import ArtemisError, Unavailable
from artemis.model import Instance, canonical
from artemis.regions.ids import suffix_of
from artemis.traffic.model import DEFAULT_GROUP

GROUPS_SHOWN = 10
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
    single_option("--group", metavar="GROUP", strict=True, help="The instances of SERVICE in this group, in one zone."),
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
    without instances is refused, unless it is already out; --no-strict drains it in advance.

    Example: artemis pull-out --ip 10.0.0.7 --reason "its disk fails"
    """
    kind, target = _target(params)
    if wait_s is not None and min_available is None:
        raise click.UsageError("--wait requires --min-available")
    if wait_s:
        with connect() as client:
            warn_of_expiry(client, wait_s)
    need_leader()
    rows = _registered(target, params)
    if not rows and params["region"] is None:
        rows = _standing(kind, target, params)
    what: dict[str, object] = {kind: _located(target, params, rows)}
    if min_available is not None:
        what["min_available"] = min_available
    effect = _pull_out_when_possible(what, params, for_s, wait_s or 0)
    advise_on_readers([each["service_id"] for each in effect.get("services", ())])


def _pull_out_when_possible(what: Row, params: Row, for_s: float | None, wait_s: float) -> Row:
    """Repeat a pull-out for up to ``wait_s`` while its minimum is not met, and return its effect."""
    from artemis.client import BelowMinimum
    from artemis.client.traffic import MinimumWait

    wait = MinimumWait(wait_s, time.monotonic, random.Random())
    lifetime = {} if for_s is None else {"duration_ms": round(for_s * 1000)}
    reported: dict[str, int] = {}
    while True:
        try:
            if wait.is_waiting:
                submit("pull-out", what, {**params, "dry_run": True})
            return change_traffic("pull-out", {**what, **lifetime}, params, done="pulled out", name=_name(params))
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
def bring_back(**params: Any) -> None:
    """Return an INSTANCE of SERVICE, a machine, a zone or a group to traffic.

    If the target has a pull-out with your --by, only that one ends. Otherwise all its pull-outs end. A warning names
    each reason for which instances stay out.

    Example: artemis bring-back --ip 10.0.0.7 --reason "new disk"
    """
    kind, target = _target(params)
    need_leader()
    what = {kind: _located(target, params, _standing(kind, target, params) or _registered(target, params))}
    change_traffic("bring-back", what, params, done="brought back", name=_name(params))


def _standing(kind: str, target: Row, params: Row) -> list[Row]:
    """Return the pull-outs of a target, in any region."""
    found = _read_all_traffic(params["service"], rules="false")  # the cost of the rules grows with their services
    return [row for row in found["out"] if row["target"] == kind and _matches(row, target)]


def _read_all_traffic(service: str | None, rules: str | None = None) -> dict[str, Any]:
    """Read every page of the pull-outs and rules."""
    found = page = read("traffic", service=service, rules=rules)
    while cursor := page.pop("cursor", None):
        page = read("traffic", service=service, rules=rules, cursor=cursor)
        found = {**page, "out": found["out"] + page["out"], "rules": found["rules"] + page["rules"]}
    found.pop("cursor", None)
    # A pull-out is repeated if an older one has ended between two pages.
    by_target = {json.dumps({**row, "orders": None}): row for row in found["out"]}
    return {**found, "out": list(by_target.values())}


def _name(params: Row) -> str:
    return str(params["ip"] or params["service"] or params["zone"])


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
            return "group", {"service_id": service, "group_id": group, **({"zone_id": zone} if zone else {})}
        case _:
            raise click.UsageError(
                "give SERVICE and INSTANCE, --ip, --zone with or without SERVICE, or SERVICE and --group"
            )


def _registered(target: Row, params: Row) -> list[Row]:
    """Return the instances from which to infer a target's region and zone.

    These are the instances that the target covers or, if there are none, all of its service if they share a region.
    """
    if params["region"] is not None and "group_id" not in target:
        return []  # the region is already known, and listing a zone's instances may be expensive
    if "instance_id" in target and (named := _instance_and_workers(target)):
        return named
    if "ip" in target:
        query = {"machine": target["ip"]}
    elif "all_services" in target:
        query = {"zone": target["zone_id"]}
    else:
        query = {"service": target["service_id"]}
    rows = [row for row in read("instances", limit=1000, **query)["instances"] if not _is_failover(row)]
    if "all_services" in target:
        return list(rows)
    covered = [row for row in rows if _matches(row, target)]
    if covered or "ip" in target:
        return covered
    if "group_id" in target and "zone_id" not in target and len(_values(rows, "zone_id")) > 1:
        groups = ", ".join(repr(name or DEFAULT_GROUP) for name in _values(rows, "group_id")[:GROUPS_SHOWN])
        raise click.UsageError(
            f"no instance is in group {target['group_id']!r}; the groups are {groups}. To name it anyway, add --zone"
        )
    return list(rows) if len(_values(rows, "region_id")) == 1 else []


def _instance_and_workers(target: Row) -> list[Row]:
    """Return the instances that an instance target covers, without listing its service."""
    found = read("instances", service=target["service_id"], instance=target["instance_id"], workers="true")
    return [row for row in found["instances"] if not _is_failover(row) and _matches(row, target)]


def _is_failover(row: Row) -> bool:
    """Whether an instance is listed under a local service name by a failover policy. No pull-out covers it there."""
    return "imported_from" in row and suffix_of(canonical(row["service_id"])) != row["imported_from"]


def _matches(row: Row, target: Row) -> bool:
    """Whether the ids or the address of ``row``, an instance or a pull-out, match ``target``."""
    if "ip" in target:
        machine = machine_of(Instance(service_id="", instance_id="", ip=row.get("ip"), url=row.get("url")))
        return machine == canonical_address(target["ip"])
    own = {**row, "group_id": row.get("group_id") or DEFAULT_GROUP}
    names = {"service_id": "", **target}
    if "instance_id" in target and "instance_id" in row:
        worker = Instance(service_id="", instance_id=row["instance_id"], metadata=row.get("metadata"))
        if configured_id(worker, row.get("imported_from")) == canonical(target["instance_id"]):
            own["instance_id"] = target["instance_id"]
    return all(canonical(own.get(name)) == canonical(names[name]) for name in names if name != "all_services")


def _located(target: Row, params: Row, rows: list[Row]) -> Row:
    """Complete a target with the region, and for a group the zone, that all ``rows`` share."""
    located = dict(target)
    rows = _with_home_region(rows, params)
    if params["region"] is not None:
        located["region_id"] = params["region"]
        rows = [row for row in rows if canonical(row.get("region_id")) == canonical(params["region"])]
    inferred = ("region", "zone") if "group_id" in target else ("region",)
    for option in inferred:
        field = f"{option}_id"
        found = [] if field in located else _values(rows, field)
        if len(found) > 1:
            raise click.UsageError(
                f"the instances are in the {option}s {', '.join(map(repr, found))}; choose one with --{option}"
            )
        if found:
            located[field] = found[0]
    return {"zone_id": "", **located} if "group_id" in target else located


def _with_home_region(rows: list[Row], params: Row) -> list[Row]:
    """Fill in the registry's own region for rows without one, if they will be compared with a named region."""
    named = {canonical(row.get("region_id")) for row in rows}
    if "" not in named or (len(named) == 1 and not params["region"]):
        return rows
    homes = read("traffic", service=params["service"])["home_regions"]
    if imported_from := next((row["imported_from"] for row in rows if "imported_from" in row), None):
        homes = [imported_from] if homes else []
    if len(homes) != 1 or params["region"] == "":
        return rows
    return [{**row, "region_id": row.get("region_id") or homes[0]} for row in rows]


def _values(rows: Iterable[Row], field: str) -> list[str]:
    """Return the distinct values of a field, ignoring case."""
    return sorted({canonical(row.get(field)): row.get(field) or "" for row in rows}.values())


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

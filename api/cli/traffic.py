"""``artemis pull-out``, ``bring-back`` and ``traffic``."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

import click

from artemis.api.cli.api_client import allow_long_requests, need_leader, read
from artemis.api.cli.changes import change_options, change_traffic
from artemis.api.cli.completion import instance_names, service_names
from artemis.api.cli.history import subject_of
from artemis.api.cli.options import CliCommand, combine, seconds
from artemis.api.cli.output import hint, show, table, time_of
from artemis.machines import canonical_address, machine_of
from artemis.management.model import DEFAULT_GROUP
from artemis.model import Instance, canonical
from artemis.region_ids import suffix_of

Row = Mapping[str, Any]

_target_options = combine(
    click.argument("service", required=False, shell_complete=service_names),
    click.argument("instance", default="", shell_complete=instance_names),
    click.option("--ip", metavar="IP", help="All instances at this address: their ip, or else the host of their URL."),
    click.option("--zone", metavar="ZONE", help="The instances in this zone: those of SERVICE, or of all services."),
    click.option("--group", metavar="GROUP", help="The instances of SERVICE in this group, in one zone."),
    click.option("--region", metavar="REGION", help="Their region. [default: where they are registered]"),
    change_options,
)
"""The parameters that ``pull-out`` and ``bring-back`` share."""


@click.command("pull-out", cls=CliCommand, short_help="Take instances out of traffic (drain them).")
@_target_options
@click.option("--for", "for_s", metavar="TIME", type=seconds, help="Bring them back after this time, such as 2h.")
def pull_out(for_s: float | None, **params: Any) -> None:
    """Take an INSTANCE of SERVICE, a machine, a zone or a group out of traffic.

    The instances stay registered. They stay out until bring-back, even if they or the registry restart.

    Example: artemis pull-out --ip 10.0.0.7 --reason "its disk fails"
    """
    kind, target = _target(params)
    until = {} if for_s is None else {"until": int((time.time() + for_s) * 1000)}
    need_leader()
    what = {kind: _located(target, params, _registered(target)), **until}
    change_traffic("pull-out", what, params, done="pulled out", name=_name(params))


@click.command("bring-back", cls=CliCommand, short_help="Return instances to traffic.")
@_target_options
def bring_back(**params: Any) -> None:
    """Return an INSTANCE of SERVICE, a machine, a zone or a group to traffic.

    Instances that are also out for another reason stay out, and a warning names that reason.

    Example: artemis bring-back --ip 10.0.0.7 --reason "new disk"
    """
    kind, target = _target(params)
    need_leader()
    out = read("traffic", service=params["service"])["out"]
    standing = [row for row in out if row["target"] == kind and _matches(row, target)]
    what = {kind: _located(target, params, standing or _registered(target))}
    change_traffic("bring-back", what, params, done="brought back", name=_name(params))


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


def _registered(target: Row) -> list[Row]:
    """Return the instances that a target covers in any region, or else the others of its service."""
    if "ip" in target:  # an IPv6 address has many spellings
        query = {"machine" if ":" in target["ip"] else "text": target["ip"]}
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
    return list(rows) if len(_values(rows, "region_id")) == 1 else []


def _is_failover(row: Row) -> bool:
    """Whether an instance is listed under a local service name by a failover policy. No pull-out covers it there."""
    return "imported_from" in row and suffix_of(canonical(row["service_id"])) != row["imported_from"]


def _matches(row: Row, target: Row) -> bool:
    """Whether an instance or a pull-out has the names of a target."""
    if "ip" in target:
        machine = machine_of(Instance(service_id="", instance_id="", ip=row.get("ip"), url=row.get("url")))
        return machine == canonical_address(target["ip"])
    own = {**row, "group_id": row.get("group_id") or DEFAULT_GROUP}
    names = {"service_id": "", **target}
    return all(canonical(own.get(name)) == canonical(names[name]) for name in names if name != "all_services")


def _located(target: Row, params: Row, rows: list[Row]) -> Row:
    """Complete a target with the region, and for a group the zone, that all ``rows`` share."""
    located = dict(target)
    if params["region"] is not None:
        located["region_id"] = params["region"]
        rows = [row for row in rows if canonical(row.get("region_id")) == canonical(params["region"])]
    for place in ("region", "zone") if "group_id" in target else ("region",):
        field = f"{place}_id"
        found = [] if field in located else _values(rows, field)
        if len(found) > 1:
            raise click.UsageError(
                f"the instances are in the {place}s {', '.join(map(repr, found))}; choose one with --{place}"
            )
        if found:
            located[field] = found[0]
    return {"zone_id": "", **located} if "group_id" in target else located


def _values(rows: Iterable[Row], field: str) -> list[str]:
    """Return the distinct values of a field, ignoring case."""
    return sorted({canonical(row.get(field)): row.get(field) or "" for row in rows}.values())


@click.command(cls=CliCommand, short_help="List pull-outs and route rules.")
@click.argument("service", default="", shell_complete=service_names)
def traffic(service: str) -> None:
    """List the pull-outs and route rules of SERVICE, or of all services.

    SHARE is the part of the requests that a group gets now, which is 0% while UP, its number of available instances, is
    0. NEW is a staged weight, which artemis release applies.

    Example: artemis traffic orders
    """
    found = read("traffic", service=service or None)
    out = [
        (each.get("service_id"), subject_of(each), time_of(entry["at"]), entry.get("by"), entry.get("reason"))
        for each in found["out"]
        for entry in each["orders"]
    ]
    rules = [
        (
            rule["service_id"],
            rule["name"],
            group["group_id"],
            f"{round(100 * group.get('effective_share', group['share']), 1):g}%",
            *map(group.get, ("weight", "new_weight", "zone_id", "available")),
        )
        for rule in found["rules"]
        for group in rule["groups"]
    ]
    lines = [*table(("SERVICE", "INSTANCE", "SINCE", "BY", "REASON"), *out)] if out or not rules else []
    if rules:
        lines += [
            *([""] if out else []),
            *table(("SERVICE", "RULE", "GROUP", "SHARE", "WEIGHT", "NEW", "ZONE", "UP"), *rules),
        ]
    show(found, lines)
    for name, what in (("out", "targets out of traffic, the newest"), ("rules", "rules")):
        if len(found[name]) < found[f"{name}_total"]:
            hint(f"These are {len(found[name])} of {found[f'{name}_total']} {what}. Name a SERVICE to see the others.")

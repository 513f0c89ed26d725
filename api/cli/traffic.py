"""``artemis pull-out``, ``bring-back``, ``traffic``, ``release``, ``history`` and ``why``."""

from __future__ import annotations

import getpass
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import click

from artemis.api.cli.api_client import REQUEST_ID, connect, need_leader, read, write
from artemis.api.cli.completion import instance_names, service_names
from artemis.api.cli.options import CliCommand, combine, seconds
from artemis.api.cli.output import hint, show, table, time_of

if TYPE_CHECKING:
    from artemis.client import Reply

_REASON = click.option("--reason", metavar="TEXT", required=True, help="Why. The history shows it.")
_BY = click.option("--by", metavar="NAME", help="Name for the history. [default: your user name]")
_DRY_RUN = click.option("--dry-run", is_flag=True, help="Only say what it would do.")

_target_options = combine(
    click.argument("service", default="", shell_complete=service_names),
    click.argument("instance", default="", shell_complete=instance_names),
    click.option("--ip", metavar="IP", help="All instances of this machine."),
    click.option("--zone", metavar="ZONE", help="The instances of SERVICE in this zone."),
    click.option("--group", metavar="GROUP", help="Only those of them in this group."),
    click.option("--region", metavar="REGION", help="Their region. [default: where they are registered]"),
    _REASON,
    _BY,
    _DRY_RUN,
    REQUEST_ID,
)
"""The parameters that ``pull-out`` and ``bring-back`` share."""


@click.command("pull-out", cls=CliCommand, short_help="Take instances out of traffic.")
@_target_options
@click.option("--for", "for_s", metavar="TIME", type=seconds, help="Let them return after this time, such as 2h.")
def pull_out(for_s: float | None, **params: Any) -> None:
    """Take an INSTANCE of SERVICE, a machine, or a zone of SERVICE out of traffic.

    They stay registered, and stay out when they or the registry restart, until bring-back.

    Example: artemis pull-out --ip 10.0.0.7 --reason "its disk fails"
    """
    until = {} if for_s is None else {"until": int((time.time() + for_s) * 1000)}
    _change_traffic("pull-out", "pulled out", params, until)


@click.command("bring-back", cls=CliCommand, short_help="Return instances to traffic.")
@_target_options
def bring_back(**params: Any) -> None:
    """Let an INSTANCE of SERVICE, a machine, or a zone of SERVICE return to traffic.

    Instances that are also out for another reason stay out.

    Example: artemis bring-back --ip 10.0.0.7 --reason "new disk"
    """
    _change_traffic("bring-back", "brought back", params, {})


def _change_traffic(path: str, past_tense: str, params: Mapping[str, Any], extra: Mapping[str, object]) -> None:
    dry_run, reply = params["dry_run"], _submit(path, {**_target(params), **extra}, params)
    found = {**reply.content, "revision": reply.revision}
    text = (
        f"would have {past_tense} {found['summary']}"
        if dry_run
        else f"{past_tense} {found['summary']} (revision {reply.revision})"
    )
    show(found, [text])
    if not found["services"]:
        hint("No registered instance matches. The order also applies to instances that register later.")
    for each in found["services"]:
        if not each["in_traffic"]:
            hint(f"{each['service_id']}: no instance {'would be' if dry_run else 'is'} in traffic.")


def _submit(path: str, what: Mapping[str, object], params: Mapping[str, Any]) -> Reply:
    """Send a change, or its dry run. ``params`` has the values of ``--by``, ``--reason`` and the like."""
    body = {**what, "by": params["by"] or _user(), "reason": params["reason"], "dry_run": params["dry_run"]}
    if not params["dry_run"]:
        return write(path, body, params["request_id"])
    with connect() as client:
        return client.request(f"/api/{path}", body=body, changes=False)


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # a container may run as a user without a name
        return f"uid {os.getuid()}"


def _target(params: Mapping[str, Any]) -> dict[str, object]:
    """Return the target in the API's format. Without ``--region``, use the region where its instances are."""
    service, instance, ip, zone, group = (params[name] for name in ("service", "instance", "ip", "zone", "group"))
    match bool(service), bool(instance), bool(ip), bool(zone), bool(group):
        case False, False, True, False, False:
            kind, target = "machine", {"ip": ip}
        case True, True, False, False, False:
            kind, target = "instance", {"service_id": service, "instance_id": instance}
        case True, False, False, True, False:
            kind, target = "zone", {"service_id": service, "zone_id": zone}
        case True, False, False, True, True:
            kind, target = "group", {"service_id": service, "zone_id": zone, "group_id": group}
        case _:
            raise click.UsageError("name SERVICE and INSTANCE, or --ip, or SERVICE and --zone")
    region = params["region"]
    if region is None:
        query = {"text": ip} if ip else {"service": service, "instance": instance or None}
        need_leader()
        rows = read("instances", limit=1000, **query)["instances"]
        own = {"ip": ip} if ip else {"zone_id": zone} if zone else {}
        regions = {
            row.get("region_id") or ""
            for row in rows
            if all((row.get(name) or "").lower() == value.lower() for name, value in own.items())
        }
        if len(regions) > 1:
            names = ", ".join(sorted(map(repr, regions)))
            raise click.UsageError(f"they are registered in the regions {names}; name one with --region")
        region = regions.pop() if regions else None
    return {kind: target if region is None else {**target, "region_id": region}}


@click.command(cls=CliCommand, short_help="What is out of traffic, and how do route rules divide requests?")
@click.argument("service", default="", shell_complete=service_names)
def traffic(service: str) -> None:
    """Show what is out of traffic, and the groups of each route rule: those of SERVICE, or all.

    SHARE is the part of the requests that a group gets. NEW is a weight that does not count before artemis release.

    Example: artemis traffic orders
    """
    found = read("traffic", service=service or None)
    out = [
        (each.get("service_id"), _subject(each), time_of(entry["at"]), entry.get("by"), entry.get("reason"))
        for each in found["out"]
        for entry in each["orders"]
    ]
    rules = [
        (
            rule["service_id"],
            rule["name"],
            group["group_id"],
            f"{group['share']:.0%}",
            group.get("weight"),
            group.get("new_weight"),
        )
        for rule in found["rules"]
        for group in rule["groups"]
    ]
    lines = [*table(("SERVICE", "INSTANCE", "SINCE", "BY", "REASON"), *out)]
    if rules:
        lines += ["", *table(("SERVICE", "RULE", "GROUP", "SHARE", "WEIGHT", "NEW"), *rules)]
    show(found, lines)
    for name, what in (("out", "targets out of traffic, the newest"), ("rules", "rules")):
        if len(found[name]) < found[f"{name}_total"]:
            hint(f"These are {len(found[name])} of {found[f'{name}_total']} {what}. Name a SERVICE to see the others.")


@click.command(cls=CliCommand, short_help="Apply the new weights of a route rule.")
@click.argument("service", shell_complete=service_names)
@click.argument("rule")
@_REASON
@_BY
@_DRY_RUN
@REQUEST_ID
def release(service: str, rule: str, **params: Any) -> None:
    """Apply the new weights of the groups in a route RULE of SERVICE.

    Example: artemis release orders canary --reason "no errors for an hour"
    """
    reply = _submit("release", {"service_id": service, "rule": rule}, params)
    found = {**reply.content, "revision": reply.revision}
    weights = ", ".join(
        f"{group['group_id']} {group.get('new_weight', group.get('weight'))}" for group in found["rule"]["groups"]
    )
    what = f"{found['rule']['name']} of {found['rule']['service_id']}: {weights}"
    show(
        found, [f"would have released {what}" if params["dry_run"] else f"released {what} (revision {reply.revision})"]
    )


@click.command(cls=CliCommand, short_help="What happened, and who did it.")
@click.argument("service", default="", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
@click.option("--last", "last_s", metavar="TIME", type=seconds, help="Only what happened in this time, such as 2h.")
@click.option("--limit", type=click.IntRange(1, 1000), default=100, show_default=True, help="Maximum number of events.")
def history(service: str, instance: str, last_s: float | None, limit: int) -> None:
    """Show what happened to a SERVICE, to an INSTANCE of it, or to all, the newest first.

    Example: artemis history orders --last 2h
    """
    since = None if last_s is None else max(0, int((time.time() - last_s) * 1000))
    found = read("history", service=service or None, instance=instance or None, since=since, limit=limit)
    show(found, event_table(found["events"]))
    if found["truncated"]:
        hint(f"These are the newest {limit} events. There are older ones.")


@click.command(cls=CliCommand, short_help="Why is an instance not there?")
@click.argument("service", default="", shell_complete=service_names)
@click.argument("instance", default="", shell_complete=instance_names)
@click.option("--ip", metavar="IP", help="All instances that are or were at this address.")
@click.option("--region", metavar="REGION", help="Region of the client that does not find it.")
@click.option("--zone", metavar="ZONE", help="Zone of the client that does not find it.")
def why(service: str, instance: str, **place: str | None) -> None:
    """Say why clients do not find an INSTANCE of SERVICE.

    Example: artemis why orders orders-1
    """
    found = read("why", service=service or None, instance=instance or None, **place)
    by_address = place["ip"] is not None
    show(found, [_instance_prefix(each) + each["text"] if by_address else each["text"] for each in found["reasons"]])
    if found["truncated"]:
        hint("There are more. Name one INSTANCE of a SERVICE.")


def _instance_prefix(reason: Mapping[str, Any]) -> str:
    return f"{reason['service_id']}/{reason['instance_id']}: " if "instance_id" in reason else ""


def event_table(events: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Format history events as a table."""
    rows = [
        (
            time_of(event["at"]),
            event["event"],
            event.get("service_id"),
            _subject(event),
            event.get("by") or event.get("address"),
            event.get("reason") or event.get("detail"),
        )
        for event in events
    ]
    return table(("TIME", "EVENT", "SERVICE", "INSTANCE", "BY", "REASON"), *rows)


def _subject(event: Mapping[str, Any]) -> str | None:
    """Return the instance, machine, zone or group that an event is about."""
    match event.get("target"):
        case "machine":
            return f"ip={event['ip']}"
        case "zone" | "group":
            return "/".join([f"zone={event['zone_id']}", *([event["group_id"]] if "group_id" in event else [])])
        case _:
            return event.get("instance_id")

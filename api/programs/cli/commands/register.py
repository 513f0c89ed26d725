"""``artemis register`` and ``unregister``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from artemis.api.common.endpoints import address_of, endpoint_of
from artemis.api.common.times import exact_duration
from artemis.api.programs.cli.api_client import REQUEST_ID, need_leader, read, servers, write
from artemis.api.programs.cli.commands.checks import check_fields, check_options
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.commands.services import fail_not_found
from artemis.api.programs.cli.options import CliCommand, combine, seconds, single_option
from artemis.api.programs.cli.output import EXIT_FORBIDDEN, EXIT_NO, CommandError, printable, show, time_of, warn
from artemis.api.programs.cli.permissions import is_denied
from artemis.api.programs.cli.removals import instance_notice, read_definitions, registration_notice
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import Instance, canonical

if TYPE_CHECKING:
    from artemis.client import Reply

_KEY = ("region_id", "service_id", "instance_id")
_PARAMETER_OF = {"service_id": "SERVICE", "instance_id": "INSTANCE", "url": "--url", "ip": "--ip"}

instance_options = combine(
    single_option("--port", type=click.IntRange(1, 65_535), help="The port at which callers reach the instance."),
    single_option("--ip", metavar="IP", help="Its IP address. [default: the address of this machine]"),
    single_option("--url", metavar="URL", help="The URL at which clients reach it. [default: http://IP:PORT/]"),
    click.option("--region", metavar="REGION", default="", envvar="ARTEMIS_REGION", help="Its region."),
    click.option("--zone", metavar="ZONE", default="", envvar="ARTEMIS_ZONE", help="Its zone."),
    single_option("--group", metavar="GROUP", help="Its group, for route rules."),
    repeatable_option("--tag", metavar="TAG", help="A tag."),
    repeatable_option("--metadata", metavar="NAME=VALUE", help="A metadata entry."),
)
"""The options that describe an instance, for ``instance_fields``."""


def instance_fields(
    service: str, instance: str, given: Mapping[str, Any], *, needs_address: bool = True
) -> dict[str, Any]:
    """Build an instance in the API's format from ``instance_options``. Raises ``UsageError``."""
    from artemis.client.local_instances import local_instance

    url = given["url"]
    if needs_address and not given["port"] and url is None:
        raise click.UsageError("give --port or --url, so that clients can reach the instance")
    fields = {
        "region_id": given["region"],
        "zone_id": given["zone"],
        "instance_id": instance or None,
        "ip": given["ip"],
        "port": given["port"],
        "url": url,
        "group_id": given["group"],
        "metadata": _metadata(given["metadata"], given["tag"]) or None,
    }
    try:
        described = local_instance(servers(), service, fields)
    except InvalidInput as exc:
        raise click.UsageError(f"{_PARAMETER_OF.get(exc.field, exc.field)} {exc.rule}") from exc
    if url is not None and "://" not in url:
        warn(f"The URL {url!r} has no scheme, such as http:// or tcp://, so clients may not be able to use it.")
    return {name: getattr(described, name) for name in ("service_id", "status", *fields)}


def _metadata(pairs: Sequence[str], tags: Sequence[str]) -> dict[str, str]:
    metadata: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not name or not equals:
            raise click.BadParameter(f"must be NAME=VALUE, not {pair!r}", param_hint="--metadata")
        if metadata.get(name, value) != value:
            warn(f"--metadata names {name!r} more than once; the last value is used.")
        if re.search(r",[\w.-]+=", value):
            warn(f"The metadata entry {name!r} has the value {value!r}. For several entries, repeat --metadata.")
        metadata[name] = value
    if tags:
        metadata["tags"] = ",".join(filter(None, (metadata.get("tags"), *tags)))
    return metadata


@click.command(cls=CliCommand, short_help="Register an instance.")
@click.argument("service", shell_complete=service_names)
@click.argument("instance", default="")
@instance_options
@click.option("--ttl", metavar="TIME", type=seconds, default="24h", show_default=True, help="Lease TTL.")
@click.option("--permanent", is_flag=True, help="Keep the instance until it is unregistered, instead of for --ttl.")
@click.option("--force", is_flag=True, help="Replace an instance that has the same default id, but another address.")
@check_options
@REQUEST_ID
def register(
    service: str, instance: str, ttl: float, permanent: bool, force: bool, request_id: str | None, **given: Any
) -> None:
    """Register an INSTANCE of SERVICE that cannot register itself. The default id is HOSTNAME-PORT.

    It expires after --ttl unless it is --permanent. With --check, it is listed only while its checks pass.
    For a program on this machine, see artemis run.

    Example: artemis register database db-1 --url postgres://10.0.0.9:5432/ --permanent --check tcp
    """
    fields = instance_fields(service, instance, given)
    if permanent and click.get_current_context().get_parameter_source("ttl") != ParameterSource.DEFAULT:
        raise click.UsageError("--permanent cannot be combined with --ttl")
    lease = {"permanent": True} if permanent else {"lease_ttl_ms": round(ttl * 1000)}
    checks = check_fields(given, fields["url"])
    entry = {**fields, **lease, **({"checks": checks} if checks else {})}
    with registration_notice(service, fields["instance_id"], fields["region_id"]) as notice:
        reply = _write(entry, request_id) if instance or force else _write_unless_taken(entry, request_id)
        _raise_if_rejected(reply.content)
    how_long = "permanently" if permanent else f"for {exact_duration(round(ttl * 1000))}"
    text = f"registered {fields['instance_id']} of {service} {how_long} (revision {reply.revision})"
    show({"instance": fields, "revision": reply.revision}, [text])
    for warning in reply.warnings:
        warn(warning)
    notice.report_if_defined()


def _write(entry: Mapping[str, Any], request_id: str | None) -> Reply:
    return write("registry/register", {"instances": [entry]}, request_id)


def _write_unless_taken(entry: Mapping[str, Any], request_id: str | None) -> Reply:
    """Register an instance. Raises ``CommandError`` if one at another address has its id."""
    is_registered = False
    with suppress(ArtemisError):  # the write reports the cause
        is_registered = not is_denied("read", entry["service_id"]) and _is_registered(entry)
    # The condition covers commands that run at the same time, and a read that has failed.
    if_absent = {**entry, "expected_revision": 0}
    try:
        reply = _write(entry if is_registered else if_absent, request_id)
    except InvalidInput as exc:
        if exc.field != "x-artemis-request-id":
            raise
        # This is a retry, and the first attempt may have found the other state. Only the same request gets its outcome.
        reply = _write(if_absent if is_registered else entry, request_id)
    if any(each.get("error_code") == "condition-failed" for each in reply.content.get("failed_instances", ())):
        _is_registered(entry)
        reply = _write(entry, None)  # the request id now stands for the failed condition
    return reply


def _is_registered(entry: Mapping[str, Any]) -> bool:
    """Whether an instance has the id of ``entry``. Raises ``CommandError`` if that one is at another address."""
    for row in read("instances", service=entry["service_id"], instance=entry["instance_id"])["instances"]:
        if canonical(row.get("region_id")) != canonical(entry["region_id"]):
            continue
        if _addresses(row) != _addresses(entry):
            # A whole URL is not shown, because it may hold a secret.
            known = " and ".join(sorted(_addresses(row) - {row.get("url")})) or "another URL"
            raise CommandError(
                printable(f"the instance at {known} has the same default id, {entry['instance_id']};")
                + " nothing was changed. To keep both, name an INSTANCE. To replace it, use --force",
                code="conflict",
            )
        return True
    return False


def _addresses(fields: Mapping[str, Any]) -> set[str]:
    """Each ``host:port`` at which callers reach an instance: some use its IP and port, and others its URL.

    A URL without a host, such as that of a Unix socket, counts as a whole.
    """
    url = fields.get("url") or ""
    by_url = Instance(service_id="", instance_id="", url=url)
    by_ip = by_url.replace(ip=fields.get("ip"), port=fields.get("port") or 0)
    found = set()
    for endpoint in map(endpoint_of, (by_url, by_ip)):
        found.add(url if endpoint is None else address_of(endpoint[0].lower(), endpoint[2]).removesuffix(":0"))
    return found - {""}


@click.command(cls=CliCommand, short_help="Remove an instance.")
@click.argument("service", shell_complete=service_names)
@click.argument("instance", shell_complete=instance_names)
@single_option("--region", metavar="REGION", strict=True, help="Only in this region. [default: in every region]")
@REQUEST_ID
def unregister(service: str, instance: str, region: str | None, request_id: str | None) -> None:
    """Remove an INSTANCE of SERVICE from the registry.

    A program that is still running will register again. To keep it out of traffic, use artemis pull-out.
    Unregistering the last instance that a lost service had clears the finding service-lost.

    Example: artemis unregister database db-1
    """
    need_leader()
    rows = read("instances", service=service, instance=instance)["instances"]
    is_gone = not rows
    if is_gone:
        rows = _lost_last(service, instance)
    if not rows:
        fail_not_found(service, instance)
    if region is not None:
        regions = ", ".join(repr(row.get("region_id", "")) for row in rows)
        rows = [row for row in rows if canonical(row.get("region_id")) == canonical(region)]
        if not rows:
            raise CommandError(f"{instance!r} is not in the region {region!r}, but in {regions}", code="not-found")
    keys = [{"region_id": "", **{name: row[name] for name in _KEY if name in row}} for row in rows]
    permanent = [row for row in rows if row.get("permanent")]
    definitions = read_definitions("instances", service) if permanent else []
    with instance_notice(service, instance, permanent, definitions):
        reply = write("registry/unregister", {"instance_keys": keys}, request_id)
    # Each instance succeeds or fails by itself, so a refusal must not hide the removal of the others.
    refused = [_identity(each) for each in reply.content.get("failed_instance_keys", ())]
    if lost := [row for row in permanent if _identity(row) not in refused]:
        notice = instance_notice(service, instance, lost, definitions)
        click.get_current_context().call_on_close(notice.report)  # below the command's own output
    removed = [key for key in keys if _identity(key) not in refused]
    if len(keys) == 1:
        names = [f"{instance} of {service}" for _ in removed]
    else:
        names = [f"{key['instance_id']} of {service} in the region {key['region_id']!r}" for key in removed]
    lines = [printable(f"unregistered {name} (revision {reply.revision})") for name in names]
    if refused and removed:
        show({"instance_keys": removed, "revision": reply.revision}, lines)
    _raise_if_rejected(reply.content)
    renewals = [row["renewed_at"] for row in rows if not is_gone and row["renewed_at"] > row["registered_at"]]
    if renewed_at := max(renewals, default=0):
        lines.append(f"It renewed its lease at {time_of(renewed_at)}. If it is still running, it will register again.")
    show({"instance_keys": keys, "revision": reply.revision}, lines)
    with suppress(ArtemisError):  # the instance is removed, so the command has succeeded
        counts = read("services", text=service, limit=1000)["services"]
        left = sum(row["up"] for row in counts if canonical(row["service_id"]) == canonical(service))
        if not left and any(row.get("available") for row in rows):
            warn(f"This leaves {service} without an available instance.")


def _lost_last(service: str, instance: str) -> list[Mapping[str, Any]]:
    """Return the service's row in ``lost-services``, if ``instance`` was the last instance that it lost.

    Unregistering that instance, although it is already gone, dismisses the report of the loss.
    """
    rows = read("lost-services", text=service, limit=1000)["services"]
    return [row for row in rows if (row["service_id"], row["instance_id"]) == (canonical(service), canonical(instance))]


def _identity(key: Mapping[str, Any]) -> list[str]:
    return [canonical(key.get(name)) for name in _KEY]


def _raise_if_rejected(response: Mapping[str, Any]) -> None:
    """Raise ``CommandError`` if the response lists a rejected instance."""
    for failed in [*response.get("failed_instances", ()), *response.get("failed_instance_keys", ())]:
        code = failed.get("error_code", "refused")
        exit_code = EXIT_FORBIDDEN if code == "no-permission" else EXIT_NO
        raise CommandError(failed.get("error_message", "the registry refused it"), exit_code, code)

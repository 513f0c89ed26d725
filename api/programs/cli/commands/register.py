"""``artemis register`` and ``unregister``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from artemis.api.common.times import exact_duration
from artemis.api.programs.cli.api_client import REQUEST_ID, read, servers, write
from artemis.api.programs.cli.commands.checks import check_fields, check_options
from artemis.api.programs.cli.commands.completion import instance_names, service_names
from artemis.api.programs.cli.commands.services import fail_not_found
from artemis.api.programs.cli.options import CliCommand, combine, seconds, single_option
from artemis.api.programs.cli.output import (
    EXIT_FORBIDDEN,
    CommandError,
    printable,
    show,
    time_of,
    to_command_error,
    warn,
)
from artemis.api.programs.cli.removals import instance_notice, read_permanent, registration_notice
from artemis.api.programs.repeatable_options import repeatable_option
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import canonical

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
@click.option(
    "--force",
    is_flag=True,
    help="Replace a permanent instance with a lease, or an instance that has the same default id but another address.",
)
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
    from artemis.client.local_instances import port_id

    fields = instance_fields(service, instance, given)
    if not instance:  # without the address, unlike the id of a program that registers itself
        fields["instance_id"] = port_id(fields["port"])
    if permanent and click.get_current_context().get_parameter_source("ttl") != ParameterSource.DEFAULT:
        raise click.UsageError("--permanent cannot be combined with --ttl")
    lease = {"permanent": True} if permanent else {"lease_ttl_ms": round(ttl * 1000)}
    checks = check_fields(given, fields["url"])
    entry = {**fields, **lease, **({"checks": checks} if checks else {})}
    with registration_notice(service, fields["instance_id"], fields["region_id"]) as notice:
        reply = _register(entry, request_id, default_id=not instance, force=force)
    how_long = "permanently" if permanent else f"for {exact_duration(round(ttl * 1000))}"
    text = f"registered {fields['instance_id']} of {service} {how_long} (revision {reply.revision})"
    show({"instance": fields, "revision": reply.revision}, [text])
    for warning in reply.warnings:
        warn(warning)
    notice.report_if_defined()


def _register(entry: Mapping[str, Any], request_id: str | None, *, default_id: bool, force: bool) -> Reply:
    from artemis.client import Refused

    try:
        return write("instances/register", {"instance": entry, "default_id": default_id, "force": force}, request_id)
    except Refused as exc:
        if exc.code == "http-409":
            raise CommandError(to_command_error(exc).message, code="conflict") from exc
        raise
    except InvalidInput as exc:
        # The cluster's settings limit TTLs and the targets of checks, so the command line itself is not wrong.
        if exc.field.startswith("instance."):
            raise CommandError(exc.message, code="bad-request") from exc
        raise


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
    rows, definitions = read_permanent(service, instance, region)
    with instance_notice(service, instance, rows, definitions):
        reply = _unregister(service, instance, region, request_id)
    removed, refused = reply.content["removed"], reply.content["refused"]

    regions = {canonical(each["region_id"]) for each in removed}
    rows = [row for row in rows if canonical(row.get("region_id")) in regions]
    if rows or any(each["permanent"] for each in removed):
        notice = instance_notice(service, instance, rows, definitions)
        click.get_current_context().call_on_close(notice.report)  # below the command's own output

    if len(removed) + len(refused) <= 1:
        names = [f"{instance} of {service}"]
    else:
        names = [f"{each['instance_id']} of {service} in the region {each['region_id']!r}" for each in removed]
    lines = [printable(f"unregistered {name} (revision {reply.revision})") for name in names]
    if renewed_at := max((each.get("renewed_at", 0) for each in removed), default=0):
        lines.append(f"It renewed its lease at {time_of(renewed_at)}. If it is still running, it will register again.")
    keys = [{name: each[name] for name in _KEY} for each in removed]
    show({"instance_keys": keys, "revision": reply.revision}, lines)
    if refused:  # after the output, because a refusal in one region must not hide the removal in the others
        raise CommandError(refused[0]["message"], EXIT_FORBIDDEN, "no-permission")
    with suppress(ArtemisError):  # the instance is removed, so the command has succeeded
        counts = read("services", text=service, limit=1000)["services"]
        left = sum(row["up"] for row in counts if canonical(row["service_id"]) == canonical(service))
        if not left and any(each["available"] for each in removed):
            warn(f"This leaves {service} without an available instance.")


def _unregister(service: str, instance: str, region: str | None, request_id: str | None) -> Reply:
    from artemis.client import Refused

    body = {"service_id": service, "instance_id": instance, "region_id": region}
    try:
        return write("instances/unregister", body, request_id)
    except Refused as exc:
        if exc.reason_code == "not-registered":
            fail_not_found(service, instance)
        if exc.reason_code == "other-region":
            raise CommandError(exc.detail, code="not-found") from exc
        raise

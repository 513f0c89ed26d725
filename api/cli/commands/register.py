"""``artemis register`` and ``unregister``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import click
from click.core import ParameterSource

from artemis.api.cli.api_client import (
    REQUEST_ID,
    need_leader,
    read,
    servers,
    write,
)
from artemis.api.cli.commands.checks import check_fields, check_options
from artemis.api.cli.commands.completion import instance_names, service_names
from artemis.api.cli.commands.services import fail_not_found
from artemis.api.cli.options import CliCommand, combine, seconds, single_option
from artemis.api.cli.output import (
    EXIT_FORBIDDEN,
    EXIT_NO,
    CommandError,
    printable,
    show,
    time_of,
    warn,
)
from artemis.api.cli.permissions import is_denied
from artemis.api.cli.removals.instances import permanent_instance
from artemis.api.cli.removals.notice import report_removals
from artemis.api.cli.removals.quoting import masked_url
from artemis.api.repeatable_options import repeatable_option
from artemis.api.service.times import exact_duration
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import canonical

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
@click.option("--force", is_flag=True, help="Replace an instance that has the same default id, but another URL.")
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
    body = {"instances": [{**fields, **lease, **({"checks": checks} if checks else {})}]}
    if not instance and not force and (urls := _other_urls(fields)):
        raise CommandError(
            f"the instance at {urls[0]} has the same default id, {fields['instance_id']}; nothing was changed. "
            "To keep both, name an INSTANCE. To replace it, use --force",
            code="conflict",
        )
    with report_removals(permanent_instance(service, fields["instance_id"], fields["region_id"] or "")):
        reply = write("registry/register", body, request_id)
        _raise_if_rejected(reply.content)
    how_long = "permanently" if permanent else f"for {exact_duration(round(ttl * 1000))}"
    text = f"registered {fields['instance_id']} of {service} {how_long} (revision {reply.revision})"
    show({"instance": fields, "revision": reply.revision}, [text])
    for warning in reply.warnings:
        warn(warning)


def _other_urls(fields: Mapping[str, Any]) -> list[str]:
    """Return the URL of the instance that a registration is about to replace, if it differs from the new one."""
    try:
        if is_denied("read", fields["service_id"]):
            return []
        rows = read("instances", service=fields["service_id"], instance=fields["instance_id"])["instances"]
    except ArtemisError:
        return []  # the write reports the cause
    same = (row for row in rows if canonical(row.get("region_id")) == canonical(fields["region_id"]))
    return [masked_url(row["url"]) for row in same if row.get("url") not in (None, fields["url"])]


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
    with report_removals(permanent_instance(service, instance, region)) as removal:
        reply = write("registry/unregister", {"instance_keys": keys}, request_id)
        # Each instance succeeds or fails by itself, so a refusal must not hide the removal of the others.
        refused = [_identity(each) for each in reply.content.get("failed_instance_keys", ())]
        removal.after = {key: row for key, row in removal.before.items() if _identity(row) in refused}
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

"""``artemis region``: links this cluster with those of other regions."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
import msgspec

from artemis.api.common.text import counted
from artemis.api.common.times import duration
from artemis.api.programs.cli.api_client import REQUEST_ID, read, servers, write
from artemis.api.programs.cli.commands.status import fetch_reports
from artemis.api.programs.cli.invitation import VERSION, Invitation, certificates_in, read_invitation
from artemis.api.programs.cli.options import CliGroup, force_fields, granted_prefix
from artemis.api.programs.cli.output import (
    EXIT_USAGE,
    CommandError,
    hint,
    printable,
    show,
    table,
    time_of,
    warn,
)
from artemis.api.programs.cli.secret_output import OUTPUT, secret_output
from artemis.api.programs.cli.streams import STANDARD
from artemis.api.programs.cli.target import target
from artemis.api.programs.repeatable_options import repeatable_option

ADDED_NAMES_SHOWN = 20


@click.group("region", cls=CliGroup, short_help="Share services with other regions.")
def region() -> None:
    """Export services to the cluster of another region, and import its services.

    The service orders of region eu is imported as orders@eu. A link has one direction; for both, create two. All
    commands but list require the admin permission.

    Example: artemis region list
    """


def _service(text: str) -> str:
    if text == "*":
        raise click.BadParameter("must be a prefix; --all exports all services")
    return granted_prefix(text)


@region.command("export")
@click.argument("name")
@repeatable_option(
    "--service",
    "services",
    type=_service,
    metavar="PREFIX",
    help="Export services with this prefix, which must end in one of / - _ . : or in *.",
)
@click.option("--all", "everything", is_flag=True, help="Export all services.")
@repeatable_option(
    "--url", "urls", metavar="URL", help="URL at which the region NAME connects to this cluster. [default: all members]"
)
@click.option("--update", is_flag=True, help="Only change the services. The link keeps its invitation.")
@click.option("--rotate", is_flag=True, help="Only change the secret. The link stays up.")
@click.option(
    "--force",
    is_flag=True,
    help="Replace an export to NAME: its invitation stops working at once. Also accept a literal , or * in a prefix.",
)
@OUTPUT
@REQUEST_ID
def export(
    name: str,
    services: tuple[str, ...],
    everything: bool,
    urls: tuple[str, ...],
    update: bool,
    rotate: bool,
    force: bool,
    output: str,
    request_id: str | None,
) -> None:
    """Print an invitation with which the region NAME can import services of this one.

    The invitation has a secret, and the CA from --cacert. With --rotate, it has only a new secret, and the old
    one works until NAME has imported it. An existing export changes only with --update, --rotate or --force.

    Example: artemis region export us --service shop- --service 'stock*' --output us.invitation
    """
    if rotate and (services or everything or update):
        raise click.UsageError("--rotate changes only the secret, so it excludes --service, --all and --update")
    if not rotate and bool(services) == everything:
        raise click.UsageError("give either --service or --all, or --rotate to change only the secret")
    if update and (urls or output != STANDARD):
        raise click.UsageError(
            f"--{'url' if urls else 'output'} cannot be combined with --update, which prints no invitation"
        )
    # Read the CA before the write, which replaces the link's secret. A later failure would lose the new secret.
    ca = _own_ca()
    body = {"name": name, "services": services, "all": everything, "urls": urls, "update": update, "rotate": rotate}
    with secret_output(output) as deliver:
        result = write("regions/export", body | force_fields(force, services), request_id).content
        if update:
            show(result, [f"{result['name']} may now import {','.join(_patterns(result))}"])
        else:
            invitation = _invitation(result, ca, pinned=bool(urls))
            deliver(invitation, json.dumps(invitation))
    for prefix in result.get("unmatched", ()):
        warn(f"No service begins with {prefix!r} now.")
    if widened := result.get("widened"):
        warn(_widening(result, widened))
    if rotate:
        hint(f"The old secret works until {result['name']} imports this invitation.")
    elif not update and result["replaced"]:
        hint(f"The link is down until {result['name']} imports this invitation, which replaces its URLs too.")


def _invitation(export: Mapping[str, Any], ca: str | None, *, pinned: bool) -> dict[str, object]:
    is_https = any(url.lower().startswith("https:") for url in export["urls"])
    invitation = Invitation(
        version=VERSION,
        region=export["region"],
        urls=export["urls"],
        pinned=pinned,
        ca=ca if is_https else None,
        token=export["token"],
    )
    return dict(msgspec.to_builtins(invitation))


def _widening(export: Mapping[str, Any], widened: Mapping[str, Any]) -> str:
    """Say what the importer may read now and could not read before."""
    former = ",".join(_patterns({"services": widened["former_services"]}))
    current = ",".join(_patterns(export)) if export["services"] else "all services"
    count, names = widened["added_service_count"], list(map(printable, widened["added_services"][:ADDED_NAMES_SHOWN]))
    if count > len(names):
        names.append(f"and {count - len(names)} more")
    added = "no service that exists now"
    if count:
        added = f"{counted(count, 'service')}: {', '.join(names)}"
    return f"The export to {export['name']} was widened from {former} to {current}. That adds {added}."


@region.command()
@click.argument("name")
@REQUEST_ID
def unexport(name: str, request_id: str | None) -> None:
    """Stop exporting to the region NAME. That region keeps a stale copy until it removes the import.

    Example: artemis region unexport us
    """
    reply = write("regions/unexport", {"name": name}, request_id)
    if not reply.content["existed"]:
        raise CommandError(f"there is no export to {name}; see artemis region list", code="not-found")
    show({**reply.content, "revision": reply.revision}, [printable(f"stopped exporting to {name}")])


@region.command("import")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@repeatable_option(
    "--url", "urls", metavar="URL", help="Connect to the exporting region only at this URL. [default: as in FILE]"
)
@click.option(
    "--instances-max",
    type=int,
    metavar="N",
    help="Refuse an import of more than N instances. [default: as before, or 100000]",
)
def import_region(file: str, urls: tuple[str, ...], instances_max: int | None) -> None:
    """Import the services that the invitation in FILE offers. With -, read it from standard input.

    If the region is imported already, this updates the link and keeps the imported instances.

    Example: artemis region import us.invitation
    """
    try:
        with click.open_file(file, "rb") as opened:
            invitation = read_invitation(opened, file)
    except OSError as exc:
        raise CommandError(f"{file}: cannot be read: {exc.strerror}", EXIT_USAGE) from exc
    if not invitation.urls and (urls or instances_max is not None):
        raise click.UsageError("this invitation changes only the secret, so it excludes --url and --instances-max")
    body = msgspec.to_builtins(invitation)
    if urls:
        body |= {"urls": urls, "pinned": True}
    if instances_max is not None:
        body["instances_max"] = instances_max
    reply = write("regions/import", body)
    name = reply.content["name"]
    text = f"importing {name}: its services appear as SERVICE@{name}"
    if not invitation.urls:
        text = f"the link to {name} uses the new secret"
    show({**reply.content, "revision": reply.revision}, [text])


@region.command()
@click.argument("name")
@REQUEST_ID
def remove(name: str, request_id: str | None) -> None:
    """Stop importing the region NAME, and remove its instances. This fails while a failover policy names it.

    Example: artemis region remove eu
    """
    reply = write("regions/remove", {"name": name}, request_id)
    if not reply.content["existed"]:
        raise CommandError(f"there is no import of {name}; see artemis region list", code="not-found")
    show({**reply.content, "revision": reply.revision}, [printable(f"removed the import of {name}")])


@region.command("list")
def list_regions() -> None:
    """List the imports with their state, age and size, the last error of each member, and the exports.

    Example: artemis region list
    """
    found = read("regions")
    if found["imports"]:
        _add_errors_of_all_members(found)
    show(found, _lines(found))


def _add_errors_of_all_members(found: dict[str, Any]) -> None:
    """Add the import errors of the other members to ``found``.

    Each member knows only its own errors, and the member that responded may not be the one that polls the exporter.
    """
    reports, _ = fetch_reports(servers())
    members = {member["node_id"]: member["url"] for report in reports.values() for member in report["members"]}
    others = [url for node_id, url in members.items() if url and node_id != found["node_id"]]
    responses, failed = fetch_reports(others, "/api/regions", consistency="stale")
    for url, error in failed.items():
        hint(printable(f"The errors of {url} are missing: {error.message}"))
    theirs = [link for _, response in sorted(responses.items()) for link in response["imports"]]
    for link in found["imports"]:
        link["errors"] += [error for each in theirs if each["name"] == link["name"] for error in each["errors"]]


def _lines(found: Mapping[str, Any]) -> Iterator[str]:
    imports, exports = found["imports"], found["exports"]
    if not imports and not exports:
        hint("This cluster neither imports nor exports services.")
    if imports:
        header = ("IMPORT", "STATE", "AGE", "INSTANCES", "REVISION", "POLLED-BY", "URLS")
        fields = ("instances", "revision", "polled_by", "urls")
        rows = [(each["name"], each["state"], duration(each.get("age_ms")), *map(each.get, fields)) for each in imports]
        yield from table(header, *rows)
    for link in imports:
        for error in link["errors"]:
            where = f"{link['name']}: {error['node_id']} at {time_of(error['at'])}"
            yield printable(f"{where}: {error['reason']}: {error['message']}")
    if imports and exports:
        yield ""
    if exports:
        yield from table(("EXPORT", "SERVICES"), *[(each["name"], _patterns(each)) for each in exports])
    for each in exports:
        if each.get("rotating"):
            yield f"{each['name']} has not used the new secret yet, so the old one still works."


def _patterns(export: Mapping[str, Any]) -> list[str]:
    return [f"{printable(prefix)}*" for prefix in export["services"] or [""]]


def _own_ca() -> str | None:
    path: Path | None = target().cacert
    try:
        return None if path is None else certificates_in(path) or None
    except OSError as exc:
        raise CommandError(f"--cacert = {path}: cannot be read: {exc.strerror}", EXIT_USAGE) from exc

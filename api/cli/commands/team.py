"""``artemis team``: manages who owns which services and keys, and each owner's share of the quotas."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import click

from artemis.api.cli.api_client import read, write
from artemis.api.cli.options import CliGroup, service_prefix, single_option
from artemis.api.cli.output import CommandError, printable, show, table, warn
from artemis.api.repeatable_options import repeatable_option
from artemis.api.service.text import counted

Row = Mapping[str, Any]

_NAME_FIELDS = ("services", "exact_services", "keys")
_COLUMNS = {
    "INSTANCES": ("instances", "nodes"),
    "BYTES": ("bytes",),
    "CHECKS": ("checks", "probes"),
    "KEYS": ("keys", "key_bytes"),
}
"""The quotas of each column of the list, which shows the fullest."""


@click.group("team", cls=CliGroup, short_help="Assign services, keys and quota shares to teams.")
def team() -> None:
    """Manage the teams that own services and keys. A quota share keeps one team from using up a quota for all.

    Changing a team requires the admin permission.

    Example: artemis team list
    """


@team.command("set")
@click.argument("name")
@repeatable_option(
    "--service",
    "services",
    metavar="PREFIX",
    type=service_prefix,
    help="The team owns the services whose id has this prefix.",
)
@repeatable_option("--exact-service", "exact_services", metavar="ID", help="The team owns the service with this id.")
@repeatable_option(
    "--keys",
    metavar="PREFIX",
    type=service_prefix,
    help="The team owns the keys with this prefix.",
)
@single_option(
    "--share",
    metavar="PERCENT",
    strict=True,
    help="Quota share: how much of each quota the team may use, such as 10%, or none.",
)
def set_team(share: str | None, **body: Any) -> None:
    """Create the team NAME, or replace its definition.

    With only --share, the team keeps its service ids and key prefixes. The team '-' stands for all services and keys
    without a team. Nothing is removed if a team is above its new quota share.

    Example: artemis team set shop --service shop- --exact-service cart --keys config/shop/ --share 10%
    """
    if share is not None:
        body["share"] = share
    elif not any(body[field] for field in _NAME_FIELDS):
        raise click.UsageError("give --service, --exact-service, --keys or --share")
    result = write("teams/set", body).content
    row, former = result["team"], result.get("former")
    verb = "changed" if result["existed"] or row["name"] == "-" else "created"
    show(result, [printable(f"{verb} team {row['name']}; {'; '.join(_definition(row))}")])
    if former is not None:
        if dropped := [name for name in _names(former) if name not in _names(row)]:
            warn(f"The team no longer has {', '.join(dropped)}. team set replaces the whole definition.")
        if share is None and former.get("share") is not None:
            warn(f"The team no longer has its share of {former['share']}. team set replaces the whole definition.")
    if "warning" in row:
        warn(f"Now {row['warning']}.")
    if "warning" in result:
        warn(f"Now {result['warning']}.")


@team.command("list")
def list_teams() -> None:
    """List the teams, and how much of the cluster's quotas each uses.

    The team '-' stands for all services and keys without a team. CHECKS covers the quotas of checks and of probes per
    second, and KEYS those of keys and of their bytes. Each column shows the higher percentage.

    Example: artemis team list
    """
    result = read("teams")
    rows = []
    for row in result["teams"]:
        parts = {each["quota"]: each["used"] / each["cluster_limit"] for each in row["usage"]}
        fullest = [max(parts.get(quota, 0) for quota in quotas) for quotas in _COLUMNS.values()]
        rows.append((row["name"], row.get("share"), *map(_percent, fullest)))
    show(result, table(("TEAM", "SHARE", *_COLUMNS), *rows))


@team.command("show")
@click.argument("name")
def show_team(name: str) -> None:
    """Show the service ids and key prefixes of the team NAME, and what it uses of each quota.

    Example: artemis team show shop
    """
    found = read("teams", name=name)["teams"] if name else []
    if not found:
        raise CommandError(f"there is no team {name!r} that you may see; see artemis team list", code="not-found")
    row = found[0]
    usage = [
        (each["quota"], each["used"], each.get("limit"), each["cluster_limit"], _part_of_share(each))
        for each in row["usage"]
    ]
    lines = [f"team: {row['name']}", *map(printable, _definition(row)), ""]
    show(row, [*lines, *table(("QUOTA", "USED", "LIMIT", "CLUSTER", "OF_SHARE"), *usage)])


@team.command()
@click.argument("name")
def delete(name: str) -> None:
    """Delete the team NAME. Its instances and keys stay, and then count towards the team '-' (no team).

    Example: artemis team delete shop
    """
    result = write("teams/delete", {"name": name}).content
    show(result, [f"deleted team {name}; its instances and keys stay"] if result["existed"] else [])
    if not result["existed"]:
        warn(f"There is no team {name}, so nothing was deleted. See artemis team list.")
    if "warning" in result:
        warn(f"Now {result['warning']}.")


def _names(row: Row) -> list[str]:
    """The names of a team, with a final ``*`` for prefixes."""
    services = [*(f"{prefix}*" for prefix in row["services"]), *row["exact_services"]]
    return [f"the service {each}" for each in services] + [f"the keys {prefix}*" for prefix in row["keys"]]


def _definition(row: Row) -> Iterator[str]:
    if services := [*(f"{prefix}*" for prefix in row["services"]), *row["exact_services"]]:
        yield f"services: {', '.join(services)}"
    if row["keys"]:
        yield f"keys: {', '.join(f'{prefix}*' for prefix in row['keys'])}"
    if "hidden_names" in row:
        yield f"hidden: {counted(row['hidden_names'], 'name')} that you may not read"
    yield f"share: {row.get('share') or 'none'}"


def _part_of_share(usage: Row) -> str | None:
    if usage.get("limit") == 0:
        return "over" if usage["used"] else "full"
    return _percent(usage["used"] / usage["limit"]) if usage.get("limit") else None


def _percent(part: float) -> str:
    return f"{part:.1%}"

"""``artemis team``: manages who owns which services and keys, and each owner's share of the quotas."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import click

from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import REQUEST_ID, read, write
from artemis.api.programs.cli.options import CliGroup, granted_prefix, single_option
from artemis.api.programs.cli.output import CommandError, printable, show, table, warn
from artemis.api.programs.cli.removals import notice_of
from artemis.api.programs.repeatable_options import repeatable_option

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


def _service(text: str) -> str:
    return granted_prefix(text, "--exact-service")


@team.command("set")
@click.argument("name")
@repeatable_option(
    "--service",
    "services",
    metavar="PREFIX",
    type=_service,
    help="The team owns the services whose id has this prefix. Every PREFIX must end in one of / - _ . : or in *.",
)
@repeatable_option("--exact-service", "exact_services", metavar="ID", help="The team owns the service with this id.")
@repeatable_option(
    "--keys",
    metavar="PREFIX",
    type=granted_prefix,
    help="The team owns the keys with this prefix.",
)
@single_option(
    "--share",
    metavar="PERCENT",
    strict=True,
    help="Quota share: how much of each quota the team may use, such as 10%, or none.",
)
@click.option("--force", is_flag=True, help="Let the team lose the services, keys and share that are not repeated.")
def set_team(share: str | None, **body: Any) -> None:
    """Create the team NAME, or replace its definition. A definition that omits a part of the present one is refused.

    With only --share, the team keeps its service ids and key prefixes. The team '-' stands for all services and keys
    without a team. Nothing is removed if a team is above its new quota share.

    Example: artemis team set shop --service shop- --exact-service cart --keys config/shop/ --share 10%
    """
    if share is not None:
        body["share"] = share
    elif not any(body[field] for field in _NAME_FIELDS):
        raise click.UsageError("give --service, --exact-service, --keys or --share")
    result = write("teams/set", body).content
    row = result["team"]
    verb = "changed" if result["existed"] or row["name"] == "-" else "created"
    show(result, [printable(f"{verb} team {row['name']}; {'; '.join(_definition(row))}")])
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
@REQUEST_ID
def delete(name: str, request_id: str | None) -> None:
    """Delete the team NAME. Its instances and keys stay, and then count towards the team '-' (no team).

    Example: artemis team delete shop
    """
    with notice_of("teams", name) as notice:
        result = write("teams/delete", {"name": name}, request_id).content
    if not result["existed"]:
        raise CommandError(f"there is no team {name}; see artemis team list", code="not-found")
    show(result, [f"deleted team {name}; its instances and keys stay"])
    if "warning" in result:
        warn(f"Now {result['warning']}.")
    notice.report()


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

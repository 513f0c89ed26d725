"""``artemis failover``: lets services use the instances of other regions under their ordinary names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from artemis.api.programs.cli.api_client import REQUEST_ID, read
from artemis.api.programs.cli.changes import submit
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.history import table_with_actors
from artemis.api.programs.cli.options import CliGroup, combine, options
from artemis.api.programs.cli.output import hint, printable, show, table, time_of
from artemis.api.programs.cli.removals import notice_of
from artemis.api.programs.repeatable_options import repeatable_option

_change_options = combine(
    click.argument("service", shell_complete=service_names),
    click.option("--reason", metavar="TEXT", default="", help="The reason, for the list of policies."),
    click.option("--by", metavar="NAME", help="Your name, for the record. [default: your user name]"),
    click.option("--dry-run", is_flag=True, help="Only report the effect."),
    REQUEST_ID,
)


@click.group("failover", cls=CliGroup, short_help="Fail over to other regions.")
def failover() -> None:
    """Add instances from imported regions to a service while too few of its own are available.

    Example: artemis failover list
    """


@failover.command("set")
@_change_options
@repeatable_option(
    "--to", "targets", metavar="REGION,…", required=True, help="Regions to fail over to, the preferred one first."
)
@click.option(
    "--min-up",
    type=click.IntRange(1),
    metavar="N",
    help="Add regions while fewer than N instances are available. [default: 1]",
)
@click.option("--always", is_flag=True, help="Use all the regions, however many instances are available.")
def set_policy(service: str, targets: tuple[str, ...], min_up: int | None, always: bool, **params: Any) -> None:
    """Set the failover policy of SERVICE. Use '*' for all services that have no policy of their own.

    Example: artemis failover set orders --to eu,ap --min-up 2 --reason "second site"
    """
    regions = [name.strip() for given in targets for name in given.split(",") if name.strip()]
    if not regions:
        raise click.BadParameter("must name a region; to delete the policy, use unset", param_hint="--to")
    if always and min_up is not None:
        raise click.UsageError("--always cannot be combined with --min-up")
    limit = {"always": always} if min_up is None else {"min_up": min_up}
    _change("set", {"service_id": service, "regions": regions, **limit}, params)


@failover.command()
@_change_options
def unset(service: str, **params: Any) -> None:
    """Delete the failover policy of SERVICE. Lookups of SERVICE stop listing other regions' instances at once.

    Example: artemis failover unset orders
    """
    _change("deleted", {"service_id": service, "regions": []}, params)


@failover.command("list")
def list_policies() -> None:
    """List the policies, and the regions that services use now.

    Example: artemis failover list
    """
    found = read("failover")
    if not found["services"]:
        hint("There is no failover policy.")
    header = ("SERVICE", "POLICY", "TO", "MIN-UP", "IN-USE", "SINCE", "BY", "REASON")
    show(found, table_with_actors(header, map(_row, found["services"]), found["services"]) if found["services"] else ())


def _change(done: str, policy: Mapping[str, object], params: Mapping[str, Any]) -> None:
    with notice_of("failover", str(policy["service_id"]), dry_run=params["dry_run"]) as notice:
        reply = submit("failover", policy, params)
    found = {**reply.content, "revision": reply.revision}
    action = f"{'would have ' if params['dry_run'] else ''}{done} the policy of {policy['service_id']}"
    if not policy["regions"] and not found["existed"]:
        action = f"there is no policy of {policy['service_id']}"
    lines = [printable(f"{action}: {found['summary']}")]
    if policy["service_id"] == "*" and found["services"]:
        lines += table(("SERVICE", "NEEDS"), *[(each["service_id"], each["regions"]) for each in found["services"]])
    show(found, lines)
    if policy["service_id"] == "*" and found.get("truncated") and not options().json:
        hint(
            f"These are the first {len(found['services'])} services. artemis failover list shows all that use a region."
        )
    if policy["regions"]:
        notice.report_if_defined()
    elif found["existed"] and not params["dry_run"]:
        notice.report()


def _row(each: Mapping[str, Any]) -> tuple[object, ...]:
    in_use = [use["region"] + ("(leaving)" if use["leaving"] else "") for use in each["in_use"]]
    since = time_of(min((use["since"] for use in each["in_use"]), default=None))
    policy = each.get("policy"), each["regions"], each.get("min_up", "always")
    return each["service_id"], *policy, in_use, since, each.get("by"), each.get("reason")

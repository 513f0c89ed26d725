"""``artemis canary``, ``rule`` and ``release``: route rules, which divide requests among the groups of a service."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import click

from artemis.api.programs.cli.changes import change_options, change_traffic
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.options import CliCommand, CliGroup
from artemis.api.programs.cli.output import hint, printable
from artemis.api.programs.cli.removals import rule_notice
from artemis.model import canonical
from artemis.traffic.weights import CANARY

UNWEIGHTED_CALLERS = (
    "Callers that use DNS A records, Eureka, or the Java SDK without its RPC library cannot follow a share. "
    "They treat all instances alike."
)

_SERVICE = click.argument("service", shell_complete=service_names)
_RULE = click.argument("name", metavar="RULE")
_CANARY_RULE = click.option("--rule", "name", metavar="RULE", default=CANARY, show_default=True, help="Rule name.")
_STAGE = click.option(
    "--stage", is_flag=True, help="Store the weights without applying them. artemis release applies them."
)
_FORCE = click.option("--force", is_flag=True, help="Accept a group that has no instance and never had a share.")


def _percent(text: str) -> float:
    match = re.fullmatch(r"(\d{1,3}(?:\.\d+)?)%?", text)
    if match is None or float(match[1]) > 100:
        raise click.BadParameter(f"must be from 0 to 100, such as 10 or 0.5%, not {text!r}")
    return float(match[1])


def _group_weight(text: str) -> dict[str, object]:
    match = re.fullmatch(r"([^@]+)(?:@(.+))?=(\d{1,9})%?", text)
    if match is None:
        raise click.BadParameter(f"must be GROUP=WEIGHT or GROUP@ZONE=WEIGHT with a whole number, not {text!r}")
    return {"group_id": match[1], "zone_id": match[2], "weight": int(match[3])}


def _change(path: str, verb: str, service: str, name: str, fields: Mapping[str, object], params: Any) -> None:
    what = {"service_id": service, "rule": name, **fields}
    # A field with its default would make this another request, for a retry with an earlier --request-id.
    what |= {flag: True for flag in ("force", "strict") if params.get(flag)}
    change_traffic(path, what, params, done=f"{verb} {name} of {service}:", name=service)


def _set_weights(service: str, name: str, fields: Mapping[str, object], params: Any, *, stage: bool) -> None:
    _change("rules/set", "staged weights for" if stage else "set", service, name, {**fields, "stage": stage}, params)
    if stage and not params["dry_run"]:
        hint("These shares are unchanged. artemis release applies the new weights; add --dry-run to preview them.")


@click.group("canary", cls=CliGroup, short_help="Send a percentage of the requests to a new version.")
def canary() -> None:
    """Send a percentage of a service's requests to one group, then promote that group or roll it back.

    Example: artemis canary set orders next 10 --reason "version 2"
    """


@canary.command("set", short_help="Start a canary, or change its traffic share.")
@_SERVICE
@click.argument("group")
@click.argument("percent", type=_percent)
@_CANARY_RULE
@_STAGE
@_FORCE
@change_options
def set_canary(service: str, group: str, percent: float, name: str, stage: bool, **params: Any) -> None:
    """Send PERCENT of the requests for SERVICE to GROUP, and the rest to its other groups.

    This creates the route rule if necessary. The group keeps its traffic share when instances or zones come and go.
    Groups that were rolled back get none of the rest, and groups without instances only if no other can take it.

    The Python client, Traefik, Envoy, xDS, SRV records and Consul's weights follow the share. DNS A records, Eureka,
    and the Java SDK without its RPC library have no weights: they only leave out a group whose share is 0.

    Example: artemis canary set orders next 10 --reason "version 2"
    """
    _set_weights(service, name, {"canary": {"group_id": group, "percent": percent}}, params, stage=stage)
    if canonical(name) != CANARY:
        hint(f"Only callers that choose the rule {printable(name)} follow it. The default is {CANARY}.")
    elif 0 < percent < 100 and not stage:
        hint(UNWEIGHTED_CALLERS)


@canary.command("promote", short_help="Finish a rollout.")
@_SERVICE
@click.argument("group")
@_CANARY_RULE
@click.option("--force", is_flag=True, help="Accept a group without an available instance.")
@change_options
def promote_canary(service: str, group: str, name: str, **params: Any) -> None:
    """Send all requests for SERVICE to GROUP, and end the rollbacks of groups that have no instances left.

    The rule stays, so the group of the next release gets no requests before it has a traffic share.

    Example: artemis canary promote orders next --reason "no errors for a day"
    """
    _change("rules/promote", f"promoted {group} in", service, name, {"group_id": group}, params)


@canary.command("rollback", short_help="Take a canary out of traffic.")
@_SERVICE
@click.argument("group")
@_CANARY_RULE
@change_options
def roll_back_canary(service: str, group: str, name: str, **params: Any) -> None:
    """Set the traffic share of GROUP to 0 and pull it out, so that callers that ignore the rule avoid it too.

    The group returns only when a command gives it a traffic share by name, or artemis rule rollback undoes this one.

    Example: artemis canary rollback orders next --reason "error rate"
    """
    _change("rules/rollback", "rolled back", service, name, {"group_id": group}, params)
    verb = "would also be" if params["dry_run"] else "is also"
    hint(f"The group {printable(group)} {verb} pulled out, until you give it a share again.")


@click.group("rule", cls=CliGroup, short_help="Create, reweight, roll back and delete route rules.")
def rule() -> None:
    """Change route rules, which divide the requests for a service among its groups. artemis traffic lists them.

    Example: artemis rule set orders colors blue=3 green=1 --reason "new hardware"
    """


@rule.command("set", short_help="Create a rule, or change its weights.")
@_SERVICE
@_RULE
@click.argument("weights", metavar="GROUP[@ZONE]=WEIGHT…", nargs=-1, required=True, type=_group_weight)
@_STAGE
@_FORCE
@change_options
def set_rule(service: str, name: str, weights: tuple[dict[str, object], ...], stage: bool, **params: Any) -> None:
    """Create a RULE of SERVICE, or replace its weights. Name every group that has a weight.

    Weights are from 0 to 10000. If none has a ZONE, each applies wherever its group runs. Otherwise the rule is
    fixed to the zones that its groups have now.

    Example: artemis rule set orders colors blue=3 green=1 --reason "new hardware"
    """
    _set_weights(service, name, {"groups": weights}, params, stage=stage)


@rule.command("rollback", short_help="Restore the previous weights.")
@_SERVICE
@_RULE
@change_options
def roll_back_rule(service: str, name: str, **params: Any) -> None:
    """Restore the weights that a RULE of SERVICE had before its last change. A second rollback undoes the first.

    Groups that were rolled back stay out, unless that was the last change. Weights from before the rule was deleted
    are never restored.

    Example: artemis rule rollback orders colors --reason "green is slow"
    """
    _change("rules/rollback", "rolled back", service, name, {}, params)


@rule.command("delete", short_help="Delete a rule.")
@_SERVICE
@_RULE
@change_options
def delete_rule(service: str, name: str, **params: Any) -> None:
    """Delete a RULE of SERVICE. Callers then treat all serving instances alike.

    Example: artemis rule delete orders colors --reason "blue is retired"
    """
    if params["dry_run"]:
        _change("rules/delete", "deleted", service, name, {}, params)
        return
    with rule_notice(service, name) as notice:
        _change("rules/delete", "deleted", service, name, {}, params)
    notice.report()


@click.command(cls=CliCommand, short_help="Apply the staged weights of a route rule.")
@_SERVICE
@_RULE
@change_options
def release(service: str, name: str, **params: Any) -> None:
    """Apply the staged weights of a route RULE of SERVICE.

    Example: artemis release orders canary --reason "no errors for an hour"
    """
    _change("release", "released", service, name, {}, params)

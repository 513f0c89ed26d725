"""``artemis member`` and ``artemis leader``: membership changes and leadership transfer."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

import click

from artemis.api.cli.api_client import read, write
from artemis.api.cli.options import CliGroup
from artemis.api.cli.output import EXIT_UNKNOWN, CommandError, hint, show, table, warn
from artemis.api.cli.permissions import is_denied
from artemis.api.config.addresses import NAME, NAME_RULE, Address
from artemis.errors import ArtemisError, InvalidInput


@click.group("member", cls=CliGroup, short_help="Add, replace and remove members.")
def member() -> None:
    """List the members of the cluster, and change them one at a time.

    Changes require the admin permission. Each node writes an admin token to admin-token in its data_dir.

    Example: artemis member list
    """


@member.command("list")
def list_members() -> None:
    """List all members. BEHIND is the number of log entries that a member lacks; only the leader knows it.

    Example: artemis member list
    """
    found = read("status/report")
    rows = [
        (
            each["node_id"],
            _role(each),
            "up" if each["connected"] else "away",
            each.get("behind"),
            each.get("address"),
            each["url"],
        )
        for each in found["members"]
    ]
    listed = {"members": found["members"], "removed": found["removed"]}
    show(listed, table(("ID", "ROLE", "LINK", "BEHIND", "ADDRESS", "URL"), *rows))


def _role(each: Mapping[str, Any]) -> str:
    if each["leads"]:
        return "leader"
    return "member" if each["votes"] else "no-vote"


@member.command()
@click.argument("node_id", metavar="ID")
@click.argument("address", metavar="HOST:PORT")
@click.option("--read-replica", is_flag=True, help="Keep the member a learner (non-voter) permanently.")
def add(node_id: str, address: str, read_replica: bool) -> None:
    """Add a member, and print how to start it. The other members connect to it at HOST:PORT.

    It joins as a learner, and becomes a voter once it has kept up with the log for ten seconds.

    Example: artemis member add n4 10.0.0.4:9080
    """
    _add(node_id, address, ["--read-replica"] if read_replica else [])


def _add(node_id: str, address: str, flags: Sequence[str] = ()) -> None:
    found = write("members/change", {"id": node_id, "change": "add", "address": address}).content
    peers = ",".join(f"{each['node_id']}={each['address']}" for each in found["members"] if each.get("address"))
    report = _optional_report()
    hold = report.get("rollback_version") if report.get("upgrade_hold_members") else None
    if hold:
        flags = [*flags, "--upgrade-hold", hold]
    start = shlex.join(("artemis-node", "--node-id", node_id, "--raft-listen", address, "--peers", peers, *flags))
    hint(f"{node_id} is added. Start it with an empty data directory, its own --listen, and the shared settings:")
    warnings = report.get("bootstrap_warnings", [])
    show({**found, "start": start, "warnings": warnings}, [start])
    for warning in warnings:
        hint(f"warning: {warning}")
    if hold:
        warn(f"The upgrade is held. To finalize it later, also restart {node_id} without --upgrade-hold.")


def _optional_report() -> Mapping[str, Any]:
    """Return the status report, or an empty one if it cannot be read. A change of members does not depend on it."""
    try:
        return {} if is_denied("read") else read("status/report")
    except ArtemisError:
        return {}


def _warn_of_finalization(report: Mapping[str, Any], removed: str) -> None:
    """Warn if a removed member was all that kept an upgrade from being finalized. ``report`` is from before."""
    version, holders = report.get("rollback_version"), set(report.get("upgrade_hold_members", ()))
    if version is None or holders - {removed}:
        return
    # The hold of a stopped member is unknown, but the cluster has waited for that member in any case.
    is_stopped = any(each["node_id"] == removed and not each["connected"] for each in report["members"])
    if removed in holders or is_stopped:
        warn(
            f"No other running member has upgrade_hold. Without {removed}, the upgrade is finalized as soon as all "
            f"members run the new version, and you can then no longer roll back to version {version}."
        )


@member.command()
@click.argument("node_id", metavar="ID")
def promote(node_id: str) -> None:
    """Make a learner a voter now. Otherwise it is promoted once it has kept up for ten seconds.

    Example: artemis member promote n4
    """
    _change("promote", node_id, "is a voter")


@member.command()
@click.argument("node_id", metavar="ID")
def remove(node_id: str) -> None:
    """Remove the member ID.

    Its node stops when it learns of the removal. The ID can be added again, with an empty data directory.

    Example: artemis member remove n2
    """
    report = _optional_report()
    _change("remove", node_id, "is removed")
    _warn_of_finalization(report, node_id)


@member.command()
@click.argument("old", metavar="OLD_ID")
@click.argument("new", metavar="NEW_ID")
@click.argument("address", metavar="HOST:PORT")
def replace(old: str, new: str, address: str) -> None:
    """Remove the dead member OLD_ID, add NEW_ID, and print how to start it.

    To replace a running member, add the new one first, and remove the old one once the new one is a voter.

    Example: artemis member replace n2 n5 10.0.0.5:9080
    """
    report = _check_replacement(old, new, address)
    write("members/change", {"id": old, "change": "remove"})
    hint(f"{old} is removed.")
    _warn_of_finalization(report, old)
    try:
        _add(new, address)
    except ArtemisError as exc:
        raise CommandError(
            f"{old} is removed, but {new} is not added: {exc}; repeat the command", EXIT_UNKNOWN
        ) from exc


def _check_replacement(old: str, new: str, address: str) -> Mapping[str, Any]:
    """Detect up front the errors that the cluster would report only after the irreversible removal.

    Returns the status report.
    """
    if not re.fullmatch(NAME, new):
        raise InvalidInput("NEW_ID", f"must be {NAME_RULE}")
    try:
        wanted = Address(address)
    except ValueError as exc:
        raise InvalidInput("address", str(exc)) from exc
    found = read("status/report")
    if new in (old, *found["removed"]) and not found.get("cluster_id"):
        rule = "can be used again once the cluster has an id; until then use another id"
        raise InvalidInput("NEW_ID", f"{new} {rule}")
    for each in found["members"]:
        name, current_address = each["node_id"], each.get("address")
        if name == old:
            if each["connected"]:
                raise CommandError(
                    f"{old} is running: add {new} first, and remove {old} once {new} is a voter"
                    if new != old
                    else f"{old} is running: stop it first"
                )
        elif (name == new) != (current_address == wanted):  # if both match, this is a retry
            raise InvalidInput(
                "NEW_ID" if name == new else "address", f"{name} is already a member, at {current_address}"
            )
    return found


@member.command()
@click.argument("node_id", metavar="ID")
@click.argument("address", metavar="HOST:PORT")
def move(node_id: str, address: str) -> None:
    """Change the Raft address of the member ID to HOST:PORT. Then start it there.

    Example: artemis member move n2 10.0.0.9:9080
    """
    write("members/change", {"id": node_id, "change": "move", "address": address})
    show({"id": node_id, "address": address}, [f"{node_id} is at {address}"])


@click.group("leader", cls=CliGroup, short_help="Transfer leadership.")
def leader() -> None:
    """Choose the leader, the member that orders all writes.

    Example: artemis leader move n3
    """


@leader.command("move")
@click.argument("node_id", metavar="[ID]", default="")
def transfer_leadership(node_id: str) -> None:
    """Transfer leadership to the member ID, or to the healthiest other voter.

    Example: artemis leader move n3
    """
    if not node_id:
        node_id = healthiest_follower(read("status/report"))
    _change("lead", node_id, "leads")


def healthiest_follower(report: Mapping[str, Any]) -> str:
    """Return the connected voter, other than the leader, that has the fewest problems. Raises ``CommandError``."""
    others: list[str] = [
        each["node_id"] for each in report["members"] if each["votes"] and each["connected"] and not each["leads"]
    ]
    if not others:
        raise CommandError("no other member is connected")
    # Ignore warnings. The report has only those of the responding member, which would make it look less healthy than
    # the others.
    troubled = [each.get("member") for each in report.get("findings", ()) if each["severity"] != "warning"]
    return min(others, key=troubled.count)


def _change(change: str, node_id: str, outcome: str) -> None:
    show(write("members/change", {"id": node_id, "change": change}).content, [f"{node_id} {outcome}"])

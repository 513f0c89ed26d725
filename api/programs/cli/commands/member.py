"""``artemis member`` and ``artemis leader``: membership changes and leadership transfer."""

from __future__ import annotations

import logging
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from artemis.api.config.addresses import NAME, NAME_RULE, Address
from artemis.api.programs.cli.api_client import connect, read, write
from artemis.api.programs.cli.commands.snapshots import report_restore, restore_data_dir
from artemis.api.programs.cli.extras import require_extra
from artemis.api.programs.cli.options import CliGroup
from artemis.api.programs.cli.output import EXIT_UNKNOWN, CommandError, hint, show, table, warn
from artemis.api.programs.cli.permissions import is_denied
from artemis.api.programs.cli.streams import FILE_OR_DASH
from artemis.errors import ArtemisError, InvalidInput

if TYPE_CHECKING:
    from artemis.api.programs.cli.directories.cluster import ClusterDirectory

_DIRECTORY = click.option(
    "--directory",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    metavar="PATH",
    help="The cluster's directory from artemis tls init. The members' directories in it are updated.",
)
_CLIENT_PORT = click.option(
    "--client-port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="With --directory: the member's port for clients. [default: as far from PORT as on the voters; a member"
    " keeps its own]",
)

LINK_STATES = {"responding": "up", "silent": "silent", "unreachable": "away", "unknown": "unknown"}
"""The column LINK for each ``contact`` of a member."""


@click.group("member", cls=CliGroup, short_help="Install, add, replace and remove members.")
def member() -> None:
    """List the members of the cluster, and change them one at a time.

    Changes require the admin permission. Each node writes an admin token to admin-token in its data_dir.

    Example: artemis member list
    """


@member.command("list")
def list_members() -> None:
    """List all members. BEHIND is the number of log entries that a member lacks; only the leader knows it.

    LINK is up, away (not connected), silent (connected, but not reporting), or unknown while there is no leader.

    Example: artemis member list
    """
    found = read("status/report")
    rows = [
        (
            each["node_id"],
            _role(each),
            LINK_STATES[each["contact"]],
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
@_DIRECTORY
@_CLIENT_PORT
def add(node_id: str, address: str, read_replica: bool, directory: Path | None, client_port: int | None) -> None:
    """Add a member. The other members connect to it at HOST:PORT.

    With --directory, this writes the member's directory: copy it to its machine, and run its command install. Without,
    it prints how to start the member. It joins as a learner, and becomes a voter once it has kept up with the log for
    ten seconds.

    Example: artemis member add n4 10.0.0.4:9443 --directory cluster
    """
    raft = _check_member("ID", node_id, address)
    if files := _open(directory, client_port):
        files.add(node_id, raft, client_port, read_replica=read_replica)
    _add(node_id, address, files, read_replica=read_replica)


def _check_member(field: str, node_id: str, address: str) -> Address:
    if not re.fullmatch(NAME, node_id):
        raise InvalidInput(field, f"must be {NAME_RULE}")
    try:
        return Address(address)
    except ValueError as exc:
        raise InvalidInput("address", str(exc)) from exc


def _open(directory: Path | None, client_port: int | None = None) -> ClusterDirectory | None:
    if directory is None:
        if client_port is not None:
            raise click.UsageError("--client-port requires --directory")
        return None
    require_extra("server", "--directory")
    from artemis.api.programs.cli.directories.cluster import ClusterDirectory

    return ClusterDirectory(directory, read("status/report")["members"])


def _change(change: str, node_id: str, files: ClusterDirectory | None = None, **fields: object) -> Mapping[str, Any]:
    """Change a member in the cluster and then in its directory, and return the response."""
    found = write("members/change", {"id": node_id, "change": change, **fields}).content
    if "replaces" in fields:
        hint(f"{fields['replaces']} is removed.")
    if "warning" in found:
        warn(found["warning"])
    try:
        if files is not None:
            files.save(found["members"], found["removed"])
    except CommandError as exc:
        text = f"the cluster is changed, but its directory is not: {exc}; repeat the command"
        raise CommandError(text, EXIT_UNKNOWN) from exc
    return found


def _add(
    node_id: str, address: str, files: ClusterDirectory | None, *, read_replica: bool = False, **fields: str
) -> None:
    report = _optional_report()
    hold = report.get("rollback_version") if report.get("upgrade_hold_members") else None
    if files is not None and hold:  # it may be set only on the members' machines
        files.hold(hold)
    found = _change("add", node_id, files, address=address, **fields)
    warnings = _optional_report().get("bootstrap_warnings", [])
    if files is not None:
        path = str(files.path / node_id)
        hint(
            f"{node_id} is added. Copy this directory to its machine, which must have no data, and run sudo ./install:"
        )
        show({**found, "directory": path, "warnings": warnings}, [path])
    else:
        peers = ",".join(f"{each['node_id']}={each['address']}" for each in found["members"] if each.get("address"))
        flags = [*(["--read-replica"] if read_replica else []), *(["--upgrade-hold", hold] if hold else [])]
        start = shlex.join(("artemis-node", "--node-id", node_id, "--raft-listen", address, "--peers", peers, *flags))
        hint(f"{node_id} is added. Start it with an empty data directory, its own --listen, and the shared settings:")
        show({**found, "start": start, "warnings": warnings}, [start])
    for warning in warnings:
        hint(f"warning: {warning}")
    if hold:
        step = f"restart {node_id} without --upgrade-hold" if files is None else f"remove upgrade_hold in {files.path}"
        warn(f"The upgrade is held. To finalize it later, also {step}.")


def _optional_report() -> Mapping[str, Any]:
    """Return the status report, or an empty one if it cannot be read. A change of members does not depend on it."""
    try:
        return {} if is_denied("read") else read("status/report")
    except ArtemisError:
        return {}


@member.command()
@click.argument("node_id", metavar="ID")
@_DIRECTORY
def promote(node_id: str, directory: Path | None) -> None:
    """Make a learner a voter now. Otherwise it is promoted once it has kept up for ten seconds.

    Example: artemis member promote n4
    """
    if files := _open(directory):
        files.promote(node_id)
    show(_change("promote", node_id, files), [f"{node_id} is a voter"])


@member.command()
@click.argument("node_id", metavar="ID")
@_DIRECTORY
def remove(node_id: str, directory: Path | None) -> None:
    """Remove the member ID.

    Its node stops when it learns of the removal. The ID can be added again, with an empty data directory.

    Example: artemis member remove n2 --directory cluster
    """
    if files := _open(directory):
        files.remove(node_id)
    show(_change("remove", node_id, files), [f"{node_id} is removed"])


@member.command()
@click.argument("old", metavar="OLD_ID")
@click.argument("new", metavar="NEW_ID")
@click.argument("address", metavar="HOST:PORT")
@_DIRECTORY
@_CLIENT_PORT
def replace(old: str, new: str, address: str, directory: Path | None, client_port: int | None) -> None:
    """Remove the dead member OLD_ID, and add NEW_ID as the command add does.

    To replace a running member, add the new one first, and remove the old one once the new one is a voter.

    Example: artemis member replace n2 n5 10.0.0.5:9443 --directory cluster
    """
    raft = _check_member("NEW_ID", new, address)
    if files := _open(directory, client_port):
        files.remove(old)
        is_replica = files.is_read_replica(old) or files.is_read_replica(new)  # the latter in a repetition
        files.add(new, raft, client_port, read_replica=is_replica)
    _add(new, address, files, replaces=old)


@member.command()
@click.argument("node_id", metavar="ID")
@click.argument("address", metavar="HOST:PORT")
@_DIRECTORY
@_CLIENT_PORT
@click.option("--force", is_flag=True, help="In a cluster of two voters: accept that writes fail until it has moved.")
def move(node_id: str, address: str, directory: Path | None, client_port: int | None, force: bool) -> None:
    """Change the Raft address of the member ID to HOST:PORT. Then start it there.

    With --directory, its settings and its certificate get the new address: copy its directory, and install it again.
    The other voters that respond must be a quorum.

    Example: artemis member move n2 10.0.0.9:9443 --directory cluster
    """
    raft = _check_member("ID", node_id, address)
    if files := _open(directory, client_port):
        files.move(node_id, raft, client_port)
    try:
        _change("move", node_id, files, address=address, force=force)
    except CommandError as exc:
        if not (force and isinstance(exc.__cause__, ArtemisError)):
            raise
        # Two voters commit the move only once the member runs at its new address, which takes its new directory.
        if files is not None:
            files.save_unconfirmed()
        step = f"start {node_id} at {address}" if files is None else f"install {files.path / node_id} at {address}"
        raise CommandError(f"the move is not committed yet: {step}, and then repeat the command", EXIT_UNKNOWN) from exc
    show({"id": node_id, "address": address}, [f"{node_id} is at {address}"])
    if files is not None:
        hint(f"Copy {files.path / node_id} to its machine, and install it again.")


@member.command(short_help="Install a member's directory under systemd.")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--restore", "backup", type=FILE_OR_DASH, help="Initialize the member's data from this backup.")
@click.option("--replace", is_flag=True, help="With --restore: move existing data aside.")
@click.option("--rejoin", is_flag=True, help="The member has lost its data: copy the state from the other members.")
@click.option("--bootstrap", is_flag=True, help="The only member has lost its data: start a new, empty cluster.")
@click.option(
    "--force",
    is_flag=True,
    help="Discard edits in /etc/artemis, accept TLS files that a reload rejects, and restore into other voters.",
)
def install(directory: Path, backup: str | None, replace: bool, rejoin: bool, bootstrap: bool, force: bool) -> None:
    """Install the member in DIRECTORY on this machine, and start it as the systemd service artemis. Requires root.

    The command install in that directory runs this. Settings and certificates go to /etc/artemis, and the data to
    /var/lib/artemis, where it is never overwritten. Repeat it to apply new settings or certificates. The first
    installation of a cluster's only member bootstraps the cluster.

    It succeeds once the member is ready, or waits for other members. If changed files fail to start, it shows why, puts
    the former files back, and starts them.

    Example: artemis member install n1 --restore artemis.backup
    """
    require_extra("server", "member install")
    from artemis.api.programs.cli.directories.installation import Installation

    flags = [flag for flag, is_given in (("--rejoin", rejoin), ("--bootstrap", bootstrap)) if is_given]
    if len(flags) > (0 if backup else 1):
        raise click.UsageError("give only one of --restore, --rejoin and --bootstrap")
    if replace and not backup:
        raise click.UsageError("--replace requires --restore")
    logging.getLogger("artemis.consensus").addHandler(logging.NullHandler())  # the command reports errors itself
    installation = Installation(directory, force=force)
    config = installation.config
    if bootstrap and len(config.peers) > 1:
        raise click.UsageError("--bootstrap is for a cluster of one; several empty members bootstrap by themselves")
    installation.prepare()
    restored = restore_data_dir(backup, config, replace=replace, force=force) if backup else None
    state = installation.start(flags, is_restored=restored is not None)
    if not state.is_ready:
        hint(f"{config.node_id} is {state.text}")
    if restored is not None:
        report_restore(restored, config, "The cluster forms once all of them are running.")
    else:
        show({"node_id": config.node_id}, [f"{config.node_id} is running: see systemctl status artemis"])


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
        # Let the node choose first. A retry of a transfer that names no member could move leadership back.
        with connect() as client:
            chosen = client.request("/api/members/change", body={"change": "lead", "dry_run": True}, changes=False)
        node_id = chosen.content["successor"]
    show(_change("lead", node_id), [f"{node_id} leads"])

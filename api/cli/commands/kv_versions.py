"""``artemis kv history``, ``undo`` and ``purge``."""

from __future__ import annotations

from typing import Any

import click

from artemis.api.cli.api_client import REQUEST_ID, need_leader, read, write
from artemis.api.cli.commands.history import ACTOR, BEFORE, UNTIL, hint_extent, table_with_actors
from artemis.api.cli.options import CliCommand
from artemis.api.cli.output import EXIT_USAGE, CommandError, hint, printable, show, table, time_of, warn
from artemis.api.service.coordination.limits import PAGE_ROWS_MAX
from artemis.api.service.text import counted
from artemis.errors import InvalidInput

KEY = click.argument("name", metavar="KEY")  # the parameter "key" is the common option --key
NOT_UNDOABLE = {
    "none": "keys of sessions, variables and the bridge have no versions",
    "too-large": "it has over 20,000 keys, or exceeds your share of key_versions_bytes",
    "disabled": "versions require 0.6.0 on all members, and key_versions_bytes above 0",
}


def read_permitted(path: str, **query: str | int | None) -> dict[str, Any]:
    """Read the part of a listing of keys that the token covers."""
    try:
        return read(path, **query, partial="true")
    except InvalidInput:  # nodes before 0.6.0 refuse the parameter
        return read(path, **query)


def hint_undo(revision: int, undoable: str) -> None:
    """Say how to undo a deletion of keys, or that it cannot be undone."""
    if undoable == "all":
        hint(f"To undo: artemis kv undo {revision}")
    elif undoable == "some":
        hint(f"Keys of sessions and variables have no versions. To undo the rest: artemis kv undo {revision} --partial")
    else:
        warn(f"This deletion cannot be undone: {NOT_UNDOABLE[undoable]}. See artemis kv export --from-backup.")


@click.command(cls=CliCommand)
@click.argument("prefix", default="")
@click.option("--exact", is_flag=True, help="Only the key PREFIX itself.")
@click.option("--limit", type=click.IntRange(1, PAGE_ROWS_MAX), default=100, help="Writes on one page.")
@UNTIL
@ACTOR
@BEFORE
def history(prefix: str, exact: bool, **filters: str | int | None) -> None:
    """List the retained writes of the keys that begin with PREFIX and that your token may read.

    Read an earlier value with kv get --revision, and revert a write with kv undo.

    Example: artemis kv history config/
    """
    result = read_permitted("keys/history", **{"key" if exact else "prefix": prefix}, **filters)
    rows = [
        (time_of(each["at"]), each["revision"], each["type"], each["key"], each["size"], each["address"])
        for each in result["events"]
    ]
    show(result, table_with_actors(("TIME", "REVISION", "EVENT", "KEY", "BYTES", "FROM"), rows, result["events"]))
    hint_extent(result)
    since = result.get("versions_since")
    if since is None:
        hint("No versions are retained: that requires 0.6.0 on all members, and key_versions_bytes above 0.")
    elif since["revision"]:
        moment = f"revision {since['revision']} ({time_of(since['at'])})"
        hint(f"Values that were replaced up to {moment} may be gone.")


@click.command(cls=CliCommand)
@click.argument("revision", type=click.IntRange(1))
@click.option("--prefix", default="", metavar="PREFIX", help="Revert only the keys that begin with PREFIX.")
@click.option("--partial", is_flag=True, help="Skip the keys that cannot be reverted, instead of changing nothing.")
@click.option("--dry-run", is_flag=True, help="Show what would change.")
@REQUEST_ID
def undo(revision: int, prefix: str, partial: bool, dry_run: bool, request_id: str | None) -> None:
    """Restore what the write at REVISION has replaced, and delete the keys that it created.

    Nothing changes if one of its keys has changed since, or has no version. An undo can be undone.

    Example: artemis kv undo 57 --dry-run
    """
    if dry_run:
        need_leader()
        result = read("keys/preview-undo", revision=revision, prefix=prefix, partial=str(partial).lower())
        rows = [(each["action"], each["key"], each["reason"]) for each in result["steps"]]
        summary = f"would restore {counted(result['restored'], 'key')} and delete {result['deleted']}"
        show(result, [*table(("ACTION", "KEY", "REASON"), *rows), summary])
        if unlisted := result["restored"] + result["deleted"] + result["skipped"] - len(rows):
            hint(f"Not listed: {counted(unlisted, 'key')}.")
    else:
        body = {"revision": revision, "prefix": prefix, "partial": partial}
        result = dict(write("keys/undo", body, request_id).content)
        summary = f"restored {counted(result['restored'], 'key')} and deleted {result['deleted']}"
        show(result, [f"{summary} at revision {result['revision']}"])
    if result["skipped"]:
        warn(f"{counted(result['skipped'], 'key')} cannot be reverted.")


@click.command(cls=CliCommand)
@KEY
@click.option("--prefix", is_flag=True, help="Purge all keys that begin with KEY.")
@REQUEST_ID
def purge(name: str, prefix: bool, request_id: str | None) -> None:
    """Erase the earlier values of KEY, such as a password that was written by mistake.

    The current value stays, so replace or delete it first. This cannot be undone.

    Example: artemis kv purge config/orders/password
    """
    if prefix and not name:  # an unset shell variable must not purge everything
        raise CommandError("the prefix must not be empty", EXIT_USAGE)
    result = dict(write("keys/purge", {"prefix" if prefix else "key": name}, request_id).content)
    show(result, [f"purged {counted(result['purged'], 'earlier value')} of {printable(name)}"])
    if result["exists"]:
        hint("The current value stays. To erase it too, delete the key and purge it again.")
    if result["purged"]:
        hint("Earlier backups and the members' data directories still contain the bytes. Change a leaked secret.")
    elif not result["exists"]:
        warn("Nothing was retained under this name. Check its spelling; a folder requires --prefix.")

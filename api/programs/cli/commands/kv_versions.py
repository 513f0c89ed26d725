"""``artemis kv history``, ``undo``, ``restore`` and ``purge``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click

from artemis.api.common.coordination.limits import PAGE_ROWS_MAX
from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import REQUEST_ID, connect, need_leader, read, write
from artemis.api.programs.cli.commands.history import (
    ACTOR,
    BEFORE,
    UNTIL,
    actor_text,
    end_time,
    hint_extent,
    table_with_actors,
)
from artemis.api.programs.cli.options import CliCommand, options
from artemis.api.programs.cli.output import hint, printable, show, table, time_of, warn
from artemis.api.programs.cli.permissions import is_denied
from artemis.api.programs.cli.quoting import command_line
from artemis.common.sorted_names import common_prefix
from artemis.errors import ArtemisError

KEY = click.argument("name", metavar="KEY")  # the parameter "key" is the common option --key
_YES_NO = {True: "yes", False: "no"}
NOT_UNDOABLE = {
    "none": "keys of sessions, variables and the bridge have no versions",
    "too-large": "it has over 20,000 keys, or exceeds your share of key_versions_bytes",
    "disabled": "versions require key_versions_bytes above 0",
}


def hint_undo(revision: int, undoable: str) -> None:
    """Say how to undo a deletion of keys, or that it cannot be undone."""
    if undoable == "all":
        hint(f"To undo: artemis kv undo {revision}")
    elif undoable == "some":
        hint(f"Keys of sessions and variables have no versions. To undo the rest: artemis kv undo {revision} --partial")
    else:
        warn(f"This deletion cannot be undone: {NOT_UNDOABLE[undoable]}. See artemis kv export --from-backup.")


def hint_restore(keys: Sequence[str], revision: int) -> bool:
    """Say how to revert several writes of ``keys`` at once. Returns False unless they share a restorable folder."""
    shared = common_prefix(min(keys), max(keys))
    folder = shared[: shared.rfind("/") + 1]
    try:
        if not folder or is_denied("write-keys", folder):
            return False
        with connect() as client:
            client.request("/api/keys/preview-restore", {"prefix": folder, "revision": revision})
    except ArtemisError:
        return False  # the cluster may be too old for a restore, or the import too large
    command = command_line("kv restore", [folder], [("to", revision)])
    hint(f"To return the whole folder to its earlier state, run {command}")
    return True


@click.command(cls=CliCommand)
@click.argument("prefix", default="")
@click.option("--exact", is_flag=True, help="Only the key PREFIX itself.")
@click.option("--limit", type=click.IntRange(1, PAGE_ROWS_MAX), default=100, help="Writes on one page.")
@UNTIL
@ACTOR
@BEFORE
def history(prefix: str, exact: bool, **filters: str | int | None) -> None:
    """List the retained writes of the keys that begin with PREFIX and that your token may read.

    Read an earlier value with kv get --revision, revert a write with kv undo, or many with kv restore.

    Example: artemis kv history config/
    """
    result = read("keys/history", **{"key" if exact else "prefix": prefix}, **filters, partial="true")
    rows = [
        (time_of(each["at"]), each["revision"], each["type"], each["key"], each["size"], each["address"])
        for each in result["events"]
    ]
    show(result, table_with_actors(("TIME", "REVISION", "EVENT", "KEY", "BYTES", "FROM"), rows, result["events"]))
    hint_extent(result)
    since = result.get("versions_since")
    if since is None:
        hint("No versions are retained: that requires key_versions_bytes above 0.")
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

    Nothing changes if one of the keys now differs from what that write left, or if its earlier value is not retained.
    An undo can be undone.

    Example: artemis kv undo 57 --dry-run
    """
    if dry_run:
        need_leader()
        result = read("keys/preview-undo", revision=revision, prefix=prefix, partial=str(partial).lower())
        _show_steps(result)
    else:
        body = {"revision": revision, "prefix": prefix, "partial": partial}
        result = dict(write("keys/undo", body, request_id).content)
        _show_reversal(result)
    if result["skipped"]:
        warn(f"{counted(result['skipped'], 'key')} cannot be reverted.")


def _parse_target(text: str) -> dict[str, int]:
    """Parse ``--to`` into the field ``revision`` or ``at`` of a request. A plain number is always a revision."""
    if text.isascii() and text.isdigit():
        if len(text) > 18:
            raise click.BadParameter("is too large for a revision")
        return {"revision": int(text)}
    try:
        return {"at": end_time(text)}
    except click.BadParameter:
        forms = "a revision, a time such as 2026-03-02T09:14Z, or a duration such as 2h"
        raise click.BadParameter(f"must be {forms}, not {text!r}") from None


@click.command(cls=CliCommand)
@click.argument("prefix")
@click.option(
    "--to",
    metavar="REVISION|TIME",
    required=True,
    type=_parse_target,
    help="A revision, a time (2026-03-02T09:14, in UTC unless it has an offset), or how long ago (2h).",
)
@click.option(
    "--unchanged-since",
    metavar="REVISION",
    type=click.IntRange(0),
    help="Fail rather than revert a change that came after this revision, which a dry run names.",
)
@click.option("--dry-run", is_flag=True, help="Show what would change.")
@click.option("--force", is_flag=True, help="Accept an empty PREFIX, which restores all keys.")
@REQUEST_ID
def restore(
    prefix: str, to: Mapping[str, int], unchanged_since: int | None, dry_run: bool, force: bool, request_id: str | None
) -> None:
    """Restore the keys that begin with PREFIX to an earlier state, and delete those that were created since.

    This is one write, which can be undone. Nothing changes if a required earlier value is not retained. Keys that
    belong to a session stay as they are.

    Example: artemis kv restore config/pay/ --to 56 --dry-run
    """
    if unchanged_since is not None:
        to = {**to, "unchanged_since": unchanged_since}
    if dry_run:
        need_leader()
        result = read("keys/preview-restore", prefix=prefix, force=force, **to)
    else:
        result = dict(write("keys/restore", {"prefix": prefix, "force": force, **to}, request_id).content)
    has_changes = result["restored"] or result["deleted"]
    if dry_run:
        _show_steps(result)
    elif has_changes:
        _show_reversal(result)
    else:
        show(result, [f"nothing to restore below {printable(prefix)}"])
    if "at" in to and not result["to_revision"]:
        warn(f"No key with this prefix had been written by {time_of(to['at'])}.")
    elif "at" in to:
        hint(f"The state at {time_of(to['at'])} is that of revision {result['to_revision']}.")
    _hint_writers(result)
    if (kept := result.get("same_second")) and not options().json:
        _warn_of_same_second(prefix, to["at"], kept, dry_run, force)
    if result["skipped"] and not dry_run:
        unnamed = result["skipped"] - len(result["session_keys"])
        names = ", ".join(result["session_keys"]) + (f", and {unnamed} more" if unnamed else "")
        warn(f"Skipped {counted(result['skipped'], 'key')} that a session holds or held then: {names}")
    if has_changes:
        _hint_undo_of_restore(result, dry_run)
    if has_changes and dry_run and not options().json:
        pinned = [("to", result["to_revision"]), ("unchanged-since", result["revision"]), ("force", force)]
        hint(f"To restore this and revert no later change: {command_line('kv restore', [prefix], pinned)}")


def _hint_writers(preview: Mapping[str, Any]) -> None:
    """Name those whose changes a restore would revert. Only previews have them."""
    writers = preview.get("writers")
    if not writers or options().json:
        return
    hint("It would revert changes by:")
    for each in writers:
        example = each["key"] if each["keys"] == 1 else f"{each['keys']} keys, such as {each['key']}"
        hint(printable(f"    {_writer(each)}: {example}"))
    if unlisted := preview["writer_count"] - len(writers):
        hint(f"    and {counted(unlisted, 'other writer')}")


def _warn_of_same_second(prefix: str, at_ms: int, kept: Mapping[str, Any], is_dry_run: bool, force: bool) -> None:
    warn(f"A restore to {time_of(at_ms)} keeps {counted(kept['count'], 'write')} of that very second:")
    for each in kept["writes"]:
        hint(printable(f"    {each['key']} at revision {each['revision']}, by {_writer(each)}"))
    if unlisted := kept["count"] - len(kept["writes"]):
        hint(f"    and {unlisted} more")
    flags = [("to", kept["revision_before"]), ("dry-run", is_dry_run), ("force", force)]
    command = command_line("kv restore", [prefix], flags)
    hint(f"To return to the revision before: {command}")


def _writer(change: Mapping[str, Any]) -> str:
    return actor_text(change.get("actor")) or change["address"] or "an unknown client"


def _hint_undo_of_restore(result: Mapping[str, Any], dry_run: bool) -> None:
    if result["undoable"] in ("some", "none"):
        warn("The restore replaces values from variables, which have no versions. artemis apply brings them back.")
    if result["undoable"] in ("all", "some") and not dry_run:
        hint_undo(result["revision"], result["undoable"])


def _show_steps(result: Mapping[str, Any]) -> None:
    """Print the dry run of an undo or restore."""
    rows = [(each["action"], each["key"], each["reason"]) for each in result["steps"]]
    summary = f"would restore {counted(result['restored'], 'key')} and delete {result['deleted']}"
    show(result, [*table(("ACTION", "KEY", "REASON"), *rows), summary])
    if unlisted := result["restored"] + result["deleted"] + result["skipped"] - len(rows):
        hint(f"Not listed: {counted(unlisted, 'key')}.")


def _show_reversal(result: Mapping[str, Any]) -> None:
    summary = f"restored {counted(result['restored'], 'key')} and deleted {result['deleted']}"
    show(result, [f"{summary} at revision {result['revision']}"])


@click.command(cls=CliCommand)
@KEY
@click.option("--prefix", is_flag=True, help="Purge all keys that begin with KEY.")
@click.option("--dry-run", is_flag=True, help="List the values that would be erased.")
@click.option("--force", is_flag=True, help="Accept an empty prefix, and a KEY under which nothing is retained.")
@REQUEST_ID
def purge(name: str, prefix: bool, dry_run: bool, force: bool, request_id: str | None) -> None:
    """Erase the earlier values of KEY, such as a password that was written by mistake.

    Only the current value stays, so write the last good one again first. This cannot be undone.

    Example: artemis kv purge config/orders/password --dry-run
    """
    selection: dict[str, Any] = {"prefix" if prefix else "key": name, "force": force}
    if dry_run:
        need_leader()
        result = read("keys/preview-purge", **selection)
        rows = [(each["key"], each["revision"], each["size"], _YES_NO[each["readable"]]) for each in result["values"]]
        summary = f"would purge {counted(result['purged'], 'earlier value')} of {printable(name)}"
        show(result, [*table(("KEY", "REVISION", "BYTES", "READABLE"), *rows), summary])
        if unlisted := result["purged"] - len(rows):
            hint(f"Not listed: {counted(unlisted, 'value')}.")
        if any(each["readable"] for each in result["values"]):
            hint("To keep a readable one, first make it current: artemis kv put KEY --from-revision REVISION")
    else:
        result = dict(write("keys/purge", selection, request_id).content)
        show(result, [f"purged {counted(result['purged'], 'earlier value')} of {printable(name)}"])
    if result["exists"]:
        hint("The current value stays. To erase it too, delete the key and purge it again.")
    if result["purged"] and not dry_run:
        hint("Earlier backups and the members' data directories still contain the bytes. Change a leaked secret.")

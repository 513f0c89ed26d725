"""``artemis kv``: reads, writes, exports and imports keys."""

from __future__ import annotations

import base64
import json
import sys
from typing import TYPE_CHECKING, Any

import click

from artemis.api.common.coordination import limits
from artemis.api.common.text import counted
from artemis.api.programs.cli.api_client import REQUEST_ID, connect, need_leader, read, write
from artemis.api.programs.cli.commands.kv_exec import execute
from artemis.api.programs.cli.commands.kv_impact import plan_import
from artemis.api.programs.cli.commands.kv_import import read_export
from artemis.api.programs.cli.commands.kv_versions import KEY, NOT_UNDOABLE, hint_undo, history, purge, restore, undo
from artemis.api.programs.cli.commands.kv_watch import as_json, as_text, watch
from artemis.api.programs.cli.commands.snapshots import read_backup
from artemis.api.programs.cli.options import CliGroup, options
from artemis.api.programs.cli.output import (
    EXIT_UNKNOWN,
    EXIT_USAGE,
    CommandError,
    hint,
    printable,
    show,
    table,
    to_command_error,
    warn,
)
from artemis.api.programs.cli.permissions import skip_denied_discovery
from artemis.api.programs.cli.progress import DELAY_S, progress_bar
from artemis.api.programs.cli.streams import FILE_OR_DASH, STANDARD, read_input
from artemis.common.sorted_names import common_prefix
from artemis.common.text_files import has_windows_line_end
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.client import KeyEntry

_EXPECTED_REVISION = click.option(
    "--expected-revision",
    metavar="REVISION",
    type=click.IntRange(0),
    help="Only if the key has this revision, or with 0 only if it does not exist.",
)


@click.group(
    cls=CliGroup, commands=[execute, history, purge, restore, undo, watch], short_help="Read, write and watch keys."
)
def kv() -> None:
    """Manage keys: small values, such as settings, that are read and written linearizably.

    Example: artemis kv put config/orders/limit 50
    """


@kv.command()
@KEY
@click.option("--revision", metavar="REVISION", type=click.IntRange(1), help="The value that KEY had at this revision.")
def get(name: str, revision: int | None) -> None:
    """Print the value of KEY.

    A file or pipe gets the exact bytes. A terminal gets text, with control characters escaped.

    Example: artemis kv get config/orders/limit
    """
    entry = _existing_entry(name, revision)
    if options().json or options().quiet or sys.stdout.isatty():
        show(as_json(entry), map(printable, as_text(entry.value).removesuffix("\n").split("\n")))
    else:
        sys.stdout.buffer.write(entry.value)
        sys.stdout.buffer.flush()


@kv.command()
@KEY
@click.argument("value", required=False)
@click.option(
    "--file", metavar="PATH", type=FILE_OR_DASH, help="Take the value from this file, unchanged; - for stdin."
)
@click.option(
    "--from-revision",
    metavar="REVISION",
    type=click.IntRange(1),
    help="Take the value and flags that KEY had at this revision.",
)
@click.option("--flags", type=click.IntRange(0, 2**64 - 1), help="A number to store with the value. The default is 0.")
@click.option(
    "--force", is_flag=True, help="Accept a VALUE that begins with @ or ends with a carriage return, or an empty stdin."
)
@_EXPECTED_REVISION
@REQUEST_ID
def put(
    name: str,
    value: str | None,
    file: str | None,
    from_revision: int | None,
    flags: int | None,
    force: bool,
    expected_revision: int | None,
    request_id: str | None,
) -> None:
    """Write VALUE, the content of --file, or an earlier value to KEY. With - as VALUE, read it from stdin.

    Example: artemis kv put config/orders/limit 50
    """
    if [value, file, from_revision].count(None) != 2:
        raise CommandError("give either VALUE or --file or --from-revision", EXIT_USAGE)
    if STANDARD in (value, file):
        data = read_input(STANDARD, limits.KEY_VALUE_BYTES_MAX)
        if not data and not force:  # a pipeline has failed, or there is none
            raise _value_error("on standard input is empty")
    elif file is not None:
        data = read_input(file, limits.KEY_VALUE_BYTES_MAX)
    elif value is not None:
        if value.startswith("@") and value != "@" and not force:
            raise _value_error("begins with @, but only --file PATH reads a file")
        if has_windows_line_end(value) and not force:
            raise _value_error("ends with a carriage return, as from an env file with Windows line endings")
        data = value.encode(errors="surrogateescape")  # the bytes of the argument, whatever their encoding
    else:
        earlier = _existing_entry(name, from_revision)
        data = earlier.value
        flags = earlier.flags if flags is None else flags
    body = {"key": name, "value": base64.b64encode(data).decode(), "flags": flags or 0}
    result = _write("keys/put", body, expected_revision, request_id)
    show(result, [f"wrote {printable(name)} at revision {result['revision']}"])


def _value_error(problem: str) -> CommandError:
    return CommandError(f"the value {problem}; nothing was changed. To store it as it is, use --force", EXIT_USAGE)


@kv.command()
@KEY
@click.option(
    "--prefix", is_flag=True, help="Delete all keys that begin with KEY. For example, pay also matches payroll/."
)
@click.option("--dry-run", is_flag=True, help="List the keys that would be deleted, or fail as the deletion would.")
@click.option("--force", is_flag=True, help="Delete a prefix although it is too large to undo.")
@_EXPECTED_REVISION
@REQUEST_ID
def delete(
    name: str, prefix: bool, dry_run: bool, force: bool, expected_revision: int | None, request_id: str | None
) -> None:
    """Delete KEY, and print how to undo that.

    Example: artemis kv delete config/orders/limit
    """
    if prefix and expected_revision is not None:
        raise CommandError("--expected-revision applies to one key, and not with --prefix", EXIT_USAGE)
    # An unset shell variable, in a script that has --force for large folders. The node would take that for consent.
    if prefix and not name:
        raise CommandError("the prefix must not be empty", EXIT_USAGE)
    # A prefix always goes with ``force``, so that a node which lacks the guard refuses the request.
    request = {"prefix": name, "force": force} if prefix else {"key": name}
    if dry_run:
        _preview_deletion(request, expected_revision)
        return
    result = _write("keys/delete", request, expected_revision, request_id)
    if prefix:
        text = f"deleted {counted(result['deleted'], 'key')}"
    else:
        text = f"deleted {name}" if result["deleted"] else f"there is no key {name}"
    show(result, [printable(text)])
    if result["deleted"]:
        hint_undo(result["revision"], result["undoable"])


def _preview_deletion(request: dict[str, Any], expected_revision: int | None) -> None:
    need_leader()
    result = read("keys/preview-delete", **request, expected_revision=expected_revision)
    if "failed" in result:
        raise _condition_error(request["key"], result["failed"][0]["revision"])
    result.pop("room_bytes", None)  # it depends on others' writes, and equal input must give equal output
    if "prefix" in request:
        keys = [each["key"] for each in read("keys", prefix=request["prefix"], values="false")["entries"]]
    else:
        keys = [request["key"]] if result["deleted"] else []
    show({**result, "keys": keys}, [*map(printable, keys), f"would delete {counted(len(keys), 'key')}"])
    if keys and result["undoable"] in NOT_UNDOABLE:
        warn(f"This deletion could not be undone: {NOT_UNDOABLE[result['undoable']]}.")
    elif result["undoable"] == "some":
        warn("This deletion could be undone only in part: keys of sessions and variables have no versions.")


@kv.command("list")
@click.argument("prefix", default="")
@click.option("--values", is_flag=True, help="Add the values, as text with control characters escaped.")
def list_keys(prefix: str, values: bool) -> None:
    """List the keys that begin with PREFIX and that your token may read.

    Example: artemis kv list config/
    """
    result = _readable_keys(prefix, values)
    result.pop("more", None)
    rows = [(each["key"], each["size"], each["revision"], each["session"]) for each in result["entries"]]
    lines = list(table(("KEY", "BYTES", "REVISION", "SESSION"), *rows))
    if values:  # not a cell of the table, where one long value would pad every line
        texts = ["VALUE", *(printable(as_text(base64.b64decode(each["value"]))) or "-" for each in result["entries"])]
        width = max(map(len, lines))
        lines = [f"{line:{width}}  {text}" for line, text in zip(lines, texts, strict=True)]
    show(result, lines)
    if "limited_to" in result:
        hint(printable("Only the prefixes of your token are listed: " + ", ".join(result["limited_to"])))


def _readable_keys(prefix: str, values: bool) -> dict[str, Any]:
    result = read("keys", prefix=prefix, values="true" if values else "false", partial="true")
    if "limited_to" in result:
        result["limited_to"] = list(dict.fromkeys(result["limited_to"]))  # every page repeats the prefixes
    return result


@kv.command()
@click.argument("prefix", default="")
@click.option("--from-backup", metavar="FILE", help="Read the keys from a backup, without a cluster; - for stdin.")
def export(prefix: str, from_backup: str | None) -> None:
    """Print the keys that begin with PREFIX as of one revision, in the JSON format of consul kv export.

    Keys that are deleted when their session ends are left out.

    Example: artemis kv export config/ > keys.json
    """
    if from_backup is None:
        # If the keys themselves go to the terminal, there are usually few.
        delay_s = DELAY_S if sys.stdout is not None and sys.stdout.isatty() else 0
        with connect() as client, progress_bar("Exporting", is_measured=False, delay_s=delay_s):
            skip_denied_discovery(client)
            listed = client.keys.list(prefix)
            entries = [(each.key, each.flags, each.value) for each in listed]
        ephemeral = _ephemeral_keys([each.key for each in listed if each.session is not None])
    else:
        backup, _ = read_backup(from_backup)
        keys = backup.registry.keys
        entries = [(each.key, each.flags, each.value) for each in keys.entries(prefix)]
        ephemeral = {each.key for each in keys.entries(prefix) if keys.is_deleted_with_session(each)}
    rows = [
        {"key": key, "flags": flags, "value": base64.b64encode(value).decode()}
        for key, flags, value in entries
        if key not in ephemeral
    ]
    if ephemeral:
        hint(f"Left out {counted(len(ephemeral), 'key')} that would be deleted at the end of a session.")
    click.echo(json.dumps(rows, indent="\t"))


def _ephemeral_keys(held: list[str]) -> set[str]:
    """Return those of the sorted keys with a session that are deleted when it ends, or have been meanwhile."""
    if not held:
        return set()
    need_leader()
    rows = read("keys", prefix=common_prefix(held[0], held[-1]), values="false")["entries"]
    return set(held) - {row["key"] for row in rows if not row.get("deleted_with_session")}


@kv.command("import")
@click.argument("file", type=FILE_OR_DASH)
@click.option(
    "--force",
    is_flag=True,
    help="Let null values empty keys, drop Consul's namespaces, and import more than can be undone.",
)
def import_keys(file: str, force: bool) -> None:
    """Write the keys in FILE, from artemis kv export or consul kv export; - for stdin.

    The whole file is checked first, also against the quotas. Other keys stay. A large file takes several transactions.

    Example: artemis kv import keys.json
    """
    with progress_bar("Checking", is_measured=False, delay_s=DELAY_S):
        content = read_export(file, drop_scopes=force)
        plan = plan_import(content.steps, content.valueless, force=force)
    if content.locked:
        warn(
            "Sessions are not kept, so locked keys become ordinary keys that never expire. "
            f"This affects {len(content.locked)} of the keys, such as {content.locked[0]!r}."
        )
    total, written = len(content.steps), 0
    revisions: list[int] = []
    try:
        with (
            connect() as client,
            progress_bar("Importing", delay_s=0 if len(plan.batches) > 1 else DELAY_S) as progress,
        ):
            for batch in plan.batches:
                revisions.append(client.keys.transaction(batch, expected_revisions=plan.conditions_of(batch)))
                written += len(batch)
                progress.set(written, total)
    except (ArtemisError, KeyboardInterrupt) as exc:
        if isinstance(exc, ArtemisError):
            error = to_command_error(exc)
        else:
            error = CommandError("interrupted", EXIT_UNKNOWN, "interrupted")
        # The undo is part of the error, so that --quiet and --json keep it.
        done = f"{written} of {counted(total, 'key')} were written before that"
        if error.exit_code == EXIT_UNKNOWN:
            done += ", and the next ones may have been (see artemis kv history)"
        message = f"{error.message}; {done}; repeating the command is safe{plan.undo_advice(revisions)}"
        raise CommandError(message, error.exit_code, error.code) from exc
    show({"imported": written, "revisions": revisions}, [f"imported {counted(written, 'key')}"])
    plan.hint_reversal(content.steps, revisions)


def _write(path: str, body: dict[str, Any], expected_revision: int | None, request_id: str | None) -> dict[str, Any]:
    if expected_revision is not None:
        body["expected_revision"] = expected_revision
    result = dict(write(path, body, request_id).content)
    if not result["succeeded"]:
        raise _condition_error(body["key"], result["failed"][0]["revision"])
    return result


def _condition_error(key: str, revision: int) -> CommandError:
    actual = f"has revision {revision}" if revision else "does not exist"
    return CommandError(f"the key {key!r} {actual}; nothing was changed", code="condition-failed")


def _existing_entry(key: str, revision: int | None) -> KeyEntry:
    from artemis.client.base import nodes_of

    with connect() as client:
        nodes_of(client).disable_discovery()  # no call follows, and a token for keys alone may not list the members
        entry = client.keys.get(key, revision=revision)
    if entry is None:
        message = f"there is no key {key!r}" if revision is None else f"there was no key {key!r} at revision {revision}"
        raise CommandError(message, code="not-found")
    return entry

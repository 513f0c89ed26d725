"""``artemis kv watch``: prints each change of keys, or runs a command for each batch of changes."""

from __future__ import annotations

import base64
import math
import time
from typing import TYPE_CHECKING

import click

from artemis.api.programs.cli.api_client import connect, warn_of_expiry
from artemis.api.programs.cli.commands.watch import EXEC, RERUN_S_MIN, WatchCommand
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import hint, printable, show
from artemis.api.programs.cli.permissions import skip_denied_discovery

if TYPE_CHECKING:
    from collections.abc import Iterator

    from artemis.client import ArtemisClient, KeyChanges, KeyEntry, KeyState
    from artemis.client.coordination.key_watch import KeyCursor


@click.command(cls=CliCommand)
@click.argument("prefix", default="")
@click.option("--since", metavar="REVISION", type=click.IntRange(0), help="Start after this revision.")
@EXEC
def watch(prefix: str, since: int | None, command: str | None) -> None:
    """Print the keys that begin with PREFIX, and then every change until Ctrl-C.

    The --exec command gets the lines that --json would print. If it fails, it is run again with the current keys, after
    1 s and then up to a minute. After a rebuild of the cluster, it is not run until there is a key again.

    Example: artemis kv watch config/orders/
    """
    from artemis.client.base import coordinator_of
    from artemis.client.coordination.key_watch import KeyCursor

    with connect() as client:
        warn_of_expiry(client)
        skip_denied_discovery(client)
        cursor = KeyCursor(coordinator_of(client).factory, prefix, since)
        if command is not None:
            _run_for_each(client, cursor, WatchCommand(command))
            return
        for event in _events(client, cursor):
            for kind, key, revision, entry in _changes(event):
                value = "" if entry is None else f" {as_text(entry.value)}"
                show(_as_object(kind, key, revision, entry), [printable(f"{revision:>8} {kind:8} {key}{value}")])


def _events(client: ArtemisClient, cursor: KeyCursor) -> Iterator[KeyState | KeyChanges]:
    """Yield the events of a watch, and explain its interruptions."""
    from artemis.client import KeyState, WatchInterrupted
    from artemis.client.base import coordinator_of
    from artemis.client.connection.watch import watch_events
    from artemis.client.runtime.blocking import iterate_sync

    has_connected = is_interrupted = False
    for event in iterate_sync(watch_events(coordinator_of(client).connection, cursor)):
        if not isinstance(event, WatchInterrupted):
            if isinstance(event, KeyState) and event.because != "start":
                hint("Some changes were missed. These are the current keys:")
            yield event
        elif not has_connected:
            raise event.error
        elif not is_interrupted:
            hint(f"No node responds. The watch will resume from revision {event.revision}.")
        has_connected, is_interrupted = True, isinstance(event, WatchInterrupted)


def _run_for_each(client: ArtemisClient, cursor: KeyCursor, command: WatchCommand) -> None:
    """Run the command for each event. After a failure, begin again from the current keys."""
    from artemis.client import KeyChanges
    from artemis.client.connection.cursor import WAIT_S
    from artemis.client.coordination.key_watch import RebuildFilter

    rebuild = RebuildFilter()
    rerun_at = math.inf
    for received in _events(client, cursor):
        event = rebuild.filter(received)
        if event is None:
            cursor.wait_s = WAIT_S
            if not isinstance(received, KeyChanges):
                hint("The cluster was rebuilt. The command is not run until there is a key again.")
        elif isinstance(event, KeyChanges) and rerun_at < math.inf:
            # A change ends the wait early, because the keys may be what made the command fail.
            if event.changes or time.monotonic() >= rerun_at:
                cursor.restart(time.monotonic())
        elif not isinstance(event, KeyChanges) or event.changes:
            succeeded = command.run([_as_object(*each) for each in _changes(event)])
            rerun_at = math.inf if succeeded else time.monotonic() + command.announce_rerun()
            if not succeeded:
                time.sleep(RERUN_S_MIN)
        if event is not None:  # the next poll must end when the command is due again
            cursor.wait_s = min(WAIT_S, max(0.1, rerun_at - time.monotonic()))


def _changes(event: KeyState | KeyChanges) -> list[tuple[str, str, int, KeyEntry | None]]:
    from artemis.client import KeyState

    if isinstance(event, KeyState):
        return [("present", entry.key, entry.revision, entry) for entry in event.entries]
    return [("put" if each.entry else "delete", each.key, each.revision, each.entry) for each in event.changes]


def _as_object(kind: str, key: str, revision: int, entry: KeyEntry | None) -> dict[str, object]:
    return {"type": kind, "key": key, "revision": revision, "entry": None if entry is None else as_json(entry)}


def as_json(entry: KeyEntry) -> dict[str, object]:
    fields = {name: getattr(entry, name) for name in entry.__struct_fields__}
    return {**fields, "value": base64.b64encode(entry.value).decode(), "size": len(entry.value)}


def as_text(value: bytes) -> str:
    return value.decode(errors="backslashreplace")

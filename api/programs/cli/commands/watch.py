"""``artemis watch``: prints each change, or runs a command for each batch of changes."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from artemis.api.programs.cli.api_client import connect, warn_of_expiry
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.services import address_of
from artemis.api.programs.cli.options import CliCommand, not_blank, options, single_option
from artemis.api.programs.cli.output import hint, printable, time_of
from artemis.api.programs.cli.target import program_environment
from artemis.common.backoff import ExponentialBackoff
from artemis.errors import Unavailable
from artemis.model import canonical
from artemis.traffic.weights import CANARY, NO_RULE

if TYPE_CHECKING:
    from artemis.client import ArtemisClient, Instance, Service, WatchChanges, WatchState

RETRY_S = 1.0
POLL_S = 10.0
"""The longest request while a failed command waits for a change."""
RERUN_S_MIN, RERUN_S_MAX = 1.0, 60.0
"""The delays before a failed command is run again."""

JsonObject = Mapping[str, Any]
_CHANGE_LABELS = {"new": "registered", "change": "changed", "delete": "removed"}
EXEC = single_option(
    "--exec", "command", metavar="COMMAND", help="Shell command to run for each batch, with the changes on stdin."
)


@click.command(cls=CliCommand, short_help="Print changes as they happen.")
@click.argument("services", nargs=-1, shell_complete=service_names)
@click.option("--since", metavar="REVISION", type=click.IntRange(0), help="Start after this revision.")
@EXEC
@single_option(
    "--rule",
    metavar="RULE",
    type=not_blank,
    help="Leave out instances whose traffic share under this rule is 0. Default: canary with --exec, otherwise none.",
)
def watch(services: tuple[str, ...], since: int | None, command: str | None, rule: str | None) -> None:
    """Print the instances of SERVICES, or of all services, and then every change until Ctrl-C.

    With --since, print only the changes after that revision. The --exec command gets the lines that --json
    would print, for the instances that get requests: one is new when it gains a traffic share, and deleted when it
    loses it. If the command fails, it is run again with the current state, after 1 s and then up to a minute.

    Example: artemis watch orders --exec 'systemctl reload haproxy'
    """
    if rule is None:
        rule = NO_RULE if command is None else CANARY
    with connect() as client:
        warn_of_expiry(client)
        _Watcher(client, services or None, rule, command).run(since)


class WatchCommand:
    """The command of ``--exec``, and the delays between its runs while it fails."""

    def __init__(self, command: str) -> None:
        self._command = command
        self._backoff = ExponentialBackoff(RERUN_S_MIN, RERUN_S_MAX)

    def run(self, objects: Sequence[JsonObject]) -> bool:
        """Run the command with one line of JSON for each object on its stdin. Returns whether it has succeeded."""
        text = "".join(f"{json.dumps(each, ensure_ascii=False)}\n" for each in objects)
        done = subprocess.run(self._command, shell=True, input=text.encode(), env=program_environment(), check=False)
        if code := done.returncode:
            hint(f"{self._command}: exited with code {code}")
            return False
        self._backoff.reset()
        return True

    def announce_rerun(self) -> float:
        """Say when the failed command is run again, and return that delay in seconds."""
        delay_s = self._backoff.next_delay_s()
        hint(f"It will be run again with the current state within {delay_s:g} s.")
        return delay_s


class _Watcher:
    """Passes on the events of a watch, and begins again from the current state after the command has failed."""

    def __init__(self, client: ArtemisClient, services: Sequence[str] | None, rule: str, command: str | None) -> None:
        self._client = client
        self._services = services
        self._rule = rule
        self._command = None if command is None else WatchCommand(command)
        self._has_connected = False

    def run(self, since: int | None) -> None:
        while (revision := self._follow(since)) is not None and self._command is not None:
            self._wait_for_change(revision, self._command.announce_rerun())
            since = None

    def _follow(self, since: int | None) -> int | None:
        """Watch until the command fails, and return the revision at which it did. None if the watch has ended."""
        from artemis.api.programs.cli.share_filter import ShareFilter
        from artemis.client import WatchChanges, WatchInterrupted, WatchState

        is_filtered = canonical(self._rule) != NO_RULE
        shares = ShareFilter(self._rule, partial(_lookup, self._client)) if is_filtered else None
        for event in self._client.watch(self._services, since=since, reloads=is_filtered):
            succeeded = True
            match event:
                case WatchState():
                    if event.because != "start":
                        hint("Some changes were missed. This is the current state:")
                    succeeded = self._emit(*_format_state(event if shares is None else shares.state(event)))
                case WatchChanges():
                    batch = event if shares is None else shares.changes(event)
                    if batch.changes:
                        succeeded = self._emit(*_format_changes(batch))
                case WatchInterrupted(error=error):
                    if not self._has_connected:
                        raise error
                    hint(f"No node responds. The watch will resume from revision {event.revision}.")
            self._has_connected = True
            if not succeeded:
                return event.revision
        return None

    def _wait_for_change(self, revision: int, delay_s: float) -> None:
        """Wait for ``delay_s``. A change ends the wait early, because the state may be what made the command fail."""
        from artemis.client import WatchChanges, WatchState

        deadline = time.monotonic() + delay_s
        time.sleep(RERUN_S_MIN)
        while (left_s := deadline - time.monotonic()) > 0:
            event = next(self._client.watch(self._services, since=revision, wait_s=min(left_s, POLL_S), reloads=True))
            if isinstance(event, WatchChanges | WatchState):
                return

    def _emit(self, objects: list[JsonObject], lines: list[str]) -> bool:
        """Run the command, or print. Returns whether that has succeeded."""
        if self._command is not None:
            return self._command.run(objects)
        if not options().quiet:
            if options().json:
                lines = [json.dumps(each, ensure_ascii=False) for each in objects]
            for line in lines:
                click.echo(line)
        return True


def _lookup(client: ArtemisClient, service_id: str) -> Service:
    """Read all instances and the rules of a service. Like the watch, this outlasts an outage."""
    while True:
        try:
            return client.lookup(service_id, "session", rule=None)
        except Unavailable:
            hint(f"No node responds. Waiting to read the route rules of {printable(service_id)}.")
            time.sleep(RETRY_S)


def _format_state(state: WatchState) -> tuple[list[JsonObject], list[str]]:
    """Format a full snapshot as one JSON object and as lines of text."""
    instances = [instance for service in state.services for instance in service.instances]
    lines = [_line(None, state.revision, "present", instance) for instance in instances]
    return [{"revision": state.revision, "instances": [each.to_dict() for each in instances]}], lines


def _format_changes(batch: WatchChanges) -> tuple[list[JsonObject], list[str]]:
    """Format each change as a JSON object and as a line of text."""
    objects: list[JsonObject] = [
        {
            "revision": change.revision,
            "change_type": change.type,
            "change_time": change.time_ms,
            "instance": change.instance.to_dict(),
        }
        for change in batch.changes
    ]
    lines = [
        _line(each.time_ms, each.revision, _CHANGE_LABELS.get(each.type, each.type), each.instance)
        for each in batch.changes
    ]
    return objects, lines


def _line(at_ms: int | None, revision: int, word: str, instance: Instance) -> str:
    address = address_of(instance.to_dict()) or "-"
    names = f"{instance.service_id} {instance.instance_id} {address}"
    return printable(f"{time_of(at_ms) or '-':20} {revision:>8} {word:10} {names}")

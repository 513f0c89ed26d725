"""``artemis watch``: prints each change, or runs a command for each batch of changes."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from artemis.api.programs.cli.api_client import connect, warn_of_expiry
from artemis.api.programs.cli.commands.completion import service_names
from artemis.api.programs.cli.commands.services import address_of
from artemis.api.programs.cli.options import CliCommand, not_blank, options, single_option
from artemis.api.programs.cli.output import hint, printable, time_of
from artemis.errors import Unavailable
from artemis.model import canonical
from artemis.traffic.weights import CANARY, NO_RULE

if TYPE_CHECKING:
    from artemis.client import ArtemisClient, Instance, Service, WatchChanges, WatchState

RETRY_S = 1.0

JsonObject = Mapping[str, Any]
_CHANGE_LABELS = {"new": "registered", "change": "changed", "delete": "removed"}


@click.command(cls=CliCommand, short_help="Print changes as they happen.")
@click.argument("services", nargs=-1, shell_complete=service_names)
@click.option("--since", metavar="REVISION", type=click.IntRange(0), help="Start after this revision.")
@single_option(
    "--exec", "command", metavar="COMMAND", help="Shell command to run for each batch, with the changes on stdin."
)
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
    loses it.

    Example: artemis watch orders --exec 'systemctl reload haproxy'
    """
    from artemis.api.programs.cli.share_filter import ShareFilter
    from artemis.client import WatchChanges, WatchInterrupted, WatchState

    if rule is None:
        rule = NO_RULE if command is None else CANARY
    connected = False
    with connect() as client:
        warn_of_expiry(client)
        shares = None if canonical(rule) == NO_RULE else ShareFilter(rule, partial(_lookup, client))
        for event in client.watch(services or None, since=since, reloads=shares is not None):
            match event:
                case WatchState():
                    if event.because != "start":
                        hint("Some changes were missed. This is the current state:")
                    _emit(*_format_state(event if shares is None else shares.state(event)), command)
                case WatchChanges():
                    batch = event if shares is None else shares.changes(event)
                    if batch.changes:
                        _emit(*_format_changes(batch), command)
                case WatchInterrupted(error=error):
                    if not connected:
                        raise error
                    hint(f"No node responds. The watch will resume from revision {event.revision}.")
            connected = True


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


def _emit(objects: list[JsonObject], lines: list[str], command: str | None) -> None:
    encoded = [json.dumps(each, ensure_ascii=False) for each in objects]
    if command is not None:
        result = subprocess.run(
            command, shell=True, input="".join(f"{line}\n" for line in encoded).encode(), check=False
        )
        if result.returncode:
            hint(f"{command}: exited with code {result.returncode}")
    elif not options().quiet:
        if options().json:
            lines = encoded
        for line in lines:
            click.echo(line)

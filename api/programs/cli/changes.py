"""What the commands that change traffic share: their options, the confirmation, and the report of the effect."""

from __future__ import annotations

import getpass
import os
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import click

from artemis.api.programs.cli.api_client import REQUEST_ID, connect, write
from artemis.api.programs.cli.options import combine, not_blank
from artemis.api.programs.cli.output import CommandError, printable, show, warn

if TYPE_CHECKING:
    from artemis.client import Reply


def traffic_options(*, strict: bool) -> Callable[[Any], Any]:
    """The options of every change of traffic. ``strict`` is the default of ``--strict``."""
    return combine(
        click.option("--reason", metavar="TEXT", type=not_blank, required=True, help="The reason, for the history."),
        click.option("--by", metavar="NAME", help="Your name, for the history. [default: your user name]"),
        click.option("--dry-run", is_flag=True, help="Report the effect without changing anything."),
        click.option(
            "--strict/--no-strict",
            default=strict,
            show_default=True,
            help="Whether a name that matches nothing is an error, or only a warning.",
        ),
        click.option(
            "--yes", "-y", is_flag=True, help="Do not ask before leaving a service without an available instance."
        ),
        REQUEST_ID,
    )


change_options = traffic_options(strict=False)
"""For route rules, which are usually set before their groups have instances."""


def change_traffic(
    path: str, what: Mapping[str, object], params: Mapping[str, Any], *, done: str, name: str
) -> Mapping[str, Any]:
    """Make a change, or its dry run, and print and return the effect that the registry reports.

    ``done`` precedes the summary, such as "pulled out". In a terminal, the operator must type ``name`` to confirm a
    change that leaves a service without available instances. Scripts only get the warning.
    """
    if is_interactive() and not params["yes"] and not params["dry_run"]:
        preview = submit(path, what, {**params, "dry_run": True}).content
        if preview.get("needs_confirmation"):
            _confirm(preview, name)
    reply = submit(path, what, params)
    effect = reply.content
    line = f"{done} {effect['summary']}"
    line = f"would have {line}" if params["dry_run"] else f"{line} (revision {reply.revision})"
    show({**effect, "revision": reply.revision}, [printable(line)])
    for warning in effect.get("warnings", ()):
        warn(warning["text"])
    return effect


def submit(path: str, what: Mapping[str, object], params: Mapping[str, Any]) -> Reply:
    """Send a change or its dry run, with the values of ``--by``, ``--reason``, ``--dry-run`` and ``--request-id``."""
    body = {**what, "by": params["by"] or user_name(), "reason": params["reason"], "dry_run": params["dry_run"]}
    if not params["dry_run"]:
        return write(path, body, params["request_id"])
    with connect() as client:
        return client.request(f"/api/{path}", body=body, changes=False)


def is_interactive() -> bool:
    """Whether a person can see a question and answer it."""
    return sys.stdin is not None and sys.stdin.isatty() and sys.stderr.isatty()


def _confirm(effect: Mapping[str, Any], name: str) -> None:
    for warning in effect["warnings"]:
        click.echo(f"warning: {printable(warning['text'])}", err=True)
    if click.prompt(f"Type {printable(name)} to continue", default="", show_default=False, err=True).strip() != name:
        raise CommandError("not confirmed; nothing was changed", code="not-confirmed")


def user_name() -> str:
    """The default of ``--by``."""
    try:
        return getpass.getuser()
    except (ImportError, KeyError, OSError):  # a container may run as a user without a name
        return f"uid {os.getuid()}" if hasattr(os, "getuid") else "unknown"

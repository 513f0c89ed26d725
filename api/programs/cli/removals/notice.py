"""Reads the affected objects before and after a write, and reports what was replaced or deleted.

The reads are best-effort. If one fails or is slow, the command continues without its result.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import click

from artemis.api.programs.cli.api_client import connect_briefly, timeout_s
from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import EXIT_UNKNOWN, CommandError, hint, printable
from artemis.api.programs.cli.permissions import is_denied
from artemis.api.programs.cli.removals.quoting import MASK, command_line, document_line
from artemis.errors import ArtemisError, Unavailable

READ_S_MAX = 2.0
READ_SHARE = 0.2
"""The part of the command's timeout that reading a subject may take."""
LOSSES_SHOWN_MAX = 20
DOCUMENT_FILE = "restored.json"

Row = Mapping[str, Any]
Rows = Mapping[str, Row]
"""Objects in the API's format, by any key that identifies them."""
Get = Callable[..., Row]
"""Takes a path below ``/api/`` and query parameters, and returns the response. Raises ``ArtemisError``."""


class Loss(NamedTuple):
    """Something durable that is gone."""

    what: str
    """A noun phrase, such as "the token shop"."""
    commands: Sequence[str] = ()
    document: Row | None = None
    """A document that restores the object through ``artemis apply``, if no command-line flags can express it."""
    notes: Sequence[str] = ()
    """Sentences about what the commands or the document cannot restore."""
    warning: str | None = None
    """A sentence to print as a warning, in place of the one about ``what``."""


class Subject(NamedTuple):
    """The objects that a write may replace or delete."""

    read: Callable[[Get], Rows]
    loss: Callable[[Row, Row | None], Loss | None]
    """Compares an object with what took its place, if anything. Returns None if nothing durable is gone."""
    service: str | None = None
    """The service that the token must be permitted to read."""
    needs_admin: bool = False


@dataclass
class Removal:
    """The state of a subject around a write."""

    before: Rows
    after: Rows | None = None
    """A command that knows the result of its write sets this, which saves the second read."""


@contextmanager
def report_removals(subject: Subject, *, deletes: bool = False, dry_run: bool = False) -> Iterator[Removal]:
    """Report what the enclosed write replaces or deletes in ``subject``. ``deletes``: it deletes all of the subject."""
    removal = Removal({} if dry_run else _read_durable(subject), {} if deletes else None)
    try:
        yield removal
    except CommandError as exc:
        # The write may have been applied, so report now: a retry would no longer find the old objects. Skip this with
        # --json, where stderr must remain one JSON error.
        if exc.exit_code == EXIT_UNKNOWN and not options().json:
            _print(_lines(subject, removal.before, {}, "This may have replaced or removed"))
        raise
    if not removal.before:
        return
    after = _read(subject) if removal.after is None else removal.after
    lines = _lines(subject, removal.before, after or {}, "This may have replaced" if after is None else None)
    click.get_current_context().call_on_close(partial(_print, lines))  # below the command's own output


def announce_replacement(subject: Subject) -> None:
    """Report what a write that happens later, in the background, is going to replace."""
    _print(_lines(subject, _read_durable(subject), {}, "This will replace"))


def _read_durable(subject: Subject) -> Rows:
    rows = {} if options().quiet else _read(subject) or {}
    return {key: row for key, row in rows.items() if subject.loss(row, None) is not None}


def _read(subject: Subject) -> Rows | None:
    def get(path: str, **query: str | None) -> Row:
        if (left_s := deadline - time.monotonic()) <= 0:
            raise Unavailable("the time for optional reads has passed", definite=True)
        with connect_briefly(left_s) as client:
            return client.request(f"/api/{path}", {"consistency": "linearizable", **query}).content

    try:
        if is_denied("admin") if subject.needs_admin else is_denied("read", subject.service):
            return None
        deadline = time.monotonic() + min(READ_S_MAX, READ_SHARE * timeout_s())
        return subject.read(get)
    except (ArtemisError, CommandError):
        return None


def _lines(subject: Subject, before: Rows, after: Rows, opening: str | None) -> list[str]:
    losses = [(key, loss) for key, row in before.items() if (loss := subject.loss(row, after.get(key)))]
    lines: list[str] = []
    for key, loss in losses[:LOSSES_SHOWN_MAX]:
        lines += _lines_of(loss, opening or ("This replaced" if key in after else "This removed"))
    if len(losses) > LOSSES_SHOWN_MAX:
        lines.append(f"{len(losses) - LOSSES_SHOWN_MAX} more are not shown.")
    return lines


def _lines_of(loss: Loss, opening: str) -> Iterator[str]:
    advice, steps = " To restore it:" if loss.commands else "", loss.commands
    if loss.document is not None:
        advice = f" To restore it, save the first line as {DOCUMENT_FILE} and run the second:"
        steps = [document_line(loss.document), command_line("apply", [], [("file", DOCUMENT_FILE)]), *steps]
    summary = f"{opening} {loss.what}." if loss.warning is None else f"warning: {loss.warning}"
    yield printable(summary + advice)
    yield from (f"    {step}" for step in steps)
    yield from map(printable, loss.notes)
    if any(MASK in step for step in steps):
        yield f"Put the secret in place of {MASK}."


def _print(lines: Sequence[str]) -> None:
    for line in lines:
        hint(line)

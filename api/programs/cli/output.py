"""Output and exit codes of ``artemis``.

Results go to stdout and everything else to stderr. Tables have an upper-case header and space-separated columns, for
``awk`` and ``grep``. With ``--json``, results and errors are JSON.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator, Sequence

import click

from artemis.api.common.times import iso_time
from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME
from artemis.api.programs.cli.options import options
from artemis.common.overrides import OVERRIDES, with_advice
from artemis.errors import ArtemisError, InvalidInput, ReasonCode, RequestIdReused

EXIT_NO = 1
"""A negative result: unhealthy, not found or timed out."""
EXIT_USAGE = 2
"""Invalid command line or file."""
EXIT_UNAVAILABLE = 3
"""No member responded, or there is no leader."""
EXIT_FORBIDDEN = 4
EXIT_UNKNOWN = 5
"""The change may have happened, or may still happen."""
EXIT_INTERRUPTED = 130

_CODES = {
    EXIT_NO: "failed",
    EXIT_USAGE: "usage",
    EXIT_UNAVAILABLE: "unavailable",
    EXIT_FORBIDDEN: "not-allowed",
    EXIT_UNKNOWN: "unknown-outcome",
}
TOKEN_ADVICE = (
    ". Pass a token with --token-file or ARTEMIS_TOKEN."
    " Each node has an admin token, which only it accepts, in the file admin-token in its data directory."
)
_FORBIDDEN = ("http-401", "http-403", "no-permission")
_UNKNOWN_TO_NODE = ("unknown-route", "unknown-field", "unknown-parameter")
_SELF_EXPLANATORY = ("http-401", "http-403", "http-409", "below-minimum", "irreversible", "not-found")
"""Error codes that are omitted from the output, because the node's message explains them.

Other HTTP errors may come from a proxy, whose message says little without the status code.
"""


class CommandError(Exception):
    """Ends a command with an error message and an exit code."""

    def __init__(self, message: str, exit_code: int = EXIT_NO, code: str | None = None) -> None:
        """``code`` is the machine-readable error code. By default it follows from ``exit_code``."""
        super().__init__(message)
        self.message = message
        self.exit_code = exit_code
        self.code = code or _CODES[exit_code]
        self.reason_code: ReasonCode | None = None
        """The reason that the node has given, if any."""


def to_command_error(error: ArtemisError) -> CommandError:
    """Map an error from the Python client to a ``CommandError`` with the matching exit code."""
    code = getattr(error, "code", None)
    if not error.definite:
        exit_code = EXIT_UNKNOWN
    elif code in _FORBIDDEN:
        exit_code = EXIT_FORBIDDEN
    elif isinstance(error, InvalidInput | RequestIdReused):
        exit_code = EXIT_USAGE
    else:
        exit_code = EXIT_NO if code else EXIT_UNAVAILABLE
    advice = TOKEN_ADVICE if code == "http-401" else ""
    if error.reason_code in _UNKNOWN_TO_NODE:
        advice = ". The node may run an older version than this command; see artemis status."
    message = with_advice(_message_of(error), error.reason_code, "command")
    mapped = CommandError(message + advice, exit_code, code if exit_code == EXIT_NO else None)
    mapped.reason_code = error.reason_code
    return mapped


def _message_of(error: ArtemisError) -> str:
    """The message of an error, without a leading code or field name that tells the user nothing."""
    if isinstance(error, InvalidInput) and error.field == "request":
        return error.rule or error.message
    if getattr(error, "code", None) in _SELF_EXPLANATORY:
        return getattr(error, "detail", "") or error.message
    return error.message


def error_line(program: str, error: CommandError, *, as_json: bool) -> str:
    """Format an error for stderr. In JSON, ``definite`` means that nothing was or will be changed."""
    message = " ".join(error.message.split())
    if not as_json:
        return f"{program}: error: {printable(message)}"
    fields = {"code": error.code, "message": message, "definite": error.exit_code != EXIT_UNKNOWN}
    # A command may have reworded the node's refusal.
    reason_code = error.reason_code or getattr(error.__cause__, "reason_code", None)
    return json.dumps({**fields, "reason": reason_code} if reason_code in OVERRIDES else fields)


def show(found: object, lines: Iterable[str], *, stderr: bool = False) -> None:
    """Print a result: ``found`` with ``--json``, otherwise ``lines``. Use ``stderr`` while stdout carries a file."""
    given = options()
    if given.quiet:
        return
    if given.json:
        lines = [json.dumps(found, ensure_ascii=False)]
    for line in lines:
        click.echo(line, err=stderr)


def hint(text: str) -> None:
    """Print a remark on stderr, unless ``--quiet`` is set."""
    if not options().quiet:
        click.echo(text, err=True)


def warn(text: str) -> None:
    """Print a warning on stderr, unless ``--quiet`` is set."""
    hint(f"warning: {printable(text)}")


def stderr_is_terminal() -> bool:
    """Whether stderr goes to a terminal, and not to a log, a pipe or nowhere."""
    return sys.stderr is not None and sys.stderr.isatty()


def table(*rows: Sequence[object]) -> Iterator[str]:
    """Yield the aligned lines of a table whose first row is the header. Empty cells become ``-``."""
    cells = [[_cell(value) for value in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def _cell(value: object) -> str:
    text = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    return "-" if value is None or not text else printable(text)


def printable(text: str) -> str:
    """Escape control characters. Ids are arbitrary text, and may contain terminal escape sequences."""
    return text if text.isprintable() else repr(text)[1:-1]


def cluster_suffix(name: str | None) -> str:
    """Name the cluster at the end of a line. The default name says nothing, and is left out."""
    return "" if name in (None, DEFAULT_CLUSTER_NAME) else f" (cluster {printable(str(name))})"


def time_of(at_ms: int | None) -> str | None:
    """Format Unix milliseconds as ``2026-12-21T05:10:03Z``. None if the time is absent or 0."""
    return iso_time(at_ms) if at_ms else None

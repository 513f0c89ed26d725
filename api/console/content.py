"""What pages and forms have in common: their content, their links and their equivalent commands."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple
from urllib.parse import urlencode

from artemis.api.console.api_client import Row

EVENT_ROWS = 15
PAGE_ROWS = 100
TARGETS = {
    "region": "region_id",
    "service": "service_id",
    "instance": "instance_id",
    "ip": "ip",
    "zone": "zone_id",
    "group": "group_id",
}
"""The API's field for each query parameter that identifies the target of an action."""


class PageContent(NamedTuple):
    """The variables of a page's template, and how to get the same data without the console."""

    fields: Mapping[str, Any]
    command: str = ""
    """The equivalent command, from ``command_line``."""
    path: str = ""
    """The equivalent API path, after ``/api/``."""


def command_line(name: str, *arguments: str, options: Iterable[str] = ()) -> str:
    """Return an ``artemis`` command that is safe to paste into a shell, whatever the ids in it are.

    Empty arguments are omitted. The result is empty if an id has control characters, which a terminal would interpret.
    """
    given = [each for each in arguments if each]
    # After "--", an id such as "--server=…" cannot pass for an option.
    words = [*options, "--", *given] if any(each.startswith("-") for each in given) else [*given, *options]
    line = shlex.join(("artemis", *name.split(), *words))
    return line if line.isprintable() else ""


def build_url(path: str, /, **query: object) -> str:
    """Append a query string to ``path``, omitting values that are None or undefined in a template."""
    params = {name: value for name, value in query.items() if isinstance(value, str | int)}
    return f"{path}?{urlencode(params)}" if params else path


def target_of(row: Row) -> Row:
    """Return the target of a pull-out (drain) as query parameters of the console."""
    return {name: row[field] for name, field in TARGETS.items() if field in row}

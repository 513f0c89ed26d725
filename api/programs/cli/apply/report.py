"""Formats the changes of an apply for people."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from difflib import unified_diff

from artemis.api.common.apply.messages import Change, FieldChange
from artemis.api.programs.cli.apply.escaping import escape_hidden
from artemis.api.programs.cli.output import printable

_MARKS = {"create": "+", "update": "~", "adopt": "=", "delete": "-"}
_DONE = {"create": "created", "update": "updated", "adopt": "adopted", "delete": "deleted"}


def change_lines(changes: Sequence[Change]) -> Iterator[str]:
    """A line for each object, followed by its fields."""
    for change in changes:
        yield _visible(f"{_MARKS[change.action]} {change.object}")
        for field in change.fields:
            lines = _field_lines(field, is_new=change.action == "create")
            if field.old and field.new and _appearance(field.old) == _appearance(field.new):
                lines = map(printable, lines)  # only a space or a joiner differs, so escape those too
            yield from (f"    {_visible(line)}" for line in lines)


def _visible(line: str) -> str:
    return escape_hidden(re.sub(r"[\x00-\x1f\x7f]", lambda found: printable(found[0]), line))


def _appearance(text: str) -> str:
    return "".join(filter(str.isprintable, "".join(text.split())))


def _field_lines(change: FieldChange, *, is_new: bool) -> Iterator[str]:
    old, new = change.old, change.new
    if "\n" in (old or "") or "\n" in (new or ""):
        yield f"{change.field}:"
        lines = list(unified_diff(old.split("\n") if old else [], new.split("\n") if new else [], lineterm="", n=2))
        yield from (f"  {line}" for line in lines[3:])  # without the names of files and the first position
    elif is_new:
        yield f"{change.field}: {_value(new)}"
    else:
        yield f"{change.field}: {_value(old)} -> {_value(new)}"


def _value(text: str | None) -> str:
    if text is None:
        return "(not set)"
    return text if text and text == text.strip() else f'"{text}"'


def summary(changes: Sequence[Change], unchanged: int, *, dry_run: bool) -> str:
    """A phrase such as "2 created, 1 deleted, 5 unchanged"."""
    counts = Counter[str](change.action for change in changes)
    verbs = {action: f"to {action}" if dry_run else done for action, done in _DONE.items()}
    parts = [f"{counts[action]} {verb}" for action, verb in verbs.items() if counts[action]]
    return ", ".join([*(parts or ["no changes"]), f"{unchanged} unchanged"])

"""Shows and edits the values of keys and locks, which are bytes, without ever changing them by accident.

A browser sends every line break of a text area as CRLF, and cannot hold invalid UTF-8 or NUL in one. So a value is
edited as text only if that can be reversed exactly, and otherwise as base64. ``static/forms.js`` applies the same rule
when the user switches the format.

Values appear only in the bodies of pages, never in URLs or logs.
"""

from __future__ import annotations

import asyncio
import re
from base64 import b64decode, b64encode, encodebytes
from bisect import bisect
from collections import Counter
from difflib import SequenceMatcher
from itertools import accumulate
from typing import Final, Literal, NamedTuple

Encoding = Literal["lf", "crlf", "base64"]
"""How a text area holds a value: as UTF-8 text with one kind of line ending, or as base64."""

PREVIEW_BYTES_MAX: Final = 16 * 1024
COMPARED_LINES_MAX: Final = 2_000
"""Maximum number of lines compared, starting near the first difference. The time is quadratic in this number."""
_CONTEXT_LINES: Final = 3
_LINE_BYTES_MAX: Final = 500
_LINE = re.compile(rb"[^\n]+\n?|\n")
_WORD = re.compile(rb"(?:[^\n, ]{1,500}[\x80-\xbf]{0,3}[, ]{0,9}|[, ]{1,500})\n?")
"""A piece of a long line. It ends after commas and spaces if it can, and always with a whole character."""
_REMOVED_BYTES_MAX: Final = 8 * 1024
"""How much of one run of removed lines is shown, so that there is room for the lines that replace them."""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""Control characters other than tab and line feed."""


class ValueText(NamedTuple):
    """A value for people to read or to edit."""

    text: str
    encoding: Encoding


class Preview(NamedTuple):
    """The beginning of a value, for display only."""

    text: str
    is_binary: bool
    """Whether ``text`` has escapes such as ``\\x00``."""
    is_truncated: bool


class Difference(NamedTuple):
    """The changed lines of a value with some context, for display only."""

    lines: list[tuple[str, str]]
    """Pairs of marker and text. The marker is ``+``, ``-``, a space for context, or an ellipsis for a gap or note."""
    is_truncated: bool


def editable(encoded: str) -> ValueText:
    """Convert a base64 value from the API into the content of the editor's text area."""
    value = b64decode(encoded)
    return _as_text(value) or ValueText(encodebytes(value).decode(), "base64")


def preview(encoded: str | None) -> Preview:
    """Decode a base64 value from the API, and return its beginning for display."""
    value = b64decode(encoded or "")
    head, is_truncated = value[:PREVIEW_BYTES_MAX], len(value) > PREVIEW_BYTES_MAX
    if _as_text(value) is not None:
        return Preview(head.decode(errors="ignore"), False, is_truncated)  # the cut may split a character
    return Preview(_with_escapes(head), True, is_truncated)


async def compare(old_encoded: str, new_encoded: str) -> Difference:
    """Compute the ``difference`` in a thread, because it can take half a second."""
    return await asyncio.to_thread(difference, old_encoded, new_encoded)


def difference(old_encoded: str, new_encoded: str) -> Difference:
    """Compare two values in base64 by lines."""
    old_value, new_value = b64decode(old_encoded), b64decode(new_encoded)
    old, new = _lines_of(old_value), _lines_of(new_value)
    equal_first = _count_equal(old, new)
    equal_last = _count_equal(old[equal_first:][::-1], new[equal_first:][::-1])
    start, omitted = max(0, equal_first - _CONTEXT_LINES), max(0, equal_last - _CONTEXT_LINES)
    old, new = old[start : len(old) - omitted], new[start : len(new) - omitted]
    is_truncated = max(len(old), len(new)) > COMPARED_LINES_MAX
    old, new = old[:COMPARED_LINES_MAX], new[:COMPARED_LINES_MAX]

    # Tell ``SequenceMatcher`` to treat repeated lines as junk, because matching them can take cubic time.
    counts = Counter(new)
    marked: list[tuple[str, bytes]] = []
    for group in SequenceMatcher(lambda line: counts[line] > 1, old, new).get_grouped_opcodes(_CONTEXT_LINES):
        if marked:
            marked.append(("…", b""))
        for kind, old_start, old_end, new_start, new_end in group:
            run = old[old_start:old_end]
            shown_count = bisect(list(accumulate(map(len, run))), _REMOVED_BYTES_MAX)
            marked += [(" " if kind == "equal" else "-", line) for line in run[:shown_count]]
            if shown_count < len(run):
                marked.append(("…", b"More is removed here."))
            if kind != "equal":
                marked += [("+", line) for line in new[new_start:new_end]]

    # Show escapes if a value is binary, and also if the line endings differ, so that this change is visible.
    old_text, new_text = _as_text(old_value), _as_text(new_value)
    is_text = old_text is not None and new_text is not None and old_text.encoding == new_text.encoding
    lines: list[tuple[str, str]] = []
    size = 0
    for mark, line in marked:
        size += len(line)
        if size > 2 * PREVIEW_BYTES_MAX:
            return Difference(lines, True)
        lines.append((mark, (line.decode() if is_text else _with_escapes(line)).rstrip("\r\n")))
    if old_value.endswith(b"\n") != new_value.endswith(b"\n"):
        lines.append(("…", "Only one of the values ends with a line break."))
    return Difference(lines, is_truncated)


def _lines_of(value: bytes) -> list[bytes]:
    """Split a value into lines, and long lines into words. Pieces of one length would all shift after an insertion."""
    lines: list[bytes] = []
    for line in _LINE.findall(value):
        lines += _WORD.findall(line) if len(line) > _LINE_BYTES_MAX else [line]
    return lines


def _count_equal(old: list[bytes], new: list[bytes]) -> int:
    """The number of lines before the first difference."""
    differing = (number for number, (left, right) in enumerate(zip(old, new, strict=False)) if left != right)
    return next(differing, min(len(old), len(new)))


def _with_escapes(value: bytes) -> str:
    # Double the backslashes, so that an escaped byte cannot be confused with literal text that looks like an escape.
    text = value.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    return _CONTROL.sub(lambda found: _escaped(found[0]), text)


def submitted(text: str, encoding: str) -> str:
    """Convert the content of a text area into a base64 value for the API. Raises ``ValueError``."""
    if encoding == "base64":
        try:
            value = b64decode(b"".join(text.encode().split()), validate=True)
        except ValueError:
            raise ValueError("The value is not valid base64.") from None
    elif encoding in ("lf", "crlf"):
        lines = text.replace("\r\n", "\n")
        value = (lines if encoding == "lf" else lines.replace("\n", "\r\n")).encode()
    else:
        raise ValueError("The format must be lf, crlf or base64.")
    return b64encode(value).decode()


def _as_text(value: bytes) -> ValueText | None:
    """Return the value as editable text, or None if it has invalid UTF-8, control characters or mixed line endings."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    encoding: Encoding = "lf"
    if "\r\n" in text and text.count("\r\n") == text.count("\n"):
        text, encoding = text.replace("\r\n", "\n"), "crlf"
    return None if _CONTROL.search(text) else ValueText(text, encoding)


def _escaped(character: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in character.encode())

"""Repeats the headings of a table in its cells, for narrow screens, where rows flow like text and have no header."""

from __future__ import annotations

import re
from collections.abc import Sequence
from html import escape

# These run on rendered templates, in which every "<" and ">" of a user's text is escaped.
_CELL = re.compile(r"<td([^>]*)>(.*?)</td>", re.DOTALL)
_TAG = re.compile(r"<[^>]*>")


def with_labels(rows: str, titles: Sequence[str]) -> str:
    """Return the HTML ``rows`` with the title of its column in ``data-label`` of each cell that has text.

    Every row must have one cell for each title.
    """
    labels = [f' data-label="{escape(title)}"' if title else "" for title in titles]
    cells = 0

    def labelled(cell: re.Match[str]) -> str:
        nonlocal cells
        label = labels[cells % len(labels)]
        cells += 1
        attributes, content = cell.groups()
        if not _TAG.sub("", content).strip():
            return cell[0]
        return f"<td{label}{attributes}>{content}</td>"

    return _CELL.sub(labelled, str(rows))

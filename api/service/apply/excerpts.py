"""Reduces two long texts to the lines in which they differ. Unlike ``difflib``, it takes linear time.

For a value of more than 2,000 characters, the diff of an apply has only the first 15 lines that differ.
"""

from __future__ import annotations

from collections.abc import Sequence

LINES_SHOWN_MAX = 15
LINE_CHARACTERS_MAX = 120
CONTEXT_CHARACTERS = 30


def excerpts(old: str, new: str) -> tuple[str, str]:
    """The lines of each text that the other one lacks, with their numbers."""
    old_lines = old.split("\n")
    new_lines = new.split("\n")
    start = _common_length(old_lines, new_lines)
    end = _common_length(old_lines[start:][::-1], new_lines[start:][::-1])
    old_lines = old_lines[start : len(old_lines) - end]
    new_lines = new_lines[start : len(new_lines) - end]

    common = set(old_lines) & set(new_lines)
    if common.issuperset(old_lines) and common.issuperset(new_lines):
        common = set()  # lines were only moved or repeated
    removed = [position for position, line in enumerate(old_lines) if line not in common]
    added = [position for position, line in enumerate(new_lines) if line not in common]

    # A long line is shown from just before the column in which it differs from its counterpart.
    columns = [0] * LINES_SHOWN_MAX
    for row, (before, after) in enumerate(zip(removed[:LINES_SHOWN_MAX], added, strict=False)):
        columns[row] = max(0, _common_length(old_lines[before], new_lines[after]) - CONTEXT_CHARACTERS)
    return _listing(old_lines, removed, start, columns), _listing(new_lines, added, start, columns)


def _listing(lines: Sequence[str], positions: Sequence[int], skipped_lines: int, columns: Sequence[int]) -> str:
    rows = []
    for position, column in zip(positions, columns, strict=False):
        line = lines[position]
        location = f"line {skipped_lines + position + 1}"
        if len(line) > LINE_CHARACTERS_MAX:
            location += f", from character {column + 1} of {len(line)}"
            line = line[column : column + LINE_CHARACTERS_MAX]
        rows.append(f"{location}: {line}")
    if len(positions) > len(rows):
        rows.append(f"… {len(positions) - len(rows)} more lines")
    return "\n".join(rows) or "(no such lines)"


def _common_length(first: Sequence[str], second: Sequence[str]) -> int:
    """The length of the common beginning. Bisection compares slices, which is much faster than a loop over elements."""
    low = 0
    high = min(len(first), len(second))
    while low < high:
        middle = (low + high + 1) // 2
        if first[low:middle] == second[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low

"""Limits on the TOML, YAML and JSON files that commands and nodes read.

The size of a file does not bound what parsing it costs. ``tomllib`` takes quadratic memory for a dotted key, all
parsers recurse, a value of two bytes becomes an object of hundreds, and a few YAML aliases can stand for gigabytes. So
the structure is measured before a parser builds it.

Each part of a dotted TOML key is a level, and the name of a field may count as a value. A YAML alias counts with all
the values and characters that it stands for.
"""

from __future__ import annotations

import re

DEPTH_MAX = 20
VALUES_MAX = 250_000
CHARACTERS_MAX = 32 * 1024 * 1024

# Strings and comments are tokens, so that the punctuation in them is skipped. Their closing quotes are optional: a
# failed match would be tried again at every later quote, which takes quadratic time.
_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[][{},]', re.S)
_TOML_TOKEN = re.compile(
    r'"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?'
    r"|'''(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?"
    r"|#[^\n]*+|\n\s*+|[][{},=.]",
    re.S,
)


class LimitExceeded(ValueError):
    """A file is past a limit. The message names the limit, and the caller prepends the name of the file."""


def check_depth(depth: int) -> None:
    if depth > DEPTH_MAX:
        raise LimitExceeded(f"is nested too deeply: the limit is {DEPTH_MAX} levels")


class ParseBudget:
    """Counts the content of one file, or of several that are kept in memory together. Raises ``LimitExceeded``."""

    def __init__(self) -> None:
        self.values = 0
        self.characters = 0

    @property
    def is_exceeded(self) -> bool:
        return self.values > VALUES_MAX or self.characters > CHARACTERS_MAX

    def spend(self, values: int, characters: int) -> None:
        self.values += values
        self.characters += characters
        if self.is_exceeded:
            limit = f"{VALUES_MAX} values" if self.values > VALUES_MAX else f"{CHARACTERS_MAX} characters"
            raise LimitExceeded(f"is too large: the limit is {limit} for all files, with any aliases expanded")

    def check_json(self, text: str) -> None:
        self._check(text, _JSON_TOKEN)

    def check_toml(self, text: str) -> None:
        self._check(text, _TOML_TOKEN)

    def _check(self, text: str, tokens: re.Pattern[str]) -> None:
        """Estimate the depth and the number of values from the punctuation. Syntax errors are left to the parser."""
        self.spend(0, len(text))
        depth = 0
        open_depths = [0]  # the depth inside each bracket that is open
        for token in tokens.finditer(text):
            character = text[token.start()]
            if character in "[{.":
                depth += 1
                check_depth(depth)
            if character in "[{":
                open_depths.append(depth)
            elif character in "]}" and len(open_depths) > 1:
                open_depths.pop()
            elif character in ",\n":
                depth = open_depths[-1]
            if character in "[{.,=":
                self.spend(1, 0)

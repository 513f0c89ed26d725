"""Finds the line of each field in TOML and JSON, whose parsers do not report positions.

The scanners run only on text that the parser has accepted, and never decide on a value. So they can be simple.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator

Path = tuple[str | int, ...]
"""The way to a field: names of fields and positions in lists."""
Lines = dict[Path, int]

_JSON_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|[{}\[\],:\n]|[^\s"{}\[\],:]+')
_TOML_TOKEN = re.compile(
    r'''"""(?:[^"\\]++|\\.|"(?!""))*+"{3,5}|\'\'\'.*?'{3,5}|"(?:[^"\\]++|\\.)*+"|'[^']*'|\#[^\n]*'''
    r"""|[{}\[\],=\n]|[^\s"'\#{}\[\],=]+""",
    re.S,
)


class _Scanner:
    """Walks over the tokens of a text. Line ends are tokens too."""

    def __init__(self, text: str, pattern: re.Pattern[str], separator: str) -> None:
        self._tokens: Iterator[str] = (match[0] for match in pattern.finditer(text) if match[0][0] != "#")
        self._separator = separator
        self.token, self.line = "", 1
        self.lines: Lines = {}
        self.repeated: list[tuple[Path, int, int]] = []
        """Each duplicate key of an object, with its line and the line of the previous occurrence."""
        self.advance()

    def advance(self) -> None:
        self.line += self.token.count("\n")
        self.token = next(self._tokens, "")

    def skip(self, *tokens: str) -> None:
        while self.token in tokens:
            self.advance()

    def key(self, end: str) -> Path:
        """Read a key up to the token ``end``, and skip that."""
        parts = []
        while self.token not in (end, ""):
            parts.append(self.token)
            self.advance()
        self.advance()
        text = "".join(parts)
        if self._separator == ":":
            return (json.loads(text),)
        if "'" not in text and '"' not in text:
            return tuple(text.split("."))
        names = []
        table: object = tomllib.loads(f"{text} = 0")
        while isinstance(table, dict):
            ((name, table),) = table.items()
            names.append(name)
        return tuple(names)

    def field(self, parent: Path, seen: Lines) -> None:
        line, key = self.line, self.key(self._separator)
        if key in seen:
            self.repeated.append(((*parent, *key), line, seen[key]))
        seen[key] = line
        for length in range(1, len(key)):
            self.lines.setdefault((*parent, *key[:length]), line)
        self.lines[*parent, *key] = line
        self.value((*parent, *key))

    def value(self, path: Path) -> None:
        self.skip("\n")
        opening = self.token
        if opening not in ("[", "{"):
            while self.token not in (",", "]", "}", "\n", ""):  # a date and a time are two tokens
                self.advance()
            return
        self.advance()
        self.skip("\n")
        position, seen = 0, Lines()
        while self.token not in ("]", "}", ""):
            if opening == "{":
                self.field(path, seen)
            else:
                self.lines[*path, position] = self.line
                self.value((*path, position))
                position += 1
            self.skip("\n", ",")
        self.advance()


def json_lines(text: str) -> tuple[Lines, list[tuple[Path, int, int]]]:
    """The line of each field of valid JSON, and the keys that are repeated, each with both of its lines."""
    scanner = _Scanner(text, _JSON_TOKEN, ":")
    scanner.value(())
    return scanner.lines, scanner.repeated


def toml_lines(text: str) -> Lines:
    """The line of each field of valid TOML."""
    scanner, table = _Scanner(text, _TOML_TOKEN, "="), Path()
    last_positions: dict[Path, int] = {}
    scanner.skip("\n")
    while scanner.token:
        if scanner.token == "[":
            line = scanner.line
            scanner.advance()
            is_array = scanner.token == "["
            scanner.skip("[")
            names, table = scanner.key("]"), Path()
            for number, name in enumerate(names, 1):
                table = (*table, name)
                scanner.lines.setdefault(table, line)
                if is_array and number == len(names):
                    last_positions[table] = last_positions.get(table, -1) + 1
                if table in last_positions:  # the name of an array of tables stands for its last element
                    table = (*table, last_positions[table])
                    scanner.lines.setdefault(table, line)
        else:
            scanner.field(table, {})
        scanner.skip("\n", "]")
    return scanner.lines

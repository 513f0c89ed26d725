"""Reads and writes TOML, YAML and JSON.

In YAML, the field decides the type of an unquoted value, so ``no`` and ``010`` stay text in a text field. A number must
be decimal without a leading zero, and a boolean ``true`` or ``false``. Anchors, ``<<`` and several documents in one
file work; tags such as ``!!binary`` do not.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import tomli_w
import yaml

from artemis.api.config.parse_limits import LimitExceeded, ParseBudget, check_depth
from artemis.api.programs.cli.apply.escaping import escape_hidden
from artemis.api.programs.cli.apply.locations import Lines, Path, json_lines, toml_lines
from artemis.api.programs.yaml_loader import YamlLoader

SUFFIXES = {".toml": "toml", ".yaml": "yaml", ".yml": "yaml", ".json": "json"}

_TAG = "tag:yaml.org,2002:"
_UNTAGGED = "?"
_TOML_POSITION = re.compile(r"(.*) \(at (?:line (\d+), column \d+|end of document)\)", re.S)
_ASCII_CONTROL = re.compile(r"[\x00-\x09\x0b-\x1f\x7f]")
_TOML_KEY = re.compile(r"\s*(?:\[+([\w.-]+)\]+|([\w.-]+)\s*=)")
_TOML_START = re.compile(r"""\[|[\w"'$.-]+\s*=""")


class Unquoted(str):
    """A YAML scalar without quotes. Its field decides whether it is text, so ``no`` and ``1.10`` stay as written."""


class ParseError(NamedTuple):
    """A syntax error or a repeated key."""

    line: int | None
    path: Path
    message: str


class Document(NamedTuple):
    value: object
    lines: Lines

    def line_of(self, path: Path) -> int:
        """The line of a field, or of its nearest ancestor if the document lacks the field."""
        return next((self.lines[path[:end]] for end in range(len(path), -1, -1) if path[:end] in self.lines), 1)


Parsed = tuple[list[Document], list[ParseError]]


def format_of(text: str) -> str:
    """The format of definitions that have no file name. Their first line that is no comment tells it."""
    first = next((line for line in map(str.strip, text.splitlines()) if line and not line.startswith("#")), "")
    if first.startswith("{"):
        return "json"
    return "toml" if _TOML_START.match(first) else "yaml"


def parse(text: str, format_name: str, budget: ParseBudget | None = None) -> Parsed:
    """The documents in a text, and its syntax errors and repeated keys."""
    parsers = {"toml": _parse_toml, "yaml": _parse_yaml, "json": _parse_json}
    try:
        documents, errors = parsers[format_name](text, budget or ParseBudget())
    except LimitExceeded as exc:
        return [], [ParseError(None, (), str(exc))]
    except ValueError:  # Python limits the number of digits that ``int`` converts
        return [], [ParseError(None, (), "has a number with thousands of digits")]
    if not documents:
        errors = [
            error._replace(message=error.message + _likely_cause(text, error.line, format_name)) for error in errors
        ]
    return documents, errors


def _likely_cause(text: str, line: int | None, format_name: str) -> str:
    """Advice to append to a syntax error whose cause is invisible, or is a habit from another format."""
    if line is None:
        return ""
    *earlier, current = text.split("\n")[:line]
    previous = earlier[-1] if earlier else ""
    if "\N{NO-BREAK SPACE}" in previous + current:
        return "; replace the no-break space in this line or the one before"
    if format_name == "yaml" and current.lstrip(" ").startswith("\t"):
        return "; indent with spaces, not tabs"
    if format_name == "json" and re.search(r"(^|\s)(//|/\*|#)", current):
        return "; JSON has no comments"
    if format_name == "json" and re.search(r",\s*[]}]", f"{previous}\n{current}"):
        return "; JSON allows no comma after the last element"
    return ""


def _parse_toml(text: str, budget: ParseBudget) -> Parsed:
    budget.check_toml(text)
    try:
        return [Document(tomllib.loads(text), toml_lines(text))], []
    except tomllib.TOMLDecodeError as exc:
        lines, match = text.split("\n"), _TOML_POSITION.fullmatch(str(exc))
        message = str(exc) if match is None else match[1]
        line = int(match[2]) if match and match[2] else len(text.rstrip("\n").split("\n"))
        key = _TOML_KEY.match(lines[line - 1])
        if message.startswith("Cannot overwrite a value"):
            message = "is given twice"
        return [], [ParseError(line, () if key is None else (key[1] or key[2],), _lowered(message))]


def _parse_json(text: str, budget: ParseBudget) -> Parsed:
    budget.check_json(text)
    try:
        value = json.loads(text)
    except json.JSONDecodeError as exc:
        return [], [ParseError(exc.lineno, (), f"{_lowered(exc.msg).removesuffix(' at')} in column {exc.colno}")]
    lines, repeated = json_lines(text)
    return [Document(value, lines)], [_repeated(path, line, earlier) for path, line, earlier in repeated]


def _repeated(path: Path, line: int, earlier_line: int) -> ParseError:
    return ParseError(line, path, f"is given twice, also in line {earlier_line}")


class _Loader(YamlLoader):
    def resolve(self, kind: type, value: str, implicit: tuple[bool, bool]) -> str:
        """Mark unquoted scalars instead of guessing their type by the rules of YAML 1.1."""
        if kind is yaml.ScalarNode and implicit[0]:
            return _UNTAGGED
        return str(super().resolve(kind, value, implicit))  # type: ignore[no-untyped-call]


class _YamlTree:
    """Turns the nodes of YAML documents into values."""

    def __init__(self) -> None:
        self.errors: list[ParseError] = []

    def document(self, node: yaml.Node) -> Document:
        lines: Lines = {(): node.start_mark.line + 1}
        return Document(self._value(node, (), lines), lines)

    def _value(self, node: yaml.Node, path: Path, lines: Lines) -> object:
        check_depth(len(path))  # aliases can nest deeper than the text does
        if node.tag not in (_UNTAGGED, f"{_TAG}str", f"{_TAG}seq", f"{_TAG}map"):
            tag = node.tag.replace(_TAG, "!!")
            advice = "; use value_base64" if tag == "!!binary" else "; put text that begins with ! in quotes"
            self.errors.append(ParseError(node.start_mark.line + 1, path, f"YAML tags are not supported{advice}"))
        if isinstance(node, yaml.ScalarNode):
            return Unquoted(node.value) if node.tag == _UNTAGGED else node.value
        if isinstance(node, yaml.SequenceNode):
            for position, element in enumerate(node.value):
                lines[*path, position] = element.start_mark.line + 1
            return [self._value(element, (*path, position), lines) for position, element in enumerate(node.value)]
        fields = {}
        for name, (key, value) in self._entries(node, path, len(path)).items():
            lines[*path, name] = key.start_mark.line + 1
            fields[name] = self._value(value, (*path, name), lines)
        return fields

    def _entries(self, node: yaml.Node, path: Path, depth: int) -> dict[str, tuple[yaml.Node, yaml.Node]]:
        """The keys and values of a mapping, with those that it merges in with ``<<``. Its own take precedence."""
        own: dict[str, tuple[yaml.Node, yaml.Node]] = {}
        sources: list[yaml.Node] = []
        check_depth(depth)
        for key, value in node.value:
            line = key.start_mark.line + 1
            if not isinstance(key, yaml.ScalarNode):
                self.errors.append(
                    ParseError(line, path, "a name must be text; put a value that begins with { in quotes")
                )
            elif key.value == "<<" and key.tag == _UNTAGGED:
                for source in _as_list(value):
                    if isinstance(source, yaml.MappingNode):
                        sources.append(source)
                    else:
                        self.errors.append(ParseError(line, (*path, "<<"), "must be a mapping, or a list of mappings"))
            elif key.value in own:
                self.errors.append(_repeated((*path, key.value), line, own[key.value][0].start_mark.line + 1))
            else:
                own[key.value] = key, value
        merged: dict[str, tuple[yaml.Node, yaml.Node]] = {}
        for source in reversed(sources):  # an earlier source takes precedence
            merged |= self._entries(source, path, depth + 1)
        return merged | own


def _parse_yaml(text: str, budget: ParseBudget) -> Parsed:
    tree = _YamlTree()
    try:
        nodes = yaml.compose_all(text, partial(_Loader, budget=budget))  # type: ignore[arg-type]
        return [tree.document(node) for node in nodes], tree.errors
    except yaml.MarkedYAMLError as exc:
        line = None if exc.problem_mark is None else exc.problem_mark.line + 1
        context = "" if exc.context_mark is None else f", {exc.context} in line {exc.context_mark.line + 1}"
        return [], [ParseError(line, (), f"{exc.problem}{context}")]
    except yaml.reader.ReaderError as exc:
        return [], [
            ParseError(text.count("\n", 0, exc.position) + 1, (), "has a control character, which YAML forbids")
        ]


def _as_list(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.SequenceNode):
        return list(node.value)
    return [node]


def _lowered(message: str) -> str:
    return message[:1].lower() + message[1:]


class _Dumper(yaml.SafeDumper):
    def represent_str(self, data: str) -> yaml.ScalarNode:
        """Write several lines as a block, for readable commits. Only double quotes allow escapes."""
        style: str | None = None
        if _ASCII_CONTROL.search(data) or escape_hidden(data) != data:
            style = '"'
        elif "\n" in data:
            style = "|"
        return self.represent_scalar(f"{_TAG}str", data, style)


_Dumper.add_representer(str, _Dumper.represent_str)


def dump(value: Mapping[str, Any], format_name: str) -> str:
    """The text of a file, with escapes for the characters that a reviewer would not see."""
    if format_name == "json":
        text = json.dumps(value, indent=2, ensure_ascii=False) + "\n"
        return escape_hidden(text, lambda character: json.dumps(character)[1:-1])
    if format_name == "yaml":
        text = yaml.dump(value, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1_000)
    else:
        # In a multi-line string, TOML cannot tell CR LF from LF.
        text = tomli_w.dumps(value, multiline_strings="\\r" not in json.dumps(value))
    return escape_hidden(text, _unicode_escape)


def _unicode_escape(character: str) -> str:
    code = ord(character)
    return f"\\u{code:04X}" if code <= 0xFFFF else f"\\U{code:08X}"

"""Compiles Consul's filter expressions, such as ``"blue" in Service.Tags and Service.Port != 80``, to predicates.

Importing this module builds a parser, which is slow, so the import and each compilation run in a thread. The
predicates are coroutines: one row may have thousands of checks, and a regular expression may take long.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import re2
from lark import Lark, Token, Tree, UnexpectedInput

from artemis.api.common.text import shown
from artemis.api.protocols.consul.evaluation import PATTERN_BYTES_MAX, Evaluation, Expression
from artemis.api.protocols.consul.fields import BOOLEANS
from artemis.api.protocols.consul.selectors import ListOf, MapOf, Schema
from artemis.api.service.slicing import INSTANCE_BYTES

CHARACTERS_MAX = 4_096
DEPTH_MAX = 32
COMPARISONS_MAX = 64

_STRING = r'"[^"]*"|`[^`]*`'
_NAME = r"[a-zA-Z][a-zA-Z0-9_]*"
_PARSER = Lark(
    rf"""
    ?any: all ("or" all)*
    ?all: term ("and" term)*
    ?term: "not" term -> negation
        | "(" any ")"
        | SELECTOR "==" _value -> equals
        | SELECTOR "!=" _value -> not_equals
        | SELECTOR "contains" _value -> contains
        | SELECTOR "not" "contains" _value -> not_contains
        | SELECTOR "matches" _value -> matches
        | SELECTOR "not" "matches" _value -> not_matches
        | SELECTOR "is" "empty" -> empty
        | SELECTOR "is" "not" "empty" -> not_empty
        | _value "in" SELECTOR -> in
        | _value _NOT_IN SELECTOR -> not_in
    _value: SELECTOR | NUMBER | STRING
    _NOT_IN.2: /not\s+in\b/
    SELECTOR: /{_NAME}(\.{_NAME}|\[\s*({_STRING})\s*\])*/
    NUMBER: /-?(0|[1-9][0-9]*)(\.[0-9]+)?(?![^\s)])/
    STRING: /{_STRING}/
    %ignore /[ \t\r\n]+/
    """,
    start="any",
    parser="lalr",
)
_SEGMENT = re.compile(f"{_NAME}|{_STRING}")
_ESCAPE = re.compile(r"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|[0-3][0-7]{2}|[abfnrtv\\]|)")
_INTEGER = re.compile(r"[-+]?(?:0[xX][0-9a-fA-F]{1,16}|(0[0-7]{0,21})|[1-9][0-9]{0,18})")


class InvalidExpression(ValueError):
    """The message says what is wrong with the expression."""


def compile_expression(text: str, schema: Schema) -> Expression:
    """Return the test that ``text`` describes for results with ``schema``. Raises ``InvalidExpression``."""
    if len(text) > CHARACTERS_MAX:
        raise InvalidExpression(f"must have at most {CHARACTERS_MAX} characters")
    try:
        tree = _PARSER.parse(text)
    except UnexpectedInput as exc:
        at_end = isinstance(token := getattr(exc, "token", None), Token) and token.type == "$END"
        position = "the end" if at_end else shown(text[exc.pos_in_stream :])
        raise InvalidExpression(f"syntax error at {position}") from None
    if sum(isinstance(each.children[0], Token) for each in tree.iter_subtrees()) > COMPARISONS_MAX:
        raise InvalidExpression(f"must have at most {COMPARISONS_MAX} comparisons")
    return _compile(tree, schema, 0)


def _compile(tree: Tree[Token], schema: Schema, depth: int) -> Expression:
    if depth > DEPTH_MAX:
        raise InvalidExpression(f"must not be nested more than {DEPTH_MAX} levels deep")
    operands = [_compile(each, schema, depth + 1) for each in tree.children if isinstance(each, Tree)]
    if tree.data == "negation":
        return _negation(operands[0])
    if operands:
        return _combination(operands, deciding=tree.data == "any")
    operator, tokens = tree.data.removeprefix("not_"), [each for each in tree.children if isinstance(each, Token)]
    if operator == "in":
        operator, tokens = "contains", tokens[::-1]
    value = "".join(".".join(_segments(each)) if each.type != "NUMBER" else each for each in tokens[1:])
    try:
        return _select(_segments(tokens[0]), schema, operator, value, negated=tree.data.startswith("not_"))
    except InvalidExpression as exc:
        raise InvalidExpression(f"{shown(str(tokens[0]))}: {exc}") from None


def _negation(operand: Expression) -> Expression:
    async def test(row: Any, evaluation: Evaluation) -> bool:
        return not await operand(row, evaluation)

    return test


def _combination(operands: Sequence[Expression], *, deciding: bool) -> Expression:
    """Combine ``operands`` with a short-circuiting ``or`` if ``deciding`` is True, and with ``and`` if it is False."""

    async def test(row: Any, evaluation: Evaluation) -> bool:
        for operand in operands:
            if await operand(row, evaluation) == deciding:
                return deciding
        return not deciding

    return test


def _segments(token: str) -> list[str]:
    """The parts of a selector, or the content of a string."""
    return [_unquoted(each) if each[0] in '"`' else each for each in _SEGMENT.findall(token)]


def _unquoted(literal: str) -> str:
    def character(escape: re.Match[str]) -> str:
        try:
            return escape[0].encode().decode("unicode_escape").encode().decode()
        except UnicodeError:
            raise InvalidExpression(f"invalid escape in {shown(literal)}; use backticks for raw text") from None

    return literal[1:-1] if literal[0] == "`" else _ESCAPE.sub(character, literal[1:-1])


def _select(path: Sequence[str], kind: object, operator: str, value: str, *, negated: bool) -> Expression:
    """A test of the field at ``path``. In a list, one matching element is enough. A missing key of a map satisfies only
    negated operators, while a missing field has its zero value."""
    if not path:
        test = (
            _matches(value) if operator == "matches" and kind is str else _counted(_comparison(kind, operator, value))
        )
        return _negation(test) if negated else test
    if isinstance(kind, ListOf):
        element = _select(path, kind.element, operator, value, negated=negated)

        async def any_element(found: Any, evaluation: Evaluation) -> bool:
            for each in found or ():
                if await element(each, evaluation):
                    return True
            return False

        return any_element
    name = path[0]
    if isinstance(kind, MapOf):
        entry = _select(path[1:], kind.value, operator, value, negated=negated)

        async def named_entry(found: Any, evaluation: Evaluation) -> bool:
            return await entry(found[name], evaluation) if found and name in found else negated

        return named_entry
    if not isinstance(kind, dict) or name not in kind:
        known = f"; the fields are {', '.join(kind)}" if isinstance(kind, dict) else ""
        raise InvalidExpression(f"there is no field {shown(name)}{known}")
    field = _select(path[1:], kind[name], operator, value, negated=negated)
    return lambda found, evaluation: field(found.get(name) if found else None, evaluation)


def _counted(comparison: Callable[[Any], bool]) -> Expression:
    """Wrap a comparison so that its work counts towards yielding to the event loop. Its input may be long."""

    async def test(found: Any, evaluation: Evaluation) -> bool:
        await evaluation.spend(1 + (len(found) // INSTANCE_BYTES if isinstance(found, str | list | tuple) else 0))
        return comparison(found)

    return test


def _matches(text: str) -> Expression:
    pattern = _pattern(text)
    return lambda found, evaluation: evaluation.search(pattern, found or "")


def _comparison(kind: object, operator: str, value: str) -> Callable[[Any], bool]:
    is_collection = isinstance(kind, ListOf | MapOf)
    if operator == "empty" and is_collection:
        return lambda found: not found
    if operator == "contains" and kind is str:
        return lambda found: value in (found or "")
    if operator == "contains" and (isinstance(kind, MapOf) or kind == ListOf(str)):
        return lambda found: value in (found or ())
    if operator == "equals" and kind is str:
        return lambda found: (found or "") == value
    if operator == "equals" and kind in (int, bool):
        number = _integer(value) if kind is int else BOOLEANS.get(value)
        if number is None:
            raise InvalidExpression(f"{shown(value)} is not {'an integer' if kind is int else 'true or false'}")
        return lambda found: (found or 0) == number
    raise InvalidExpression(f"this field does not support the operator {operator!r}")


def _integer(text: str) -> int | None:
    found = _INTEGER.fullmatch(text)
    if found is None:
        return None
    return int(text, 8 if found[1] else 0)


def _pattern(text: str) -> Any:
    options = re2.Options()
    options.max_mem, options.log_errors, options.never_capture = PATTERN_BYTES_MAX, False, True
    try:
        return re2.compile(text, options)
    except re2.error:
        raise InvalidExpression(f"{shown(text)} is not a valid regular expression, or is too large") from None

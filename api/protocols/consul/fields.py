"""Reads JSON objects, durations and booleans as Go does. Everything here raises ``HTTPException`` (400)."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import TypeVar

from artemis.api.common.text import shown
from artemis.api.http.errors import bad_request
from artemis.api.protocols.common.warning_list import WarningList

T = TypeVar("T")

NANOSECONDS_MAX = 2**63 - 1
DURATION_CHARACTERS_MAX = 64
_UNITS = {"ns": 1, "us": 10**3, "µs": 10**3, "μs": 10**3, "ms": 10**6, "s": 10**9, "m": 60 * 10**9, "h": 3600 * 10**9}
_PART = re.compile(rf"(\d+(?:\.\d*)?|\.\d+)({'|'.join(_UNITS)})")
_DURATION = re.compile(rf"[-+]?(?:0|(?:{_PART.pattern})+)")
BOOLEANS = {
    **dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys(("0", "f", "F", "false", "False", "FALSE"), False),
}


def nanoseconds_of(name: str, text: str) -> int:
    """Parse a duration such as ``1m30s`` for the field ``name``."""
    if len(text) <= DURATION_CHARACTERS_MAX and _DURATION.fullmatch(text):
        total = sum(round(float(number) * _UNITS[unit]) for number, unit in _PART.findall(text))
        if total <= NANOSECONDS_MAX:
            return -total if text.startswith("-") else total
    raise bad_request(f"{name}: must be a duration such as 90s or 1m30s, not {shown(text)}")


def boolean_of(name: str, text: str) -> bool:
    if text not in BOOLEANS:
        raise bad_request(f"{name}: must be true or false, not {shown(text)}")
    return BOOLEANS[text]


def is_empty(value: object) -> bool:
    """Whether a value is a zero value, or an object of only zero values. Go clients send those for unused fields."""
    pending = [value]
    while pending:
        each = pending.pop()
        if isinstance(each, dict):
            pending += each.values()
        elif each:
            return False
    return True


class Fields:
    """A JSON object whose fields are taken one by one. Names match in any case, with or without underscores, and a
    missing field or a null has the zero value."""

    def __init__(self, value: object, path: str = "", warnings: WarningList | None = None) -> None:
        """``path`` locates the object in the body, for messages. ``warnings`` is the collector of the whole request."""
        if not isinstance(value, dict):
            raise bad_request(f"{path or 'body'}: must be a JSON object")
        self.warnings = warnings or WarningList()
        self._prefix = f"{path}." if path else ""
        self._left: dict[str, tuple[str, object]] = {_folded(name): (name, each) for name, each in value.items()}

    def __contains__(self, name: str) -> bool:
        """Whether a field that has not been taken yet was sent, even as null."""
        return _folded(name) in self._left

    def path(self, name: str) -> str:
        return self._prefix + name

    def has(self, name: str) -> bool:
        """Whether a field that has not been taken yet is there and not empty."""
        return not is_empty(self.peek(name))

    def peek(self, name: str) -> object:
        return self._left.get(_folded(name), (name, None))[1]

    def take(self, name: str) -> object:
        return self._left.pop(_folded(name), (name, None))[1]

    def text(self, name: str) -> str:
        return text_of(self.take(name), self.path(name))

    def integer(self, name: str, least: int = -NANOSECONDS_MAX, most: int = NANOSECONDS_MAX) -> int:
        value = self.take(name)
        if value is None:
            value = 0
        if type(value) is not int:
            raise bad_request(f"{self.path(name)}: must be an integer")
        if not least <= value <= most:
            raise bad_request(f"{self.path(name)}: must be {least} to {most}, not {shown(value)}")
        return value

    def flag(self, name: str) -> bool:
        value = self.take(name)
        if value is not None and not isinstance(value, bool):
            raise bad_request(f"{self.path(name)}: must be true or false")
        return bool(value)

    def nanoseconds(self, name: str) -> int:
        """A duration, given as a string or as a number of nanoseconds."""
        value = self.take(name)
        if isinstance(value, bytes):  # a number with a fraction or an exponent
            value = f"{float(value):.0f}ns"
        elif type(value) is int:
            value = f"{value}ns"
        text = text_of(value, self.path(name))
        return nanoseconds_of(self.path(name), text) if text else 0

    def items(self, name: str, read: Callable[[object, str], T]) -> list[T]:
        return items_of(self.take(name), self.path(name), read)

    def mapping(self, name: str, read: Callable[[object, str], T]) -> dict[str, T]:
        value, path = self.take(name), self.path(name)
        if value is not None and not isinstance(value, dict):
            raise bad_request(f"{path}: must be a JSON object")
        return {key: read(each, f"{path}[{shown(key)}]") for key, each in (value or {}).items()}

    def child(self, name: str) -> Fields | None:
        value = self.take(name)
        return None if value is None else Fields(value, self.path(name), self.warnings)

    def children(self, name: str) -> list[Fields]:
        return self.items(name, lambda value, path: Fields(value, path, self.warnings))

    def ignore(self, *names: str) -> None:
        for name in names:
            self.take(name)

    def refuse(self, reason: str, *names: str) -> None:
        """Fail if any of the fields ``names`` is not empty."""
        for name in names:
            if not is_empty(self.take(name)):
                raise bad_request(f"{self.path(name)}: {reason}")

    def finish(self, *, warn_only: bool = False) -> None:
        """Fail if a non-empty field was never taken and is therefore unknown."""
        for name, value in self._left.values():
            if not is_empty(value):
                message = f"{self._prefix}{shown(name)}: is not a known field"
                if not warn_only:
                    raise bad_request(message)
                self.warnings.reject(message, reason="unknown-field")


def text_of(value: object, path: str) -> str:
    if value is not None and not isinstance(value, str):
        raise bad_request(f"{path}: must be a string")
    return value or ""


def items_of(value: object, path: str, read: Callable[[object, str], T]) -> list[T]:
    if value is not None and not isinstance(value, list):
        raise bad_request(f"{path}: must be a list")
    return [read(each, f"{path}[{position}]") for position, each in enumerate(value or ())]


def _folded(name: str) -> str:
    return name.replace("_", "").lower()

"""Checks parsed values against the types of the definitions. Unlike msgspec, it reports every error, not the first."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches

from msgspec import NODEFAULT, inspect

from artemis.api.common.access.validation import TOKEN_LISTS
from artemis.api.common.apply.definitions import Secret
from artemis.api.common.text import shown
from artemis.api.programs.cli.apply.formats import Unquoted
from artemis.api.programs.cli.apply.locations import Path

_YAML_NULLS = ("", "~", "null", "Null", "NULL")
_DECIMAL = re.compile(r"[-+]?(0|[1-9][0-9]{0,30})")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_PATTERNS = {r"\S": "must not be empty"}
_SUGGESTIONS_MAX = 200
"""Later errors get no suggestion, because the search for one is slow."""
INVALID = object()
"""Stands for a value with an error."""


class Validator:
    """Converts the values of one document into definitions."""

    def __init__(self, environment: Mapping[str, str], renamed: Mapping[Path, str] = {}) -> None:
        """``renamed``: the variable to read for a field, instead of the one that it names."""
        self._renamed = renamed
        self._environment = environment
        self.errors: list[tuple[Path, str]] = []
        self.variables: dict[Path, str] = {}
        """The name of the variable for each field that refers to one, whether or not it is set."""

    def convert(self, value: object, kind: inspect.Type, path: Path) -> object:
        """The value as its type, or ``INVALID``. In a list, only the elements with an error are ``INVALID``."""
        match kind:
            case inspect.Metadata():
                return self.convert(value, kind.type, path)
            case inspect.UnionType():
                options = [each for each in kind.types if not isinstance(each, inspect.NoneType)]
                # A union of two types is text or else a list, or text or else a reference to a secret.
                other = list if isinstance(options[-1], inspect.ListType) else dict
                return self.convert(value, options[-1] if isinstance(value, other) else options[0], path)
            case inspect.StructType():
                fields = self.fields(value, kind, path)
                if fields is None or any(map(_has_error, fields.values())):
                    return INVALID
                return self._resolved(kind.cls(**fields), path)
            case inspect.ListType():
                if not isinstance(value, list):
                    return self._error(path, "must be a list")
                elements = [self.convert(each, kind.item_type, (*path, at)) for at, each in enumerate(value)]
                return elements if self._has_length(len(value), kind, path, "elements") else INVALID
            case inspect.DictType():
                if not isinstance(value, dict):
                    return self._error(path, "must be a mapping of names to values")
                if any(map(_SURROGATE.search, value)):
                    return self._error(path, "must have names that are valid Unicode")
                entries = {name: self.convert(each, kind.value_type, (*path, name)) for name, each in value.items()}
                has_length = self._has_length(len(value), kind, path, "entries")
                return entries if has_length and not any(map(_has_error, entries.values())) else INVALID
            case _:
                return self._scalar(value, kind, path)

    def fields(self, value: object, kind: inspect.StructType, path: Path) -> dict[str, object] | None:
        """The converted fields of a struct, some of which may be ``INVALID``. None if the value is no mapping."""
        known = {field.encode_name: field for field in kind.fields}
        if not isinstance(value, dict):
            self._error(path, f"must be a mapping with fields such as {', '.join(list(known)[:3])}")
            return None
        fields: dict[str, object] = {}
        meant = set[str]()
        for name, given in value.items():
            if name not in known:
                is_early = len(self.errors) < _SUGGESTIONS_MAX
                similar = _similar(name, [each for each in known if each not in value]) if is_early else ""
                advice = f"did you mean {similar}?" if similar else f"the fields are {', '.join(known)}"
                if path and name in ("set", "cluster"):
                    advice = "it belongs at the top of the file"
                if name == "file" and "value" in known:
                    advice = "write value: {file: PATH}"
                fields[name] = self._error((*path, name), f"is not a field; {advice}")
                meant.add(similar)
            elif known[name].required or not is_null(given):
                fields[known[name].name] = self.convert(given, known[name].type, (*path, name))
            elif known[name].default is NODEFAULT and known[name].default_factory is NODEFAULT:
                # A limit, such as a token's services. Null must not remove it, so it is refused as an empty value.
                fields[name] = [] if name in TOKEN_LISTS else ""
        for name, field in known.items():
            if field.required and name not in value:
                fields[name] = INVALID if name in meant else self._error((*path, name), "is required")
        return fields

    def _resolved(self, value: object, path: Path) -> object:
        if not isinstance(value, Secret):
            return value
        value = Secret(env=self._renamed.get(path, value.env))
        self.variables[path] = value.env
        # Treat an empty variable as unset, because CI systems expand an undefined secret to the empty string.
        if not (text := self._environment.get(value.env)):
            return value
        return self._error(path, f"the variable {value.env} is not UTF-8") if _SURROGATE.search(text) else text

    def _scalar(self, value: object, kind: inspect.Type, path: Path) -> object:
        """Validate and convert a scalar. Errors never quote the value of a string field, which may be a secret."""
        if is_null(value):
            return self._error(path, 'has no value; for empty text, write ""')
        match kind:
            case inspect.BoolType():
                if isinstance(value, Unquoted) and value.lower() in ("true", "false"):
                    return value.lower() == "true"
                return value if isinstance(value, bool) else self._error(path, "must be true or false, without quotes")
            case inspect.IntType():
                return self._integer(value, kind, path)
            case inspect.LiteralType():
                if isinstance(value, str) and value in kind.values:
                    return str(value)
                return self._error(path, f"must be one of {', '.join(map(str, kind.values))}, not {shown(value)}")
        assert isinstance(kind, inspect.StrType), kind
        if not isinstance(value, str):
            advice = "" if isinstance(value, list | dict) else "; put it in quotes"
            return self._error(path, f"must be text{advice}")
        if _SURROGATE.search(value):
            return self._error(path, "must be valid Unicode")
        if kind.pattern is not None and not re.search(kind.pattern.replace("$", r"\Z"), value):
            return self._error(path, _PATTERNS.get(kind.pattern, f"must match {kind.pattern}"))
        return str(value) if self._has_length(len(value), kind, path, "characters") else INVALID

    def _integer(self, value: object, kind: inspect.IntType, path: Path) -> object:
        if isinstance(value, Unquoted) and _DECIMAL.fullmatch(value):
            value = int(value)
        elif isinstance(value, Unquoted) and value.isdigit():
            return self._error(path, f"must not begin with 0: versions of YAML disagree on what {shown(value)} means")
        elif isinstance(value, float) and value.is_integer() and abs(value) < 2**53:  # as in JSON Schema
            value = int(value)
        if isinstance(value, bool) or not isinstance(value, int):
            is_quoted = isinstance(value, str) and value.isdigit()
            unit = " of milliseconds" if str(path[-1]).endswith("_ms") else ""
            return self._error(path, f"must be a whole number{unit}{' without quotes' * is_quoted}, not {shown(value)}")
        if kind.le is not None and not (kind.ge or 0) <= value <= kind.le:
            return self._error(path, f"must be {kind.ge} to {kind.le}, not {shown(value)}")
        if kind.ge is not None and value < kind.ge:
            return self._error(path, f"must be at least {kind.ge}, not {shown(value)}")
        return value

    def _has_length(
        self, length: int, kind: inspect.StrType | inspect.ListType | inspect.DictType, path: Path, unit: str
    ) -> bool:
        if kind.min_length and not length:
            self._error(path, "must not be empty")
        elif kind.max_length is not None and length > kind.max_length:
            self._error(path, f"must have at most {kind.max_length} {unit}, not {length}")
        else:
            return True
        return False

    def _error(self, path: Path, message: str) -> object:
        self.errors.append((path, message))
        return INVALID


def is_null(value: object) -> bool:
    return value is None or (isinstance(value, Unquoted) and value in _YAML_NULLS)


def _has_error(value: object) -> bool:
    return value is INVALID or (isinstance(value, list) and INVALID in value)


def _similar(name: str, candidates: list[str]) -> str:
    """The field that was probably meant, such as ``service_id`` for ``service`` or ``serviceId``. Empty if none."""
    name = name[:100].lower()
    found = [each for each in candidates if each.startswith(f"{name}_")] or get_close_matches(name, candidates, 1, 0.7)
    return found[0] if found else ""

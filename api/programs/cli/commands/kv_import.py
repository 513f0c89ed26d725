"""Parses the files of ``artemis kv import``: exports of Artemis and Consul, and dumps of ``GET /v1/kv/?recurse``.

An unknown field is an error, and so is a key that appears twice, even in different namespaces of Consul Enterprise.
"""

from __future__ import annotations

import base64
import json
from typing import TYPE_CHECKING, NamedTuple

from artemis.api.common.coordination import limits
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.api.programs.cli.streams import input_name, read_input
from artemis.common.text_files import decode_text
from artemis.errors import InvalidInput

if TYPE_CHECKING:
    from artemis.client import Put

IMPORT_BYTES_MAX = 1 << 30

_SCOPES = ("partition", "namespace")
_INDEXES = ("createindex", "modifyindex", "lockindex")
"""The server assigns these, so Consul does not import them either."""
_FIELDS = ("key", "flags", "value", "session", *_SCOPES, *_INDEXES)


class _Entry(NamedTuple):
    step: Put
    scope: str
    """The partition and namespace in Consul Enterprise, for messages. Empty if they are the default ones."""
    is_locked: bool
    has_value: bool


class Export(NamedTuple):
    """The content of a file."""

    steps: list[Put]
    locked: list[str]
    """The keys that a session held when they were exported."""
    valueless: set[str]
    """The keys whose value in the file is null or missing. Consul writes an empty value that way."""


def read_export(file: str, *, drop_scopes: bool) -> Export:
    """Read and parse a file, or standard input. Raises ``CommandError``."""
    try:
        return parse_export(read_input(file, IMPORT_BYTES_MAX), drop_scopes=drop_scopes)
    except ValueError as exc:
        problem = str(exc)
    except MemoryError:  # the size limit is for the largest quotas, which need a large machine
        problem = (
            f"does not fit in memory: a file may have {IMPORT_BYTES_MAX} bytes, and takes about four times its size; "
            "split it by prefix"
        )
    raise CommandError(f"{input_name(file)}: {problem}", EXIT_USAGE)


def parse_export(data: bytes, *, drop_scopes: bool = False) -> Export:
    """Raises ``ValueError``. ``drop_scopes``: accept keys in the namespaces and partitions of Consul Enterprise."""
    try:
        rows = json.loads(decode_text(data))
    except RecursionError as exc:
        raise ValueError("is nested too deeply: the limit is 2 levels, a list of objects") from exc
    if not isinstance(rows, list | None):  # Go writes an empty list as null
        raise ValueError("must be a JSON list of objects with key and value")
    entries: list[_Entry] = []
    numbers: dict[str, int] = {}
    for number, row in enumerate(rows or (), 1):
        try:
            entry = _parse_entry(row)
            if (earlier := numbers.setdefault(entry.step.key, number)) != number:
                raise _collision(entry, entries[earlier - 1], earlier)
        except InvalidInput as exc:
            raise ValueError(f"entry {number}: {exc}; nothing was changed") from exc
        entries.append(entry)
    if not drop_scopes and (scoped := next((entry for entry in entries if entry.scope), None)):
        raise ValueError(
            f"{scoped.step.key!r} is in {scoped.scope}, but Artemis has one key space, in which other tokens may read "
            "it and other keys may have its name; nothing was changed. To import it there, use --force"
        )
    valueless = {entry.step.key for entry in entries if not entry.has_value}
    locked = [entry.step.key for entry in entries if entry.is_locked]
    return Export([entry.step for entry in entries], locked, valueless)


def _collision(entry: _Entry, earlier: _Entry, earlier_number: int) -> InvalidInput:
    rule = f"{entry.step.key!r} appears twice, also in entry {earlier_number}"
    if entry.scope != earlier.scope:
        here, there = (each.scope or "the default namespace" for each in (entry, earlier))
        rule += f"; here in {here} and there in {there}, but Artemis has one key space, so rename one of them"
    return InvalidInput("key", rule)


def _parse_entry(row: object) -> _Entry:
    from artemis.client import Put

    fields = _fields(row)
    key, flags = fields.get("key"), fields.get("flags", 0)
    if not isinstance(key, str):
        raise InvalidInput("key", "must be a string")
    if any("\ud800" <= character <= "\udfff" for character in key):
        raise InvalidInput("key", "must be valid Unicode")
    limits.check_name("key", key)
    if type(flags) is not int or not 0 <= flags < 2**64:
        raise InvalidInput("flags", "must be an integer from 0 to 2^64 - 1")
    for name in _SCOPES:
        if not isinstance(fields.get(name, ""), str):
            raise InvalidInput(name, "must be a string")
    scope = ", ".join(f"{name} {fields[name]!r}" for name in _SCOPES if fields.get(name, "") not in ("", "default"))
    return _Entry(
        Put(key, _value(fields.get("value", "")), flags), scope, bool(fields.get("session")), "value" in fields
    )


def _fields(row: object) -> dict[str, object]:
    """Return the fields of an entry as Go reads them: the case of names is ignored, and null counts as absent."""
    if not isinstance(row, dict):
        raise InvalidInput("entry", "must be an object with key and value")
    fields: dict[str, object] = {}
    for name, value in row.items():
        # Reject unknown fields, unlike Consul. A misspelled "value" would otherwise overwrite the key with an empty
        # value.
        if name.lower() not in _FIELDS:
            raise InvalidInput(name, "is not a field; there are key, flags and value")
        if value is None:
            continue
        if name.lower() in fields and fields[name.lower()] != value:
            raise InvalidInput(name.lower(), "is given twice, with different values")
        fields[name.lower()] = value
    return fields


def _value(text: object) -> bytes:
    try:
        # Like Go, skip the line breaks of wrapped base64, and nothing else.
        unwrapped = text.replace("\r", "").replace("\n", "") if isinstance(text, str) else None
        value = None if unwrapped is None else base64.b64decode(unwrapped, validate=True)
    except ValueError:
        value = None
    if value is None or len(value) > limits.KEY_VALUE_BYTES_MAX:
        raise InvalidInput("value", f"must be base64 of at most {limits.KEY_VALUE_BYTES_MAX} bytes")
    return value

"""Parses JSON as leniently as the Java server did (``java-http.md`` 2).

Names match in any case, with or without underscores. If a name occurs in two spellings, the last one wins. Unknown
names are ignored, and writes warn of them. Numbers may come as strings, strings as numbers or booleans. A value that
cannot be converted (an object for a string, ``"abc"`` for a port) raises ``ValidationError``, which names the field.

One difference is deliberate: bytes after a complete JSON value are rejected. The Java server ignored them, but no
client sends them, and ignoring them could acknowledge a corrupted request of which only the first part was applied.
"""

from __future__ import annotations

import math
from codecs import BOM_UTF8
from collections.abc import Callable, Set
from itertools import islice
from typing import Literal, NamedTuple

import msgspec
import orjson
from starlette.exceptions import HTTPException

from artemis.api.common.json_depth import TooDeep, decode_json
from artemis.api.common.text import QUOTED_CHARACTERS_MAX, shown, whole_number
from artemis.api.http.errors import ValidationError, bad_request, too_large
from artemis.api.http.json_bounds import BoundedJson
from artemis.api.protocols.dialects import schemas

Naming = Literal["camel", "snake"]

_NAMES = (
    *("instances", "instance_keys", "discovery_config", "discovery_configs", "discovery_data", "service_id"),
    *("instance_id", "region_id", "zone_id", "group_id", "machine_name", "ip", "port", "protocol", "url"),
    *("health_check_url", "status", "metadata", "lease_ttl_ms", "expected_revision", "expected_epoch", "version"),
    *("service_ids", "app_ids", "type", "strategy", "permanent", "checks"),
)
_KNOWN = {name.replace("_", ""): name for name in _NAMES}
_SAME_IN_BOTH = frozenset(("type", "strategy"))
"""Known names that are the same in both spellings."""
NAME_CHARACTERS_MAX = 64
"""A longer name is unknown, even if it is a known one padded with underscores."""
_FLAGS = {"true": True, "false": False}
FIELDS_MAX = 1_000
"""Maximum number of fields in an object, other than a string map such as the metadata."""


class FieldName(NamedTuple):
    """A recognised field name."""

    name: str
    """In snake_case."""
    naming: Naming | None
    """The spelling that the client used. None if the name is the same in camelCase and snake_case, as ``port`` is."""


def _recognise(sent: str) -> FieldName | None:
    name = _KNOWN.get(sent.replace("_", "").lower())
    if name is None:
        return None
    if name in _SAME_IN_BOTH:
        return FieldName(name, None)
    if "_" in sent:
        return FieldName(name, "snake")
    return FieldName(name, None if sent == name else "camel")


_COMMON_SPELLINGS = {name: _recognise(name) for schema in schemas.ALL for name in schema.__struct_encode_fields__}
"""Precomputed results for the common spellings. Not a cache: names that clients invent must not stay in memory."""


def recognise(sent: str) -> FieldName | None:
    """The known field that ``sent`` names, ignoring case and underscores."""
    common = _COMMON_SPELLINGS.get(sent)
    return common if common is not None or len(sent) > NAME_CHARACTERS_MAX else _recognise(sent)


class JsonDocument:
    """A body or query being parsed. ``naming`` is the spelling of the first field name that reveals one."""

    def __init__(self, recognise: Callable[[str], FieldName | None] = recognise) -> None:
        """``recognise`` maps a name as sent to a known field."""
        self.recognise = recognise
        self.naming: Naming | None = None

    def fields(self, value: object, where: str) -> JsonObject:
        """The fields of a JSON object at the path ``where``. Raises ``ValidationError`` for other values."""
        if not isinstance(value, dict):
            raise invalid_value(where or "body", "an object", value)
        return JsonObject(self, value, where)

    def note_name(self, sent: str) -> str | None:
        """Recognise a field name, and record its spelling if it is the first to reveal one."""
        known = self.recognise(sent)
        if known is None:
            return None
        if self.naming is None:
            self.naming = known.naming
        return known.name


class JsonObject:
    """The known fields of one JSON object, by their canonical names. The accessors raise ``ValidationError``."""

    __slots__ = ("_document", "_source", "_where", "values")

    def __init__(self, document: JsonDocument, source: dict[str, object], where: str) -> None:
        """Raises ``HTTPException`` (413) for a source with too many fields."""
        if len(source) > FIELDS_MAX:
            raise too_large(f"{where or 'body'}: must have at most {FIELDS_MAX} fields, not {len(source)}")
        self._document = document
        self._source = source
        self._where = where
        self.values: dict[str, object] = {
            name: value for sent, value in source.items() if (name := document.note_name(sent)) is not None
        }

    def path(self, name: str) -> str:
        """The path of a field for error messages, spelled as the client sent it."""
        names = {sent: self._document.recognise(sent) for sent in self._source}
        spellings = [sent for sent, known in names.items() if known is not None and known.name == name]
        return f"{self._where}." * bool(self._where) + (spellings[-1] if spellings else name)

    def ignored(self, used: Set[str], most: int) -> list[str]:
        """The names of up to ``most`` non-null fields that are not in ``used``, spelled as sent but truncated."""
        if len(self.values) == len(self._source) and self.values.keys() <= used:
            return []
        sent = (name for name, value in self._source.items() if value is not None)
        unused = (name for name in sent if (known := self._document.recognise(name)) is None or known.name not in used)
        return [name[:NAME_CHARACTERS_MAX] for name in islice(unused, most)]

    def get(self, name: str) -> object:
        """The value as decoded; None if absent or null."""
        return self.values.get(name)

    def text(self, name: str) -> str | None:
        """A string. Numbers and booleans are converted."""
        value = self.values.get(name)
        return value if value is None or isinstance(value, str) else _text(value, self, name)

    def required_text(self, name: str) -> str:
        """A string that must be present."""
        value = self.text(name)
        if value is None:
            raise ValidationError(f"{self.path(name)}: is required")
        return value

    def integer(self, name: str, least: int, most: int) -> int | None:
        """An integer from ``least`` to ``most``."""
        value = self.get(name)
        if value is None:
            return None
        number = _integer(value)
        if number is None or not least <= number <= most:
            raise invalid_value(self.path(name), f"an integer from {least} to {most}", value)
        return number

    def integers(self, name: str, least: int, most: int) -> list[int]:
        """A list of integers, without its null elements."""
        found: list[int] = []
        for position, item in enumerate(self.items(name) or ()):
            number = _integer(item)
            if item is not None and (number is None or not least <= number <= most):
                raise invalid_value(f"{self.path(name)}[{position}]", f"an integer from {least} to {most}", item)
            found += () if number is None else (number,)
        return found

    def flag(self, name: str) -> bool | None:
        """A boolean, which may be sent as a string."""
        value = self.get(name)
        if value is None or isinstance(value, bool):
            return value
        found = _FLAGS.get(value.strip().lower()) if isinstance(value, str) else None
        if found is None:
            raise invalid_value(self.path(name), "true or false", value)
        return found

    def count(self, name: str, most: int) -> int | None:
        """A non-negative integer, for fields that the Java server did not have. Unlike ``integer``, it rejects blank
        strings and fractions."""
        value = self.get(name)
        if (isinstance(value, str) and not value.strip()) or (
            isinstance(value, bytes) and not float(value).is_integer()
        ):
            raise invalid_value(self.path(name), f"an integer from 0 to {most}", value)
        return self.integer(name, 0, most)

    def texts(self, name: str) -> dict[str, str | None] | None:
        """A map of strings. Its keys are data and keep their spelling."""
        value = self.get(name)
        if value is None:
            return None
        if not isinstance(value, dict):
            raise invalid_value(self.path(name), "an object", value)
        return {key: _text(item, self, name, key) for key, item in value.items()}

    def items(self, name: str) -> list[object] | None:
        value = self.get(name)
        if value is not None and not isinstance(value, list):
            raise invalid_value(self.path(name), "an array", value)
        return value

    def plain_texts(self, name: str) -> list[str]:
        """A list of strings, without its null elements."""
        texts = [_text(item, self, name, str(position)) for position, item in enumerate(self.items(name) or ())]
        return [text for text in texts if text is not None]

    def child(self, name: str) -> JsonObject | None:
        """A nested object."""
        value = self.get(name)
        return None if value is None else self._document.fields(value, self.path(name))

    def children(self, name: str) -> list[JsonObject | None] | None:
        """The objects of a list; a null element is None."""
        items = self.items(name)
        if items is None:
            return None
        path = self.path(name)
        return [
            None if item is None else self._document.fields(item, f"{path}[{position}]")
            for position, item in enumerate(items)
        ]


_decoder = msgspec.json.Decoder(float_hook=str.encode)


def parse(body: BoundedJson) -> object:
    """Decode JSON. Raises ``HTTPException`` (400).

    Integers are exact, because ids may have 21 digits. Other numbers are returned as their source text, in bytes, so
    that ``1.10`` does not become ``"1.1"`` in a string field.
    """
    try:
        return decode_json(_decoder.decode, body.content.removeprefix(BOM_UTF8))
    except TooDeep as exc:
        raise bad_request(f"body: not valid JSON: {exc}") from exc
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise bad_request(f"body: not valid JSON: {_syntax_error(body.content, exc)}") from exc


def _syntax_error(body: bytes, exc: ValueError | msgspec.DecodeError) -> Exception:
    """The syntax error in ``body``, with line and column if orjson finds one too."""
    try:
        orjson.loads(body.removeprefix(BOM_UTF8))
    except orjson.JSONDecodeError as located:
        return located
    return exc


def invalid_value(where: str, allowed: str, value: object) -> HTTPException:
    """The error for a value with the wrong type or outside its range."""
    return ValidationError(f"{where}: must be {allowed}, not {_described(value)}")


def _described(value: object) -> str:
    if isinstance(value, dict):
        return "an object"
    if isinstance(value, list):
        return "an array"
    return shown(float(value) if isinstance(value, bytes) else value)


def _integer(value: object) -> int | None:
    """An integer, converted as Jackson does: ``"8080"`` -> 8080, ``""`` -> 0, ``80.9`` -> 80. None if impossible."""
    if isinstance(value, bool):
        return None
    if isinstance(value, int):
        return value
    if isinstance(value, bytes):
        fraction = float(value)
        return int(fraction) if math.isfinite(fraction) else None
    if not isinstance(value, str):
        return None
    text = value.strip()
    if not text:
        return 0
    number = whole_number(text[1:] if text[0] in "+-" else text)
    return -number if number and text[0] == "-" else number


def _text(value: object, fields: JsonObject, name: str, key: str = "") -> str | None:
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int):
        return str(value)
    if isinstance(value, bytes):
        return value.decode()
    raise invalid_value(fields.path(name) + (f".{key[:QUOTED_CHARACTERS_MAX]}" if key else ""), "a string", value)

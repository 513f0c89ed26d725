"""Request and response bodies of the operator routes."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import Mapping
from typing import TypeVar, get_args, get_type_hints

import msgspec

from artemis.api.common.json_depth import decode_json
from artemis.api.common.text import camel
from artemis.api.config.settings import HttpSettings
from artemis.api.http.errors import bad_request
from artemis.api.protocols.dialects.parsing import DialectRequest, select_dialect
from artemis.errors import ReasonCode

Fields = dict[str, object]
"""A JSON object with camelCase keys. They are converted to snake_case on encoding if the client uses that spelling."""
S = TypeVar("S", bound=msgspec.Struct)


async def parse_body(
    request: DialectRequest, settings: HttpSettings, schema: type[S], camel_schema: type[S] | None = None
) -> S:
    """Parse a body strictly. Raises ``HTTPException`` (400), which names the invalid field.

    Unknown fields are errors: if a misspelled ``dry_run`` were ignored, the request would take effect. With
    ``camel_schema``, the spelling of ``service_id`` selects the schema and the spelling of the response.
    """
    content = (await request.read_json(settings.body_bytes_max)).content
    if camel_schema is not None:
        is_camel = b'"serviceId"' in content and b'"service_id"' not in content
        select_dialect(request, "camel" if is_camel else "snake")
        schema = camel_schema if is_camel else schema
    return decode_body(content, schema)


def decode_body(content: bytes, schema: type[S]) -> S:
    """Decode a bounded JSON text strictly. Raises ``HTTPException`` (400), which names the invalid field."""
    try:
        return decode_json(lambda text: msgspec.json.decode(text, type=schema), content.removeprefix(BOM_UTF8))
    except msgspec.ValidationError as exc:
        problem, _, path = str(exc).partition(" - at `$")
        where = path.strip("`.")
        reason_code: ReasonCode | None = None
        if "unknown field" in problem:
            reason_code = None if where else "unknown-field"
            # Avoids msgspec.structs.fields, each call of which would leave a reference cycle.
            inner = get_type_hints(schema, include_extras=True).get(where.partition("[")[0])
            names = (_struct_in(inner) or schema).__struct_encode_fields__
            problem += f"; the fields are {', '.join(names)}"
        raise bad_request(f"{where or 'body'}: {problem[0].lower()}{problem[1:]}", reason_code) from exc
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise bad_request(f"body: must be a JSON object ({exc})") from exc


def _struct_in(kind: object) -> type[msgspec.Struct] | None:
    """The first struct in a type annotation."""
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return kind
    return next(filter(None, map(_struct_in, get_args(kind))), None)


def to_fields(values: msgspec.Struct | Mapping[str, object]) -> Fields:
    """Convert a struct, or attributes by name, to JSON fields. Nested structs are converted too."""
    named = values if isinstance(values, Mapping) else msgspec.structs.asdict(values)
    return {camel(name): _to_json(value) for name, value in named.items() if value is not msgspec.UNSET}


def _to_json(value: object) -> object:
    if isinstance(value, list):
        return list(map(_to_json, value))
    return to_fields(value) if isinstance(value, msgspec.Struct) else value

"""Conversion of public structs to dictionaries, and their schema for pydantic, which FastAPI uses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Protocol, Self, get_type_hints

import msgspec


class SchemaHandler(Protocol):
    """What pydantic passes to make the schema of another type."""

    def generate_schema(self, source_type: object, /) -> object: ...


class Fields(msgspec.Struct, frozen=True, gc=False):
    """Base of structs that applications put into their own responses."""

    def to_dict(self) -> dict[str, object]:
        """All fields by name, ready for ``json.dumps``."""
        return msgspec.structs.asdict(self)

    def __iter__(self) -> Iterator[tuple[str, object]]:
        """Pairs for ``dict(instance)``, which is how FastAPI encodes a response without a declared type."""
        return iter(self.to_dict().items())

    @classmethod
    def __get_pydantic_core_schema__(cls, source_type: object, handler: SchemaHandler) -> dict[str, object]:
        """A JSON object with the fields of the struct. The format is that of ``pydantic_core.core_schema``."""
        required = {field.name for field in msgspec.structs.fields(cls) if field.required}
        fields = {
            name: {"type": "typed-dict-field", "schema": handler.generate_schema(hint), "required": name in required}
            for name, hint in get_type_hints(cls).items()
            if name in cls.__struct_fields__
        }
        as_dict = {"type": "typed-dict", "fields": fields}
        from_dict = {
            "type": "function-after",
            "function": {"type": "no-info", "function": cls._from_dict},
            "schema": as_dict,
        }
        either = {"type": "union", "choices": [{"type": "is-instance", "cls": cls}, from_dict]}
        return {
            "type": "json-or-python",
            "json_schema": from_dict,
            "python_schema": either,
            "serialization": {"type": "function-plain", "function": cls.to_dict, "return_schema": as_dict},
        }

    @classmethod
    def _from_dict(cls, fields: dict[str, object]) -> Self:
        return cls(**fields)

"""Generates the JSON Schema of the files of ``artemis apply``, and the tables of their fields."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from artemis.api.programs.cli.apply.schema import json_schema

ROOT = Path(__file__).parent.parent
SCHEMA = ROOT / "configs" / "apply.schema.json"
PAGE = ROOT / "docs" / "apply.md"
BEGIN = "<!-- fields: made from api/common/apply/definitions.py by `make fix` -->\n"
END = "<!-- end of fields -->\n"

_TYPES = {"string": "text", "boolean": "true or false", "integer": "number"}


def schema_text() -> str:
    return json.dumps(json_schema(), indent=2) + "\n"


def field_tables() -> str:
    """Markdown: a table for the file, and one for each kind of object in it."""
    schema, lines = json_schema(), []
    for name, struct in {"File": schema, **schema["$defs"]}.items():
        lines += [f"### {name}", "", struct["description"], ""]
        lines += ["| field | type | default | meaning |", "|---|---|---|---|"]
        for field, about in struct["properties"].items():
            default = about.get("default")
            shown = "" if default in (None, "", [], {}) else f"`{json.dumps(default)}`"
            required = field in struct["required"]
            lines.append(
                f"| `{field}` | {_type(about)} | {'required' if required else shown} | {about['description']} |"
            )
        lines.append("")
    return "\n".join(lines)


def _type(about: dict[str, Any]) -> str:
    if "$ref" in about:
        name = about["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "anyOf" in about:
        return " or ".join(_type(each) for each in about["anyOf"] if each.get("type") != "null")
    if "enum" in about:
        return ", ".join(f"`{each}`" for each in about["enum"])
    if about["type"] == "array":
        return f"list of {_type(about['items'])}"
    if about["type"] == "object":
        return f"mapping of names to {_type(about['additionalProperties'])}"
    if "maximum" in about:
        return f"{about['minimum']:,} to {about['maximum']:,}"
    return _TYPES[about["type"]]

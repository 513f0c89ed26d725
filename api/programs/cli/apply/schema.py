"""The JSON Schema of the files, for editors."""

from __future__ import annotations

from typing import Any

import msgspec

from artemis.api.common.apply.definitions import CREDENTIAL_FIELDS, File


def json_schema() -> dict[str, Any]:
    """The schema of ``File``, with the rules that involve two fields of one object."""
    definitions = msgspec.json.schema(File)["$defs"]
    definitions["PermanentInstance"]["anyOf"] = [{"required": ["url"]}, {"required": ["ip", "port"]}]
    definitions["Key"]["oneOf"] = [{"required": ["value"]}, {"required": ["value_base64"]}]
    for kind, field in CREDENTIAL_FIELDS.items():
        definitions[kind.__name__]["properties"][field]["anyOf"].remove({"type": "string"})
    top = definitions.pop("File") | {"title": "artemis apply", "patternProperties": {"^x-": {}}}
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **top, "$defs": definitions}

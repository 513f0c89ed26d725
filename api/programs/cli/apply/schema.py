"""The JSON Schema of the files, for editors."""

from __future__ import annotations

from typing import Any

import msgspec

from artemis.api.common.apply.definitions import CREDENTIAL_FIELDS, File

# Not a struct, because msgspec allows only one in a union, and the command replaces it before it validates a key.
_VALUE_FILE = {
    "title": "ValueFile",
    "description": "The exact bytes of a file inside the applied directory. It is not read as definitions.",
    "type": "object",
    "properties": {"file": {"description": "Its path, relative to the file that names it.", "type": "string"}},
    "required": ["file"],
    "additionalProperties": False,
}


def json_schema() -> dict[str, Any]:
    """The schema of ``File``, with the rules that involve two fields of one object."""
    definitions = msgspec.json.schema(File)["$defs"]
    definitions["PermanentInstance"]["anyOf"] = [{"required": ["url"]}, {"required": ["ip", "port"]}]
    definitions["Key"]["oneOf"] = [{"required": ["value"]}, {"required": ["value_base64"]}]
    for kind, field in CREDENTIAL_FIELDS.items():
        definitions[kind.__name__]["properties"][field]["anyOf"].remove({"type": "string"})
    for field in ("services", "read_services"):
        definitions["Token"]["properties"][field]["minItems"] = 1
    definitions["Key"]["properties"]["value"]["anyOf"].append({"$ref": "#/$defs/ValueFile"})
    definitions["ValueFile"] = _VALUE_FILE
    top = definitions.pop("File") | {"title": "artemis apply", "patternProperties": {"^x-": {}}}
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **top, "$defs": definitions}

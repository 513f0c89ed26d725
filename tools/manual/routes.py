"""The reference of the native HTTP API, from the OpenAPI document that a node serves."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import httpx

from artemis.client.testing import registry
from tools.manual.error_codes import COORDINATION_CODES, PULL_OUT_CODES, REGISTRY_CODES
from tools.manual.markup import definition, escaped, fenced

Json = dict[str, Any]

CONSTRAINTS = {
    "default": "default {}",
    "minimum": "at least {}",
    "maximum": "at most {}",
    "maxLength": "at most {} characters",
    "maxItems": "at most {} items",
}


def document() -> Json:
    """Get ``/openapi.json`` from a registry in this process."""
    with registry() as running:
        request = httpx.Request("GET", "http://localhost/openapi.json")
        content: Json = json.loads(running.answer(request, b"").result().read())
    return content


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    content = document()
    yield escaped(content["info"]["description"])

    yield "## Error codes"
    for place, codes in {
        "In `error_code`, of `response_status` or of a failed instance:": REGISTRY_CODES,
        "In `code`, for pull-outs:": PULL_OUT_CODES,
        "In `code`, for sessions, locks, primaries and keys:": COORDINATION_CODES,
    }.items():
        yield place
        yield "\n".join(definition(f"`{code}`", meaning) for code, meaning in codes.items())

    by_tag: dict[str, list[str]] = {}
    for path, methods in content["paths"].items():
        for method, operation in methods.items():
            by_tag.setdefault(operation["tags"][0], []).extend(_operation(f"{method.upper()} {path}", operation))
    for tag, blocks in by_tag.items():
        yield f"## {tag.capitalize()}"
        yield from blocks

    yield "## Schemas"
    for name, schema in sorted(content["components"]["schemas"].items()):
        yield f"### Schema {name}"  # without the prefix, some would share an anchor with a tag
        yield escaped(" ".join(schema.get("description", "").split()))
        required = schema.get("required", ())
        yield "\n".join(
            _field(field, value, value.get("description", ""), required=field in required)
            for field, value in schema["properties"].items()
        )


def _operation(title: str, operation: Json) -> Iterator[str]:
    yield f"### {title}"
    yield escaped(f"{operation['summary'].rstrip('.')}. {operation['description']}")
    for place, heading in {"query": "Query", "header": "Headers"}.items():
        if parameters := [each for each in operation["parameters"] if each["in"] == place]:
            yield f"**{heading}**"
            yield "\n".join(
                _field(each["name"], each["schema"], each["description"], required=each["required"])
                for each in parameters
            )
    if "requestBody" in operation:
        yield from _message("Request", operation["requestBody"])
    for status, response in operation["responses"].items():
        yield from _message("Other statuses" if status == "default" else f"Status {status}", response)


def _message(title: str, message: Json) -> Iterator[str]:
    media = message["content"]["application/json"]
    text = f"**{title}**: {escaped(message.get('description', ''))}".rstrip()
    text += f" The body is {_type(media['schema'])}"
    if headers := message.get("headers"):
        text += ", and the headers are " + ", ".join(f"`{name}`" for name in headers)
    yield f"{text}."
    if "example" in media:
        yield fenced(json.dumps(media["example"], indent=2), "json")


def _field(name: str, schema: Json, description: str, *, required: bool) -> str:
    facts = [_type(schema)]
    if required:
        facts.append("required")
    if schema.get("nullable"):
        facts.append("may be null")
    for key, template in CONSTRAINTS.items():
        # The range of a 64-bit integer is not worth a mention.
        if key in schema and not (key == "maximum" and schema[key] > 2**62):
            facts.append(template.format(f"`{json.dumps(schema[key])}`"))
    return f"- **`{name}`** ({'; '.join(facts)}) {escaped(' '.join(description.split()))}".rstrip()


def _type(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#schema-{name.lower()})"
    if choices := schema.get("allOf") or schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(map(_type, choices))
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"] if value is not None)
    if schema.get("items"):
        return f"array of {_type(schema['items'])}"
    if isinstance(schema.get("additionalProperties"), dict):
        return f"map of {_type(schema['additionalProperties'])}"
    if schema.get("format") == "byte":
        return "base64"
    return str(schema.get("type", "any"))

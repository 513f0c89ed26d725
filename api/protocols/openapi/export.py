"""The OpenAPI operation of ``GET /api/export``, which has no ``response_status`` and two media types."""

from __future__ import annotations

from artemis.api.jobs.imports import wire
from artemis.api.protocols.admin.export import WAIT_MS, WAIT_MS_MAX
from artemis.api.protocols.admin.schemas import Fault

OPERATION_ID = "readExport"
SCHEMAS = frozenset({wire.Head, wire.Chunk, wire.Resync})

_INSTANCE = {"service_id": "orders", "instance_id": "orders-1", "url": "http://10.0.0.7:8080/", "status": "up"}
_PAGE = {
    "version": wire.VERSION,
    "region": "eu",
    "cursor": "…",
    "revision": 2,
    "more": False,
    "current_ms": 0,
    "urls": ["https://n1.eu.test:8080"],
    "changes": [{"type": "put", "instance": _INSTANCE}],
}
_DESCRIPTION = (
    "Called by the importing cluster. Always requires the token of an invitation.\n\n"
    "With `cursor`, the response has the changes after it. Without `cursor`, it is the whole export as JSON lines: a "
    "`Head` without changes, then `Chunk` lines, of which the last has `end`. Discard the response if that line is "
    "missing."
)


def export_operation(schemas_at: str) -> dict[str, object]:
    """The operation object. ``schemas_at`` is the prefix of references to ``SCHEMAS``."""

    def json(schema: type, **example: object) -> dict[str, object]:
        return {"application/json": {"schema": {"$ref": schemas_at + schema.__name__}, **example}}

    def parameter(name: str, description: str, **schema: object) -> dict[str, object]:
        return {"name": name, "in": "query", "required": False, "description": description, "schema": schema}

    wait = {"type": "integer", "minimum": 0, "maximum": WAIT_MS_MAX, "default": WAIT_MS}
    lines = {"application/x-ndjson": {"schema": {"type": "string"}}}
    return {
        "operationId": OPERATION_ID,
        "tags": ["regions"],
        "summary": "Read the exported services or their changes",
        "description": _DESCRIPTION,
        "security": [{"token": []}],
        "parameters": [
            parameter("cursor", "The `cursor` of the previous response, or `now`.", type="string"),
            parameter("wait", "How long to wait for a change, in milliseconds.", **wait),
        ],
        "responses": {
            "200": {"description": "Changes, or the whole export.", "content": json(wire.Head, example=_PAGE) | lines},
            "409": {
                "description": "The cursor is no longer valid, for the reason `history`, `scope` or `compacted`. "
                "Read the whole export.",
                "content": json(wire.Resync, example={"resync": "compacted"}),
            },
            "default": {"description": "The token is refused, or the node cannot serve now.", "content": json(Fault)},
        },
    }

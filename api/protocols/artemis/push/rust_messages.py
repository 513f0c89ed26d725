"""Messages of the Rust server's WebSocket ``/ws`` (``java-client-and-push.md`` 10.2, ``rust-http.md`` 4).

That server declared ``service_change`` but never sent it. Its field names changed from snake_case to camelCase.
Each client requires one spelling and ignores unknown fields, so a change is sent with both spellings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import orjson
from starlette.exceptions import HTTPException

from artemis.api.common.text import shown
from artemis.api.common.times import iso_time
from artemis.api.http.json_bounds import bounded
from artemis.api.protocols.dialects.lenient_json import JsonDocument, parse
from artemis.api.protocols.dialects.snake import CAMEL_NAMES, SNAKE_NAMES, instance_fields
from artemis.api.service.clock import time_of
from artemis.changes import Change, reload_of, wire_instance
from artemis.model import Instance

RequestType = Literal["subscribe", "unsubscribe", "ping"]
TYPES: tuple[RequestType, ...] = ("subscribe", "unsubscribe", "ping")
PONG = b'{"type":"pong"}'


class ClientMessage(NamedTuple):
    type: RequestType
    service_id: str
    """Spelled as sent; empty for a ping."""


def read_request(text: str) -> ClientMessage | str:
    """Parse a message. Returns an error text if it is invalid."""
    try:
        fields = JsonDocument().fields(parse(bounded(text.encode())), "")
        kind = fields.text("type")
        for known in TYPES:
            if kind == known:
                return ClientMessage(known, "" if known == "ping" else fields.required_text("service_id"))
    except HTTPException as exc:
        return exc.detail
    return f"type: must be one of {', '.join(TYPES)}, not {'null' if kind is None else shown(kind)}"


def acknowledgement(kind: Literal["subscribed", "unsubscribed"], service_id: str, revision: int) -> bytes:
    """Confirm a request. ``subscribed`` promises that every change of the service after ``revision`` will be pushed."""
    return orjson.dumps({"type": kind, "service_id": service_id, "version": revision})


def error(message: str) -> bytes:
    return orjson.dumps({"type": "error", "message": message})


def change_fragment(change: Change, epoch_offset_ms: int) -> bytes:
    """One change as an element of ``service_change``."""
    change_type = "new" if change.type == "change" else change.type
    return _fragment(wire_instance(change), change_type, time_of(change, epoch_offset_ms), change.revision)


def reload_fragment(service_id: str, now_ms: int, revision: int) -> bytes:
    """An element that asks the client to look the service up again."""
    return _fragment(reload_of(service_id), "reload", now_ms, revision)


def service_change(service_id: str, fragments: Sequence[bytes]) -> bytes:
    """The message with a batch of encoded changes of one service."""
    return b'{"type":"service_change","service_id":%b,"changes":[%b]}' % (
        orjson.dumps(service_id),
        b",".join(fragments),
    )


def _fragment(instance: Instance, change_type: str, epoch_ms: int, revision: int) -> bytes:
    time = iso_time(epoch_ms, "milliseconds")
    return orjson.dumps(
        {
            "instance": instance_fields(instance, SNAKE_NAMES) | instance_fields(instance, CAMEL_NAMES),
            "changeType": change_type,
            "change_type": change_type,
            "changeTime": time,
            "change_time": time,
            "version": revision,
        }
    )

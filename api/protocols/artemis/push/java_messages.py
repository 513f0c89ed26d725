"""WebSocket messages of Java clients (``java-client-and-push.md`` 3, 8 and 9).

The client's buffer holds 8 KiB. A longer message closes the connection, and would do so again after every reconnect. So
long responses are split, and a change that is too long is replaced by a ``reload``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import orjson
from starlette.exceptions import HTTPException

from artemis.api.common.text import is_blank
from artemis.api.config.settings import SERVICE_ID_CHARACTERS_MAX
from artemis.api.http.json_bounds import bounded
from artemis.api.protocols.dialects.java import JAVA, instance_fields
from artemis.api.protocols.dialects.lenient_json import JsonDocument, parse
from artemis.api.service.clock import time_of
from artemis.api.service.validation import InstanceRef, InstanceSpec, ItemFailure
from artemis.changes import Change, reload_of, wire_instance
from artemis.model import canonical


def read_subscription(text: str) -> str | None:
    """The canonical service id in a DiscoveryConfig, or None if it is missing or too long."""
    try:
        value = parse(bounded(text.encode()))
        service_id = None if value is None else JsonDocument().fields(value, "").text("service_id")
    except HTTPException:
        return None
    if service_id is None or is_blank(service_id) or len(service_id) > SERVICE_ID_CHARACTERS_MAX:
        return None
    return canonical(service_id)


def change_message(change: Change, epoch_offset_ms: int, bytes_max: int) -> bytes | None:
    """One change as a message; None if it is longer than ``bytes_max``.

    The service id is in lower case, as the client stores it. A repeated registration is ``new``, because the Java
    server never sent ``change``.
    """
    service_id = change.service_id
    change_time_ms = time_of(change, epoch_offset_ms)
    change_type = "new" if change.type == "change" else change.type
    fields = instance_fields(wire_instance(change)) | {"serviceId": service_id}
    text = _message(fields, change_type, change_time_ms, change.revision)
    return text if len(text) <= bytes_max else None


def reload_message(service_id: str, change_time_ms: int, revision: int) -> bytes:
    """A message that makes the client look the service up again. The client reads only the service id and the type."""
    return _message(instance_fields(reload_of(service_id)), "reload", change_time_ms, revision)


def _message(instance: dict[str, object], change_type: str, change_time_ms: int, revision: int) -> bytes:
    """Encode a change message. The Java server did not send ``version``, but its clients ignore unknown fields."""
    return orjson.dumps(
        {"changeTime": change_time_ms, "changeType": change_type, "instance": instance, "version": revision}
    )


def heartbeat_responses(failures: Sequence[ItemFailure], *, by_key: bool, bytes_max: int) -> Iterator[bytes]:
    """Encode the response to a heartbeat as self-contained messages of at most ``bytes_max``.

    An item that exceeds the limit by itself is still sent, in case the client has a larger buffer. It gets its own
    message, after the other items of its kind (instances first, then keys).
    A client registers only the instances that these responses list, so an omitted one would never be registered.
    """
    encode = partial(JAVA.encode_write_result, "heartbeat", by_key=by_key)
    if not failures:
        yield encode(())
    for kind in (InstanceSpec, InstanceRef):  # a response lists failed instances and failed keys separately
        yield from _split([each for each in failures if isinstance(each.item, kind)], encode, bytes_max)


def _split(
    items: Sequence[ItemFailure], encode: Callable[[Sequence[ItemFailure]], bytes], bytes_max: int
) -> Iterator[bytes]:
    """Encode ``items`` in as few messages as possible. Oversized items come last, one per message."""
    if not items:
        return
    whole = encode(items)
    if len(whole) <= bytes_max:
        yield whole
        return
    alone = [len(encode((item,))) for item in items]
    # Size of a response without its items. Encoding two items separately takes one envelope more, and one comma less,
    # than encoding them together.
    envelope = len(encode((items[0],))) + len(encode((items[-1],))) - len(encode((items[0], items[-1]))) + 1
    part: list[ItemFailure] = []
    size = envelope
    for item, item_alone in zip(items, alone, strict=True):
        if item_alone > bytes_max:
            continue
        grown = size + item_alone - envelope + (1 if part else 0)
        if part and grown > bytes_max:
            yield encode(part)
            part, grown = [], item_alone
        part.append(item)
        size = grown
    if part:
        yield encode(part)
    for item, item_alone in zip(items, alone, strict=True):
        if item_alone > bytes_max:
            yield encode((item,))

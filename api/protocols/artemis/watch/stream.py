"""``WS …/api/watch``: a stream of changes.

The client sends ``{"type": "subscribe", "since": <revision or "now">, "services": [<id>, …]}``; without ``services`` it
watches all. A further ``subscribe`` replaces the previous one. ``?since=…&services=…`` in the URL subscribes at once.
``?naming=snake|camel`` sets the spelling of instances. The node sends:

    {"type": "subscribed", "revision": 7}                  everything after this revision follows
    {"type": "changes", "changes": […], "revision": 9}     all changes since the previous message
    {"type": "bookmark", "revision": 12}                   no further changes up to this revision
    {"type": "compacted", "oldest": 3, "revision": 12}     ``since`` is too old: read the services, subscribe again
    {"type": "resync", "oldest": 3, "revision": 12}        the client fell too far behind: as ``compacted``
    {"type": "error", "message": "…"}                      a message that cannot be read; the node then closes (1008)

After ``compacted`` and ``resync`` nothing follows until the client subscribes again. The node closes with 1012 when it
stops, and with 1013 when the client does not read or another node has fresher data. The client then continues at
another node from the last revision it got.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

import orjson
from starlette.exceptions import HTTPException
from starlette.types import Message, Scope
from starlette.websockets import WebSocketDisconnect
from websockets.frames import CloseCode

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import bounded
from artemis.api.http.options import read_parameters
from artemis.api.http.requests import query_of
from artemis.api.http.sockets import ApiSocket, SocketHandler, text_frame
from artemis.api.protocols.artemis.dialects import Dialect, Spoken
from artemis.api.protocols.artemis.watch.shared import (
    SERVICES_MAX,
    Asked,
    BatchEncoder,
    read_asked,
    read_naming,
    subscribe,
)
from artemis.api.service.feed import Behind, Subscription
from artemis.api.service.limits import LimitReached
from artemis.api.service.text import shown
from artemis.errors import Unavailable

_PARAMETERS = ("since", "services", "naming")
_FIELDS = ("type", "since", "services")


class WatchSocket:
    """Serves each WebSocket with one task that reads subscriptions and one that writes changes."""

    def __init__(self, deps: Dependencies, encoders: Mapping[Dialect, BatchEncoder]) -> None:
        self._deps = deps
        self._watches = deps.layer.watches
        self._encoders = encoders

    def handler(self, spoken: Spoken) -> SocketHandler:
        """The handler for a path with these dialects."""
        return partial(self._serve, spoken)

    async def _serve(self, spoken: Spoken, socket: ApiSocket) -> None:
        dialect, asked = _read_query(socket.scope, spoken)
        await socket.accept()
        try:
            asked = asked or _read_message(await socket.receive_message())
            while True:
                writer = socket.connection.begin(self._write(socket, dialect, asked))
                del asked  # its ids are in a budget only as long as the writer runs
                try:
                    asked = _read_message(await socket.receive_message())
                finally:
                    await _stop(writer)
        except HTTPException as fault:
            await socket.send_frame(text_frame(orjson.dumps({"type": "error", "message": fault.detail})))
            await socket.close(CloseCode.POLICY_VIOLATION)

    async def _write(self, socket: ApiSocket, dialect: Dialect, asked: Asked) -> None:
        """Stream one subscription until it is compacted or fails. The reading task then waits for the client."""
        try:
            since = await self._watches.wait_for_revision(asked.since, self._deps.settings.request_timeout_ms)
            with subscribe(self._deps, socket.scope, since, asked.services) as subscription:
                await self._stream(socket, dialect, subscription)
        except (LimitReached, Unavailable) as exc:
            socket.connection.fail(CloseCode.TRY_AGAIN_LATER, exc.message)
        except WebSocketDisconnect:
            # The reader notices this by itself, and then sees the reason.
            raise
        except Exception:
            socket.connection.fail(CloseCode.INTERNAL_ERROR, "internal error; see the log of the node")
            raise

    async def _stream(self, socket: ApiSocket, dialect: Dialect, subscription: Subscription) -> None:
        feed, watches, since = self._deps.layer.feed, self._watches, subscription.revision
        bookmark_s = self._deps.settings.watch_bookmark_ms / 1000 * socket.connection.stretch
        begun = False
        while not feed.draining:
            got = await subscription.next(bookmark_s if begun else 0)
            if isinstance(got, Behind):
                watches.counters.resyncs += begun
                watches.counters.compacted += not begun
                lost = {"type": "resync" if begun else "compacted", "oldest": got.oldest, "revision": feed.revision}
                await socket.send_frame(text_frame(orjson.dumps(lost)))
                return
            if not begun:
                await socket.send_frame(text_frame(b'{"type":"subscribed","revision":%d}' % since))
            watches.check_health(idle=begun and not got.changes)
            if got.changes:
                await socket.wait_writable()
                socket.connection.write_frame(self._encoders[dialect].message(got))
                watches.counters.sent("socket", got)
            elif begun:
                await socket.send_frame(text_frame(b'{"type":"bookmark","revision":%d}' % got.revision))
                watches.counters.sent("socket", got)
            begun = True


async def _stop(writer: asyncio.Task[None]) -> None:
    """Cancel the writing task, and raise its exception if it has failed."""
    writer.cancel()
    await asyncio.wait((writer,))
    if not writer.cancelled():
        writer.result()


def _read_query(scope: Scope, spoken: Spoken) -> tuple[Dialect, Asked | None]:
    """Parse the URL. Raises ``HTTPException`` to reject the handshake."""
    given = read_parameters(query_of(scope), _PARAMETERS)
    dialect = read_naming(given.get("naming"), spoken)
    if "since" not in given:
        if "services" in given:
            raise bad_request("services: requires since")
        return dialect, None
    return dialect, read_asked(given["since"], given["services"].split(",") if "services" in given else None)


def _read_message(message: Message) -> Asked:
    """Parse a ``subscribe`` message. Raises ``HTTPException``."""
    text = message.get("text")
    try:
        document = orjson.loads(bounded(message["bytes"] if text is None else text.encode(), SERVICES_MAX).content)
    except orjson.JSONDecodeError as exc:
        raise bad_request(f"message: must be a JSON object ({exc})") from exc
    if not isinstance(document, dict):
        raise bad_request("message: must be a JSON object")
    for name in document:
        if name not in _FIELDS:
            raise bad_request(f"{shown(name)}: is unknown; the fields are {', '.join(_FIELDS)}")
    if document.get("type") != "subscribe":
        raise bad_request(f'type: must be "subscribe", not {shown(document.get("type"))}')
    names = document.get("services")
    if names is not None and not isinstance(names, list):
        raise bad_request(f"services: must be an array of service ids, not {shown(names)}")
    return read_asked(document.get("since"), names)

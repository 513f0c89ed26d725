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
import itertools
from typing import Any
from urllib.parse import parse_qsl

import orjson
from starlette.websockets import WebSocket
from websockets.frames import CloseCode

from artemis.api.budget import LimitReached
from artemis.api.context import HandlerContext
from artemis.api.dialects import Dialect, Spoken
from artemis.api.dialects.bounds import bounded
from artemis.api.faults import HttpFault, bad_request, shown
from artemis.api.feed import Behind
from artemis.api.options import read_parameters
from artemis.api.sockets import Outlet, SocketClosed, SocketHandler, SocketMessage, text_message
from artemis.api.watch.shared import RELOADS, SERVICES_MAX, Asked, Watches, read_asked, read_naming
from artemis.errors import Unavailable

_PARAMETERS = ("since", "services", "naming")
_FIELDS = ("type", "since", "services")
_GOLDEN = 0.618033988749895


class WatchSocket:
    """Creates the socket handlers, one for each pair of dialects."""

    def __init__(self, context: HandlerContext, watches: Watches) -> None:
        self._context = context
        self._watches = watches
        self._phases = itertools.count()

    def handler(self, spoken: Spoken) -> SocketHandler:
        """The handler for a path with these dialects."""

        async def serve(websocket: WebSocket) -> None:
            dialect, first = _read_query(websocket.scope["query_string"], spoken)
            await websocket.accept()
            # After the end of another node, many sockets open together. They must not all get their bookmark in one
            # turn.
            stretch = 0.75 + 0.5 * (next(self._phases) * _GOLDEN % 1.0)
            bookmark_s = self._context.settings.watch_bookmark_ms / 1000 * stretch
            await _Watch(websocket, self._context, self._watches, dialect, bookmark_s).run(first)

        return serve


class _Watch:
    """One socket, with a task that reads and another that writes."""

    def __init__(
        self, websocket: WebSocket, context: HandlerContext, watches: Watches, dialect: Dialect, bookmark_s: float
    ) -> None:
        self._websocket = websocket
        self._context = context
        self._watches = watches
        self._encoder = watches.encoder(dialect)
        self._bookmark_s = bookmark_s
        self._outlet = Outlet(websocket)
        self._writer: asyncio.Task[None] | None = None

    async def run(self, asked: Asked | None) -> None:
        try:
            while True:
                if asked is not None:
                    await self._stop_writer()
                    self._writer = self._outlet.begin(self._write(asked))
                message = await self._websocket.receive()
                if message["type"] == "websocket.disconnect":
                    return
                asked = _read_message(message)
        except HttpFault as fault:
            await self._stop_writer()
            await self._outlet.send(text_message(orjson.dumps({"type": "error", "message": fault.message})))
            await self._websocket.close(CloseCode.POLICY_VIOLATION)
        finally:
            await self._stop_writer()

    async def _stop_writer(self) -> None:
        """Raises what the writer raised."""
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.cancel()
            await asyncio.wait((writer,))
            if not writer.cancelled():
                writer.result()

    async def _write(self, asked: Asked) -> None:
        """Stream until nothing more can be said of this subscription. The reader then waits for the client."""
        try:
            since = await self._watches.reach(asked.since, self._context.settings.request_timeout_ms)
            await self._stream(since, asked.services)
        except (LimitReached, Unavailable) as exc:
            self._outlet.fail(CloseCode.TRY_AGAIN_LATER, _reason(exc.message))
        except SocketClosed:
            # The reader notices this by itself, and then sees the reason.
            raise
        except Exception:
            self._outlet.fail(CloseCode.INTERNAL_ERROR, "internal error; see the log of the node")
            raise

    async def _stream(self, since: int, services: frozenset[str] | None) -> None:
        feed, outlet, counters = self._context.feed, self._outlet, self._watches.counters
        client = self._context.budgets.client_of(self._websocket.scope)
        reloads = RELOADS in self._websocket.scope["headers"]
        with (
            feed.subscribe(since, services, client, reloads=reloads) as subscription,
            self._watches.reading(subscription),
        ):
            begun = False
            while not feed.draining:
                got = await subscription.next(self._bookmark_s if begun else 0)
                if isinstance(got, Behind):
                    counters.lost(begun=begun)
                    await outlet.send(_lost("resync" if begun else "compacted", got, feed.revision))
                    return
                if not begun:
                    await outlet.send(text_message(b'{"type":"subscribed","revision":%d}' % since))
                self._watches.check_ready()
                if got.changes:
                    await outlet.room()
                    await outlet.send(self._encoder.message(got))
                    counters.sent("socket", got)
                elif begun:
                    self._watches.check_well()
                    await outlet.send(self._watches.bookmark(got.revision))
                    counters.sent("socket", got)
                begun = True


def _lost(kind: str, behind: Behind, revision: int) -> SocketMessage:
    return text_message(b'{"type":"%b","oldest":%d,"revision":%d}' % (kind.encode(), behind.oldest, revision))


def _reason(text: str) -> str:
    """A close frame holds 123 bytes."""
    return text.encode()[:120].decode(errors="ignore")


def _read_query(raw: bytes, spoken: Spoken) -> tuple[Dialect, Asked | None]:
    """Raises ``HttpFault``: the handshake is refused."""
    try:
        pairs = parse_qsl(raw.decode("latin-1"), keep_blank_values=True, max_num_fields=8)
    except ValueError as exc:
        raise bad_request("query: must have at most 8 parameters") from exc
    given = read_parameters(pairs, _PARAMETERS)
    dialect = read_naming(given.get("naming"), spoken)
    if "since" not in given:
        if "services" in given:
            raise bad_request("services: requires since")
        return dialect, None
    return dialect, read_asked(given["since"], given["services"].split(",") if "services" in given else None)


def _read_message(message: Any) -> Asked:
    """Raises ``HttpFault``."""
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

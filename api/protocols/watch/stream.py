"""``WS …/api/watch``: a stream of changes.

The client sends ``{"type": "subscribe", "since": <revision or "now">, "services": [<id>, …]}``; without ``services`` it
watches all local ones, or with ``"from": [<region>, …]`` all imports from those. A further ``subscribe`` replaces the
previous one. ``?since=…&services=…`` in the URL subscribes at once. ``?naming=snake|camel`` sets the spelling of
instances. The node sends:

    {"type": "subscribed", "revision": 7}                  everything after this revision follows
    {"type": "changes", "changes": […], "revision": 9}     all changes since the previous message
    {"type": "bookmark", "revision": 12}                   no further changes up to this revision
    {"type": "compacted", "oldest": 3, "revision": 12}     ``since`` is too old: read the services, subscribe again
    {"type": "resync", "oldest": 3, "revision": 12}        the client fell too far behind: as ``compacted``
    {"type": "error", "message": "…"}                      an invalid or forbidden message; the node then closes (1008)

After ``compacted`` and ``resync`` nothing follows until the client subscribes again. The node closes with 1012 when it
stops, and with 1013 when the client does not read or another node has fresher data or fewer clients. The client then
continues at another node from the last revision it got.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial

import orjson
from starlette.exceptions import HTTPException
from starlette.status import WS_1008_POLICY_VIOLATION, WS_1011_INTERNAL_ERROR, WS_1013_TRY_AGAIN_LATER
from starlette.types import Message, Scope
from starlette.websockets import WebSocketDisconnect

from artemis.api.common.errors import PermissionDenied
from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import bounded
from artemis.api.http.options import read_parameters
from artemis.api.http.requests import query_of
from artemis.api.http.sockets import ApiSocket, text_frame
from artemis.api.load.limits import LimitReached
from artemis.api.protocols.dialects import Dialect, DialectPolicy
from artemis.api.protocols.watch.common import (
    MESSAGE_CHANGES_MAX,
    SERVICES_MAX,
    BatchEncoder,
    WatchParams,
    read_naming,
    read_params,
    read_query_params,
    subscribe,
)
from artemis.api.service.discovery.feed import Behind, ChangeBatch, Subscription
from artemis.errors import InvalidInput, Unavailable

_PARAMETERS = ("since", "services", "from", "naming")
_FIELDS = ("type", "since", "services", "from")


class WatchSocket:
    """Serves each WebSocket with one task that reads subscriptions and one that writes changes."""

    def __init__(self, deps: Dependencies, encoders: Mapping[Dialect, BatchEncoder]) -> None:
        self._deps = deps
        self._watches = deps.layer.watches
        self._encoders = encoders

    async def serve(self, dialects: DialectPolicy, socket: ApiSocket) -> None:
        """Serve a socket at a path with these dialects."""
        dialect, params = _read_query(socket.scope, dialects)
        await socket.accept()
        try:
            params = params or _read_message(await socket.receive_message())
            while True:
                writer = socket.connection.begin(self._write(socket, dialect, params))
                del params  # the service ids must not outlive the writer, which charges them to the memory limit
                try:
                    params = _read_message(await socket.receive_message())
                finally:
                    await _stop(writer)
        except HTTPException as exc:
            await _reject(socket, exc.detail)

    async def _write(self, socket: ApiSocket, dialect: Dialect, params: WatchParams) -> None:
        """Stream one subscription until it is compacted or fails. The reading task then waits for the client."""
        try:
            socket.verify()
            socket.grant.follow(params.services)
            since = await self._watches.wait_for_revision(params.since, self._deps.options.default_deadline)
            with subscribe(self._deps, socket.scope, socket.grant, since, params) as subscription:
                await self._stream(socket, dialect, subscription)
        except (LimitReached, Unavailable) as exc:
            socket.connection.fail(WS_1013_TRY_AGAIN_LATER, exc.message)
        except (InvalidInput, PermissionDenied) as exc:
            await _reject(socket, exc.message)
        except WebSocketDisconnect:
            # The reading task notices the disconnect too, and learns its reason.
            raise
        except Exception:
            socket.connection.fail(WS_1011_INTERNAL_ERROR, "internal error; see the log of the node")
            raise
        finally:
            socket.grant.unfollow()

    async def _stream(self, socket: ApiSocket, dialect: Dialect, subscription: Subscription) -> None:
        feed, watches, since = self._deps.layer.feed, self._watches, subscription.revision
        bookmark_s = self._deps.settings.watch_bookmark_ms / 1000 * socket.connection.stretch
        sink, begun = partial(self._deliver, socket, self._encoders[dialect]), False
        while not feed.draining:
            batch = await subscription.next(bookmark_s if begun else 0, sink)
            if isinstance(batch, Behind):
                watches.counters.resyncs += begun
                watches.counters.compacted += not begun
                lost = {"type": "resync" if begun else "compacted", "oldest": batch.oldest, "revision": feed.revision}
                await socket.send_frame(text_frame(orjson.dumps(lost)))
                return
            if not begun:
                await socket.send_frame(text_frame(b'{"type":"subscribed","revision":%d}' % since))
                socket.connection.is_resumable = True
            watches.check_health(idle=begun and not batch.changes)
            if batch.changes:
                await socket.wait_writable()
                socket.write_frame(self._encoders[dialect].message(batch))
                watches.counters.sent("socket", batch)
            elif begun:
                await socket.send_frame(_bookmark(batch))
                watches.counters.sent("socket", batch)
            begun = True

    def _deliver(self, socket: ApiSocket, encoder: BatchEncoder, batch: ChangeBatch) -> bool:
        """Fast path: send a small batch without waking the writing task. Returns False to leave it to that task."""
        if len(batch.changes) > MESSAGE_CHANGES_MAX or not socket.connection.is_ready:
            return False
        if not self._watches.may_deliver(batch):
            return False
        is_sent = socket.push_frame(encoder.message(batch) if batch.changes else _bookmark(batch))
        if is_sent:
            self._watches.counters.sent("socket", batch)
        return is_sent


def _bookmark(batch: ChangeBatch) -> bytes:
    return text_frame(b'{"type":"bookmark","revision":%d}' % batch.revision)


async def _reject(socket: ApiSocket, message: str) -> None:
    await socket.send_frame(text_frame(orjson.dumps({"type": "error", "message": message})))
    await socket.close(WS_1008_POLICY_VIOLATION)


async def _stop(writer: asyncio.Task[None]) -> None:
    """Cancel the writing task, and raise its exception if it has failed."""
    writer.cancel()
    await asyncio.wait((writer,))
    if not writer.cancelled():
        writer.result()


def _read_query(scope: Scope, dialects: DialectPolicy) -> tuple[Dialect, WatchParams | None]:
    """Parse the URL. Raises ``HTTPException`` to reject the handshake."""
    given = read_parameters(query_of(scope), _PARAMETERS)
    dialect = read_naming(given.get("naming"), dialects)
    if "since" not in given:
        for name in given.keys() & {"services", "from"}:
            raise bad_request(f"{name}: requires since")
        return dialect, None
    return dialect, read_query_params(given)


def _read_message(message: Message) -> WatchParams:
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
    return read_params(document.get("since"), names, document.get("from"))

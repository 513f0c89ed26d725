"""The streamed form of the long poll: one long-lived HTTP response.

A client asks for it with ``x-artemis-stream: <milliseconds>``. The response has the type ``application/x-ndjson``, and
each line is what a long poll would have returned at that moment. The first line comes at once. After that many
milliseconds without a change, the node sends a *bookmark*, a line with a revision but no changes. So a client that
hears nothing for longer knows that the node is gone.

An error or ``compacted`` ends the stream. The client then continues from the last revision it got, and after an error
it switches to another node. If the token is revoked, the connection is aborted, and the client's next request gets the
reason. A node with too many clients ends the stream with a bookmark whose ``move_to`` is the URL of a better node.

The header is only a preference: if a proxy drops it, the node responds as to any long poll.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from math import inf
from typing import cast

from starlette.exceptions import HTTPException
from starlette.types import Receive, Scope, Send

from artemis.api.common.integers import INT64_MAX
from artemis.api.http.auth import while_granted
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import read_number
from artemis.api.http.responses import ApiResponse, split_headers
from artemis.api.load.limits import LimitReached
from artemis.api.protocols.common.long_poll import client_gone
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.protocols.watch.common import MESSAGE_CHANGES_MAX, BatchEncoder, WatchParams, subscribe
from artemis.api.server.extensions import CONNECTION, ClientConnection
from artemis.api.service.discovery.feed import GRID_S, Behind, ChangeBatch, Subscription
from artemis.errors import InvalidInput, Unavailable

STREAM = "x-artemis-stream"
NDJSON = b"application/x-ndjson"

LINE_INTERVAL_S = 0.1
"""Minimum average interval between lines. The changes of a busy service are thus batched, which saves work for both the
node and the client."""
BURST_LINES = 10
"""Number of lines that may be sent in a burst before ``LINE_INTERVAL_S`` applies."""

_HEADERS = [(b"cache-control", b"no-store"), (b"x-accel-buffering", b"no")]
"""``x-accel-buffering`` keeps nginx from buffering the response."""


def read_bookmark_s(request: DialectRequest, ms_max: int) -> float | None:
    """Seconds between the bookmarks of the stream that a client asks for; None for an ordinary long poll.

    Raises ``HTTPException``.
    """
    text = request.raw_headers.get(STREAM.encode())
    if text is None:
        return None
    asked_ms = read_number({STREAM: text.decode("latin-1")}, STREAM, 0, range(1, INT64_MAX), " milliseconds")
    if CONNECTION not in request.scope:
        return None  # an ASGI server other than ours, which may collect the whole response
    seconds = max(LINE_INTERVAL_S, min(asked_ms, ms_max) / 1000)
    # The change feed rounds the end of a long wait up to a multiple of ``GRID_S``. Shorten the wait by that much,
    # so that the bookmark is not late.
    return seconds - GRID_S if seconds >= 10 * GRID_S else seconds


class WatchStream(ApiResponse):
    """A response that begins with the result of a poll, and continues with the changes after it."""

    def __init__(
        self,
        deps: Dependencies,
        request: DialectRequest,
        first: ApiResponse,
        params: WatchParams,
        encoder: BatchEncoder,
        bookmark_s: float,
    ) -> None:
        headers = [*first.raw_headers, *_HEADERS]
        super().__init__(b"", "success", first.node_status, first.revision, first.consistency, headers)
        self.content_type = NDJSON
        # Marks the length as unknown. The body stays empty, so that it is not compressed: gzip would hold lines back.
        self.stream = cast(AsyncIterator[bytes], ())
        self._first_line = first.body + b"\n"
        self._deps = deps
        self._watches = deps.layer.watches
        self._request = request
        self._params = params
        self._encoder = encoder
        self._bookmark_s = bookmark_s
        self._connection: ClientConnection = request.scope[CONNECTION]
        self._grant = request.grant
        self._is_chunked = request.scope["http_version"] != "1.0"
        self._paid_until = -inf
        """Rate limiter state: the time by which all lines so far would be sent at one per ``LINE_INTERVAL_S``."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = split_headers(self.node_headers) + self.raw_headers
        await send({"type": "http.response.start", "status": self.status_code, "headers": headers})
        last_line = b""
        if scope["method"] != "HEAD":
            self._connection.is_streaming = True
            try:
                last_line = await while_granted(self._deps.layer.guard, self._grant, self._while_connected(send))
            except HTTPException:  # the client has lost its permission
                self.outcome = "aborted"
                self._connection.abort()
            finally:
                self._connection.is_streaming = False
        await send({"type": "http.response.body", "body": last_line})
        if self._connection.move_to is not None:
            self._connection.close()

    async def _while_connected(self, send: Send) -> bytes:
        """Send lines until the stream has to end or the client leaves. Return the last line."""

        def interrupt(_: object) -> None:
            if is_running:
                timeout.reschedule(0)

        is_running = True
        gone = asyncio.ensure_future(client_gone(self._request))
        try:
            async with asyncio.timeout(None) as timeout:
                gone.add_done_callback(interrupt)
                await _send_line(send, self._first_line)
                self._first_line = b""
                with subscribe(
                    self._deps, self._request.scope, self._grant, self.revision, self._params
                ) as subscription:
                    return await self._send_changes(subscription, send) + b"\n"
        except TimeoutError:
            return b""
        except (InvalidInput, LimitReached, Unavailable) as exc:
            return self._request.dialect.encode_error("watch", "service-unavailable", exc.message) + b"\n"
        finally:
            is_running = False
            gone.cancel()

    async def _send_changes(self, subscription: Subscription, send: Send) -> bytes:
        """Send the batches that ``_deliver`` declines, and return the stream's last line. Raises ``Unavailable``."""
        feed = self._deps.layer.feed
        while not feed.draining:
            batch = await subscription.next(self._bookmark_s, self._deliver)
            if isinstance(batch, Behind):
                self._watches.counters.resyncs += 1
                return self._encoder.compacted(batch)
            is_caught_up = batch.revision >= feed.revision
            # Wait for room in the send buffer before encoding, because the memory limit does not count a waiting line.
            await _send_line(send, b"")
            self._watches.check_health(idle=not batch.changes)
            await _send_line(send, self._encoder.line(batch))
            self._watches.counters.sent("stream", batch)
            if (url := self._connection.move_to) is not None:
                return self._request.dialect.encode_success({"changes": [], "revision": batch.revision, "moveTo": url})
            if not self._is_within_rate() and is_caught_up:
                await asyncio.sleep(LINE_INTERVAL_S)
        raise Unavailable("this node is stopping", definite=True)

    def _deliver(self, batch: ChangeBatch) -> bool:
        """Fast path: send a small batch without waking the request's task. Returns False to leave it to that task."""
        if len(batch.changes) > MESSAGE_CHANGES_MAX or self._connection.move_to is not None:
            return False
        if not (self._connection.is_drained and self._grant.is_current()):
            return False
        if not self._watches.may_deliver(batch):
            return False
        if batch.changes and not self._is_within_rate():
            return False
        line = self._encoder.line(batch)
        self._connection.write(b"%x\r\n%b\r\n" % (len(line), line) if self._is_chunked else line)
        self._watches.counters.sent("stream", batch)
        return True

    def _is_within_rate(self) -> bool:
        """Count one line against the rate limit. Returns False, without counting, if the burst is used up."""
        now = self._connection.loop.time()
        if self._paid_until >= now + BURST_LINES * LINE_INTERVAL_S:
            return False
        self._paid_until = max(now, self._paid_until) + LINE_INTERVAL_S
        return True


async def _send_line(send: Send, line: bytes) -> None:
    await send({"type": "http.response.body", "body": line, "more_body": True})

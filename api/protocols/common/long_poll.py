"""The wait of a long poll or a blocking query."""

from __future__ import annotations

import asyncio

from artemis.api.http.requests import ApiRequest
from artemis.api.server.extensions import CONNECTION, ClientConnection
from artemis.api.service.discovery.feed import Behind, ChangeBatch, Subscription


async def next_changes(subscription: Subscription, request: ApiRequest, wait_ms: int) -> ChangeBatch | Behind:
    """Wait up to ``wait_ms`` for changes, or until the client closes its sending side.

    Such a client is probably gone. If it has only half-closed the connection, it gets a response at once.
    """
    connection: ClientConnection | None = request.scope.get(CONNECTION)
    if connection is None:
        return await _next_changes_by_asgi(subscription, request, wait_ms)
    if connection.is_closed or connection.is_half_closed:
        subscription.interrupt()
    connection.on_gone = subscription.interrupt
    try:
        return await subscription.next(wait_ms / 1000)
    finally:
        connection.on_gone = None


async def _next_changes_by_asgi(subscription: Subscription, request: ApiRequest, wait_ms: int) -> ChangeBatch | Behind:
    """``next_changes`` on another ASGI server, as in ``artemis.client.testing``. It needs a task for each wait."""
    batch = await subscription.next(wait_s=0)
    if isinstance(batch, Behind) or batch.changes or wait_ms == 0:
        return batch
    gone = asyncio.ensure_future(client_gone(request))
    gone.add_done_callback(subscription.interrupt)
    try:
        return await subscription.next(wait_ms / 1000)
    finally:
        gone.remove_done_callback(subscription.interrupt)
        gone.cancel()


async def client_gone(request: ApiRequest) -> None:
    """Return when the client has closed its sending side."""
    while (await request.receive())["type"] != "http.disconnect":
        pass

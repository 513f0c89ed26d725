"""The pool of connections of both clients, at a node that has reached ``connections_max``."""

from __future__ import annotations

import asyncio

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, RetryPolicy
from artemis.errors import Unavailable
from jepsen_lite.waiting import until_async
from tests.support.sockets import played

SUCCESS = b'{"response_status":{"status":"success","error_code":"success"}}'
SERVED = b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(SUCCESS), SUCCESS)
REFUSED = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"


@pytest.mark.parametrize("refusal", [REFUSED, b""], ids=["503", "closed"])
@pytest.mark.parametrize("client_type", [ArtemisClient, AsyncArtemisClient])
@played
async def test_a_refused_second_connection_does_not_displace_the_open_one(client_type, refusal):
    may_respond, handlers = (asyncio.Event(), asyncio.Event()), []

    async def serve(reader, writer):
        is_first = not handlers
        handlers.append(asyncio.current_task())
        while await reader.read(65536):
            await may_respond[0 if is_first else 1].wait()
            writer.write(SERVED if is_first else refusal)
            if not is_first:
                break
        writer.close()

    def call(method, *arguments):
        work = method(*arguments) if client_type is AsyncArtemisClient else asyncio.to_thread(method, *arguments)
        return asyncio.ensure_future(work)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        client = client_type([url], policy=RetryPolicy(attempts_max=1, budget_s=60, read_timeout_s=50))
        client._parts.factory.nodes._discover_at = float("inf")
        try:
            served = call(client.request, "/api/status/report")
            await until_async(lambda: len(handlers) == 1)
            refused = call(client.request, "/api/status/report")
            await until_async(lambda: len(handlers) == 2)
            may_respond[0].set()
            await served
            may_respond[1].set()
            with pytest.raises(Unavailable):
                await refused

            await call(client.request, "/api/status/report")
            assert len(handlers) == 2
        finally:
            for each in may_respond:
                each.set()
            await call(client.close)
            await asyncio.gather(*handlers)

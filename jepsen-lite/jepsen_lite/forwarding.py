"""Building blocks of the TCP forwarders, which release every socket at whichever step they are cancelled."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def serve(listener: socket.socket, handler: Handler) -> None:
    """Run ``handler`` for each connection until cancelled. A connection closes when its handler returns or fails."""
    loop = asyncio.get_running_loop()
    connections = set[asyncio.Task[None]]()

    async def handle(accepted: socket.socket) -> None:
        with contextlib.suppress(OSError), aborting(await asyncio.open_connection(sock=accepted)) as streams:
            await handler(*streams)

    def accept() -> None:
        with contextlib.suppress(BlockingIOError, ConnectionAbortedError):
            task = loop.create_task(handle(listener.accept()[0]))
            connections.add(task)
            task.add_done_callback(connections.discard)

    # ``sock_accept`` and ``start_server`` lose a socket that they have accepted just before they are stopped.
    listener.setblocking(False)
    loop.add_reader(listener, accept)
    try:
        await loop.create_future()
    finally:
        loop.remove_reader(listener)
        await asyncio.sleep(0)  # a task that is cancelled before its first step would not close its socket
        await cancel(connections)


@contextlib.contextmanager
def aborting(streams: Streams) -> Iterator[Streams]:
    """Close a connection at the end of the block, without a wait that a cancellation could interrupt."""
    transport = streams[1].transport
    transport.set_write_buffer_limits(0)  # after ``drain``, no bytes are left for ``abort`` to discard
    try:
        yield streams
    finally:
        transport.abort()


async def race(*coroutines: Coroutine[None, None, object]) -> None:
    """Run the coroutines until one of them returns or fails, and cancel the others."""
    tasks = [asyncio.create_task(each) for each in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel(tasks)


async def cancel(tasks: Collection[asyncio.Task[object]]) -> None:
    """Cancel the tasks, and wait until they have finished."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)

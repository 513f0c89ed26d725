"""Building blocks of the TCP forwarders, which release every socket at whichever step they are cancelled."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

WINDOW_BYTES = 4 * 1024 * 1024
"""What one direction of a delayed connection has in flight at most, like a large TCP window."""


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


async def carry(
    read: Callable[[], Awaitable[bytes]],
    writer: asyncio.StreamWriter,
    gate: asyncio.Event,
    delay_s: Callable[[], float],
) -> None:
    """Deliver each chunk ``delay_s`` after it was read, once ``gate`` is open. Returns when the stream's end is due.

    Reading continues during the delay, so it adds latency without limiting the throughput.
    """
    clock = asyncio.get_running_loop().time
    in_flight = asyncio.Queue[tuple[float, bytes]]()
    in_flight_bytes = 0

    async def receive() -> None:
        nonlocal in_flight_bytes
        with contextlib.suppress(OSError):
            while sent := await read():
                in_flight.put_nowait((clock() + delay_s(), sent))
                in_flight_bytes += len(sent)
                if not delay_s() or in_flight_bytes >= WINDOW_BYTES:
                    await in_flight.join()  # the sender must feel the backpressure of a cut or a slow receiver
        in_flight.put_nowait((clock() + delay_s(), b""))

    receiving = asyncio.create_task(receive())
    try:
        while True:
            due, data = await in_flight.get()
            if due > clock():
                await asyncio.sleep(due - clock())
            await gate.wait()
            if not data:
                return
            writer.write(data)
            await writer.drain()
            in_flight_bytes -= len(data)
            in_flight.task_done()
    finally:
        await cancel([receiving])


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

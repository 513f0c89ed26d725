"""Calls between the consensus process and one worker, in both directions over a socket pair.

All messages of an event-loop iteration share one frame and one write. They are processed in order.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from functools import partial
from inspect import isawaitable
from typing import Any, Literal, get_type_hints

from msgspec import Raw, Struct, msgpack

from artemis.api.config.table import ConfigError
from artemis.api.jobs.frames import frame, read_frame
from artemis.errors import InvalidInput, Unavailable

logger = logging.getLogger(__name__)

UNSENT_BYTES_MAX = 64 * 1024 * 1024
"""With more for a peer that does not read, the channel is closed. From half of it on, calls are refused."""
READ_BUFFER_BYTES = 1024 * 1024


class _Call(Struct, array_like=True, tag=0, gc=False):
    number: int | None
    """None: no reply is expected."""
    name: str
    args: Raw


class _Reply(Struct, array_like=True, tag=1, gc=False):
    number: int
    result: Raw
    """With an ``error``, the arguments of the exception."""
    error: Literal["definite", "indefinite", "input", "config"] | None = None


_encode = msgpack.Encoder(enc_hook=str).encode
_FRAME: msgpack.Decoder[list[_Call | _Reply]] = msgpack.Decoder(list[_Call | _Reply])


def decoder(kind: Any) -> msgpack.Decoder[Any]:
    # Addresses and paths in settings are sent as text.
    return msgpack.Decoder(kind, dec_hook=lambda custom, value: value if custom is object else custom(value))


class Procedure:
    """A function that the other process may call. Its annotations define how arguments and result are decoded."""

    def __init__(self, function: Callable[..., Any]) -> None:
        hints = get_type_hints(function)
        self.function = function
        self.result_type = hints.pop("return")
        """The function's result type, after awaiting if it is a coroutine function."""
        self.args = decoder(tuple.__class_getitem__(tuple(hints.values())))


class Channel:
    """One end of the connection. ``peer`` names the other process in error messages."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, procedures: dict[str, Procedure], peer: str
    ) -> None:
        self._reader, self._writer = reader, writer
        self._procedures = procedures
        self._peer = peer
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._pending: dict[int, tuple[asyncio.Future[Any], msgpack.Decoder[Any], asyncio.TimerHandle, bool]] = {}
        self._outbox: list[_Call | _Reply] = []
        self._outbox_bytes = 0
        self.due = asyncio.Event()
        """Set when there is something to send."""
        self.closed = asyncio.Event()

    def call(
        self,
        name: str,
        args: tuple[object, ...],
        result: msgpack.Decoder[Any],
        timeout_s: float,
        *,
        writes: bool = False,
    ) -> asyncio.Future[Any]:
        """Call a procedure. Without a reply in time it fails with ``Unavailable``, indefinite if it ``writes``."""
        number, future = next(self._numbers), self._loop.create_future()
        if self.closed.is_set() or self._outbox_bytes > UNSENT_BYTES_MAX // 2:
            future.set_exception(Unavailable(f"{self._peer} does not respond", definite=True))
            return future
        timer = self._loop.call_later(timeout_s, self._give_up, number, "does not respond")
        self._pending[number] = future, result, timer, writes
        self._queue(_Call(number, name, raw := Raw(_encode(args))), len(raw))
        return future

    def notify(self, name: str, *args: object) -> None:
        """Call a procedure without a reply. The peer completes it before it processes the next message."""
        self._queue(_Call(None, name, raw := Raw(_encode(args))), len(raw))

    async def notify_first(self, name: str, *args: object) -> None:
        """Send a notification ahead of all queued messages, and wait until the peer has room for more."""
        await self._write([_Call(None, name, Raw(_encode(args)))])

    async def flush(self) -> None:
        messages, self._outbox, self._outbox_bytes = self._outbox, [], 0
        self.due.clear()
        await self._write(messages)

    async def run(self, flush: Callable[[], Any]) -> None:
        """Exchange messages until the channel is closed. ``flush`` is awaited whenever something is due."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._keep_sending(flush))
                while True:
                    for message in await read_frame(self._reader, _FRAME):
                        if isinstance(message, _Reply):
                            self._on_reply(message)
                        elif message.number is not None:
                            self._on_call(message.number, message)
                        elif isawaitable(rest := self._invoke(message)):
                            await rest
        except* (asyncio.IncompleteReadError, ConnectionError):
            logger.debug("the channel to %s is closed", self._peer)
        finally:
            self.close()

    def close(self) -> None:
        self.closed.set()
        self._writer.transport.abort()
        for number in list(self._pending):
            self._give_up(number, "has ended")

    async def _keep_sending(self, flush: Callable[[], Any]) -> None:
        while True:
            await self.due.wait()
            await asyncio.sleep(0)  # the replies for an applied entry follow it by one iteration
            await flush()

    async def _write(self, messages: list[_Call | _Reply]) -> None:
        if self._writer.is_closing():
            raise ConnectionResetError
        self._writer.write(frame(messages))
        await self._writer.drain()

    def _queue(self, message: _Call | _Reply, size: int) -> None:
        if self._outbox_bytes > UNSENT_BYTES_MAX:
            self.close()
            return
        self._outbox.append(message)
        self._outbox_bytes += size
        self.due.set()

    def _invoke(self, call: _Call) -> Any:
        procedure = self._procedures[call.name]
        return procedure.function(*procedure.args.decode(call.args))

    def _on_call(self, number: int, call: _Call) -> None:
        try:
            result = self._invoke(call)
        except (Unavailable, InvalidInput) as exc:
            self._reply(number, None, exc)
            return
        if isawaitable(result):
            asyncio.ensure_future(result).add_done_callback(partial(self._on_done, number))
        else:
            self._reply(number, result, None)

    def _on_done(self, number: int, done: asyncio.Future[Any]) -> None:
        if not done.cancelled():
            self._reply(number, None if done.exception() else done.result(), done.exception())

    def _reply(self, number: int, result: object, error: BaseException | None) -> None:
        kind: Literal["definite", "indefinite", "input", "config"] | None = None
        if isinstance(error, Unavailable):
            kind, result = "definite" if error.definite else "indefinite", error.args
        elif isinstance(error, InvalidInput):
            kind, result = "input", (error.field, error.rule)
        elif isinstance(error, ConfigError):
            kind, result = "config", (str(error),)
        elif error is not None:
            logger.error("a call from %s failed", self._peer, exc_info=error)
            kind, result = "indefinite", ("internal error; see the log of the node",)
        self._queue(_Reply(number, raw := Raw(_encode(result)), kind), len(raw))

    def _on_reply(self, reply: _Reply) -> None:
        if reply.number not in self._pending:
            return  # too late
        future, result, timer, _ = self._pending.pop(reply.number)
        timer.cancel()
        if future.cancelled():
            return
        if reply.error is None:
            future.set_result(result.decode(reply.result))
        else:
            future.set_exception(_ERRORS[reply.error](*msgpack.decode(reply.result)))

    def _give_up(self, number: int, reason: str) -> None:
        future, _, timer, writes = self._pending.pop(number)
        timer.cancel()
        if not future.cancelled():
            future.set_exception(Unavailable(f"{self._peer} {reason}", definite=not writes))


_ERRORS: dict[str, Callable[..., Exception]] = {
    "definite": partial(Unavailable, definite=True),
    "indefinite": partial(Unavailable, definite=False),
    "input": InvalidInput,
    "config": ConfigError,
}

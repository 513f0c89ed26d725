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
from artemis.api.jobs.frames import read_frame, write_frame
from artemis.errors import InvalidInput, ReasonCode, Unavailable

logger = logging.getLogger(__name__)

UNSENT_BYTES_MAX = 64 * 1024 * 1024
"""The channel is closed if more than this is unsent. Above half of this size, new calls are refused."""
READ_BUFFER_BYTES = 1024 * 1024
RECHECK_S = 0.1
"""How often a call that has outlasted its timeout checks whether the timeout is still being extended."""

_ErrorKind = Literal["unavailable", "input", "config"]


class _Call(Struct, array_like=True, tag=0, gc=False):
    number: int | None
    """None: no reply is expected."""
    name: str
    args: Raw


class _Reply(Struct, array_like=True, tag=1, gc=False):
    number: int
    result: Raw
    """With an ``error``, the arguments of the exception."""
    error: _ErrorKind | None = None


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
        self._pending: dict[int, asyncio.Future[_Reply | None]] = {}
        """The open calls. They get None if they time out or the channel closes."""
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._outbox: list[_Call | _Reply] = []
        self._outbox_bytes = 0
        self.is_paused = False
        """While set, messages stay queued until the owner calls ``flush``."""
        self.before_flush: Callable[[], None] = lambda: None
        """Called before each flush. May queue the last message of a frame."""
        self.closed = asyncio.Event()

    async def call(
        self,
        name: str,
        args: tuple[object, ...],
        result: msgpack.Decoder[Any],
        timeout_s: float,
        *,
        writes: bool = False,
        is_extended: Callable[[], bool] = lambda: False,
    ) -> Any:
        """Call a procedure of the peer. Raises ``Unavailable`` without a reply in time.

        If the procedure ``writes``, that error has ``definite=False``, because the write may have taken effect. After
        ``timeout_s``, the call keeps waiting while ``is_extended`` returns True.
        """
        if self.closed.is_set() or self._unsent_bytes > UNSENT_BYTES_MAX // 2:
            raise Unavailable(f"{self._peer} does not respond", definite=True)
        number = next(self._numbers)
        self._pending[number] = future = self._loop.create_future()
        self._timers[number] = self._loop.call_later(timeout_s, self._on_timeout, number, is_extended)
        try:
            self._queue(_Call(number, name, raw := Raw(_encode(args))), len(raw))
            reply = await future
        finally:
            del self._pending[number]
            self._timers.pop(number).cancel()
        if reply is None:
            problem = "has ended" if self.closed.is_set() else "does not respond"
            raise Unavailable(f"{self._peer} {problem}", definite=not writes)
        if reply.error is not None:
            raise _ERRORS[reply.error](*msgpack.decode(reply.result))
        return result.decode(reply.result)

    def _on_timeout(self, number: int, is_extended: Callable[[], bool]) -> None:
        if is_extended():
            self._timers[number] = self._loop.call_later(RECHECK_S, self._on_timeout, number, is_extended)
        else:
            self._resolve(number, None)

    def notify(self, name: str, *args: object) -> None:
        """Call a procedure without a reply. The peer completes it before it processes the next message."""
        self._queue(_Call(None, name, raw := Raw(_encode(args))), len(raw))

    async def notify_first(self, name: str, *args: object) -> None:
        """Send a notification ahead of all queued messages, and wait until the peer has room for more."""
        write_frame(self._writer, [_Call(None, name, Raw(_encode(args)))])
        await self._writer.drain()

    def flush(self) -> None:
        if self._outbox and not self.is_paused:
            self.before_flush()
            messages, self._outbox, self._outbox_bytes = self._outbox, [], 0
            write_frame(self._writer, messages)

    async def run(self) -> None:
        """Process the peer's messages until the channel is closed."""
        try:
            while True:
                for message in await read_frame(self._reader, _FRAME):
                    if isinstance(message, _Reply):
                        self._resolve(message.number, message)
                    elif message.number is not None:
                        self._on_call(message.number, message)
                    elif (rest := self._invoke(message)) is not None:
                        await rest
        except (asyncio.IncompleteReadError, ConnectionError):
            logger.debug("the channel to %s is closed", self._peer)
        finally:
            self.close()

    def close(self) -> None:
        self.closed.set()
        self._writer.transport.abort()
        for number in self._pending:
            self._resolve(number, None)

    @property
    def _unsent_bytes(self) -> int:
        return self._outbox_bytes + self._writer.transport.get_write_buffer_size()

    def _queue(self, message: _Call | _Reply, size: int) -> None:
        if self._unsent_bytes > UNSENT_BYTES_MAX:
            self.close()
            return
        if not self._outbox:
            # Flush after two event-loop iterations, so that an applied log entry shares a frame with the replies to its
            # writes, which are queued one iteration later.
            self._loop.call_soon(self._loop.call_soon, self.flush)
        self._outbox.append(message)
        self._outbox_bytes += size

    def _resolve(self, number: int, reply: _Reply | None) -> None:
        if (future := self._pending.get(number)) is not None and not future.done():
            future.set_result(reply)

    def _invoke(self, call: _Call) -> Any:
        procedure = self._procedures[call.name]
        return procedure.function(*procedure.args.decode(call.args))

    def _on_call(self, number: int, call: _Call) -> None:
        """Run a call and send its result or error. A failure concerns one request, so the channel stays open."""
        try:
            if isawaitable(result := self._invoke(call)):
                asyncio.ensure_future(result).add_done_callback(partial(self._on_done, number))
            else:
                self._reply(number, result)
        except Exception as exc:  # noqa: BLE001 - the caller gets it, and an unexpected one is logged
            self._reply(number, *self._describe(exc))

    def _on_done(self, number: int, done: asyncio.Future[Any]) -> None:
        if done.cancelled():
            return
        if (error := done.exception()) is None:
            self._reply(number, done.result())
        else:
            self._reply(number, *self._describe(error))

    def _reply(self, number: int, result: object, error: _ErrorKind | None = None) -> None:
        self._queue(_Reply(number, raw := Raw(_encode(result)), error), len(raw))

    def _describe(self, error: BaseException) -> tuple[tuple[object, ...], _ErrorKind]:
        if isinstance(error, Unavailable):
            return (error.message, error.definite, error.reason_code), "unavailable"
        if isinstance(error, InvalidInput):
            return (error.field, error.rule), "input"
        if isinstance(error, ConfigError):
            return (str(error),), "config"
        logger.error("a call from %s failed", self._peer, exc_info=error)
        return ("internal error; see the log of the node", False, None), "unavailable"


def _unavailable(message: str, definite: bool, reason_code: ReasonCode | None) -> Unavailable:
    return Unavailable(message, definite=definite, reason_code=reason_code)


_ERRORS: dict[_ErrorKind, Callable[..., Exception]] = {
    "unavailable": _unavailable,
    "input": InvalidInput,
    "config": ConfigError,
}

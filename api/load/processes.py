"""How the application reaches state that belongs to the whole node, whether that is one process or several.

With workers (the setting ``readers``), every process of a node builds the same application, and ``api/node/workers``
replaces the classes here. A function that is registered while the application is built can then be called across
processes. Its annotations define the encoding: they must be types that msgspec decodes, and all arguments are
positional. It may raise ``Unavailable``, ``InvalidInput`` and ``ConfigError``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar, TypeVarTuple

Args = TypeVarTuple("Args")
T = TypeVar("T")

CALL_S = 5.0


class Usage:
    """How much of a resource is in use on the node, in total and by client (``queue.Client``)."""

    def __init__(self) -> None:
        self._total = 0
        self.local: dict[bytes | None, int] = {}
        """The amounts that this process has added, by client. Clients whose amount is 0 are removed."""

    def total(self) -> int:
        return self._total

    def of(self, client: bytes | None) -> int:
        return self.local.get(client, 0)

    def add(self, client: bytes | None, amount: int) -> None:
        """Add ``amount``, which is negative for a release."""
        self._total += amount
        if left := self.local.get(client, 0) + amount:
            self.local[client] = left
        else:
            self.local.pop(client, None)


class Processes:
    """The processes of a node without workers: only this one."""

    def __init__(self, name: str = "consensus") -> None:
        self.name = name
        """The name of this process. A replacement gets the name of its predecessor."""

    def count(self) -> int:
        """The number of processes that should respond to ``in_all``. Only the consensus process knows it."""
        return 1

    def usage(self, name: str) -> Usage:
        """Return a counter that all processes share under ``name``. A process's amounts are released when it exits."""
        return Usage()

    def in_consensus(
        self, name: str, function: Callable[[*Args], Awaitable[T]], timeout_s: float = CALL_S
    ) -> Callable[[*Args], Awaitable[T]]:
        """Return a function that runs ``function`` in the consensus process, where the background jobs are.

        It raises ``Unavailable`` if that process does not respond within ``timeout_s``.
        """
        return function

    def in_all(
        self, name: str, function: Callable[[*Args], Awaitable[T]] | Callable[[*Args], T]
    ) -> Callable[[*Args], Awaitable[list[T]]]:
        """Return a function that collects the results of ``function`` from all processes that respond.

        The first result is from the consensus process. The returned function raises ``Unavailable`` if that process
        does not respond.
        """

        async def collect(*args: *Args) -> list[T]:
            return [await resolved(function(*args))]

        return collect


async def resolved(result: Awaitable[T] | T) -> T:
    """The result of a function that may be a coroutine function."""
    return await result if isinstance(result, Awaitable) else result

"""Combines heartbeats into few commands. ``pacing.py`` decides when they are proposed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from copy import copy
from math import log
from typing import Generic, TypeVar

from artemis.api.service.pacing import Pacer
from artemis.api.service.proposals import propose
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError, Unavailable
from artemis.part import Command

TIMEOUT_RATIO = 1.2
"""A command ends at the earliest deadline of its heartbeats, so they share one only if their timeouts differ less."""

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batch(Generic[Item, Result]):
    """The items of one command, and the callers that wait for it."""

    _outcome: Result | ArtemisError

    def __init__(self, deadline: float) -> None:
        """``deadline``: on the clock of the event loop."""
        self.deadline = deadline
        self.items: list[Item] = []
        self.sizes: list[int] = []
        """How many of the items each caller has added."""
        self.waiters: list[asyncio.Future[None]] = []

    def on_finished(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` soon after the batch has finished."""
        self.waiters.append(waiter := asyncio.get_running_loop().create_future())
        waiter.add_done_callback(lambda _: callback())

    def finish(self, outcome: Result | ArtemisError) -> None:
        """Wake the callers."""
        self._outcome = outcome
        for waiter in self.waiters:
            if not waiter.cancelled():
                waiter.set_result(None)

    def result(self) -> Result:
        """The outcome of the finished batch. Raises its error."""
        if isinstance(self._outcome, ArtemisError):
            # A copy, because the traceback refers to this batch, which would form a cycle with the stored error.
            raise copy(self._outcome)
        return self._outcome


class Batcher(Generic[Item, Result]):
    """Collects items into batches, and proposes all waiting ones together. One with ``items_max`` accepts no more."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        command: Callable[[tuple[Item, ...], list[int]], Command],
        expected: type[Result],
        items_max: int,
    ) -> None:
        """``command`` builds the command of a batch from its items and its ``sizes``."""
        self._node = node
        self._command = command
        self._expected = expected
        self._items_max = items_max
        self._waiting: list[Batch[Item, Result]] = []
        self._open: dict[int, Batch[Item, Result]] = {}
        """The newest waiting batch for each class of similar timeouts."""
        self.pacer = Pacer(self._propose_waiting)

    def join(
        self, items: list[Item], timeout_ms: int, patience: float = 0.0
    ) -> tuple[Batch[Item, Result], int, asyncio.Future[None]]:
        """Add ``items`` to a waiting batch. Returns it, the position of the first item, and a future for its end."""
        loop = asyncio.get_running_loop()
        batch = self.open_batch(timeout_ms, loop)
        first = len(batch.items)
        batch.items += items
        batch.sizes.append(len(items))
        # A future of its own, so that a cancelled caller does not cancel the batch. asyncio.shield is slower.
        batch.waiters.append(waiter := loop.create_future())
        self.pacer.schedule(patience, timeout_ms, loop)
        return batch, first, waiter

    def open_batch(self, timeout_ms: int, loop: asyncio.AbstractEventLoop) -> Batch[Item, Result]:
        """A waiting batch that has room, and that ends within ``timeout_ms``. The pacer is not told."""
        deadline = loop.time() + timeout_ms / 1000
        timeout_class = int(log(timeout_ms + 1, TIMEOUT_RATIO))
        batch = self._open.get(timeout_class)
        if batch is None or len(batch.items) >= self._items_max:
            batch = self._open[timeout_class] = Batch(deadline)
            self._waiting.append(batch)
        elif deadline < batch.deadline:
            batch.deadline = deadline
        return batch

    async def _propose_waiting(self) -> None:
        batches, self._waiting, self._open = self._waiting, [], {}
        if len(batches) == 1:  # the usual case, which needs no further task
            await self._propose(batches[0])
        else:
            await asyncio.gather(*map(self._propose, batches))

    async def _propose(self, batch: Batch[Item, Result]) -> None:
        outcome: Result | ArtemisError = Unavailable("internal error; see the log of the node", definite=False)
        try:
            timeout_ms = int((batch.deadline - asyncio.get_running_loop().time()) * 1000)
            if timeout_ms <= 0:
                raise Unavailable("the deadline passed before the write was sent", definite=True)
            command = self._command(tuple(batch.items), batch.sizes)
            outcome = await propose(self._node, command, self._expected, timeout_ms)
        except ArtemisError as exc:
            outcome = exc.with_traceback(None)
        finally:
            batch.finish(outcome)

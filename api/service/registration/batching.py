"""Combines heartbeats into few commands. ``pacing.py`` decides when they are proposed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from copy import copy
from math import log
from typing import Generic, TypeVar

from artemis.api.service.context import CallContext, Deadline
from artemis.api.service.pacing import Pacer
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import commit
from artemis.errors import ArtemisError, Unavailable
from artemis.part import Command

TIMEOUT_RATIO = 1.2
"""Heartbeats share a command only if their timeouts differ by less than this factor, because the command uses the
earliest of their deadlines."""

Item = TypeVar("Item")
Result = TypeVar("Result")


class Batch(Generic[Item, Result]):
    """The items of one command, and the callers that wait for it."""

    _outcome: Result | ArtemisError

    def __init__(self, deadline: float, extension_ms_max: int) -> None:
        """``deadline``: on the event loop's clock. A slow cluster may extend it by up to ``extension_ms_max``."""
        self.deadline = deadline
        self.extension_ms_max = extension_ms_max
        self.items: list[Item] = []
        self.sizes: list[int] = []
        """How many of the items each caller has added."""
        self.on_finished: list[Callable[[], None]] = []
        """Callbacks that ``finish`` runs directly, which saves the event-loop iteration needed to wake a task."""
        self._waiters: list[asyncio.Future[None]] = []

    def add(self, items: Sequence[Item]) -> int:
        """Append the items of one caller, and return the position of the first."""
        first = len(self.items)
        self.items += items
        self.sizes.append(len(items))
        return first

    def finished(self, loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
        """A future for the end of the batch.

        Each caller gets its own, so that a cancelled one does not cancel the others. ``asyncio.shield`` is slower.
        """
        waiter = loop.create_future()
        self._waiters.append(waiter)
        return waiter

    def finish(self, outcome: Result | ArtemisError) -> None:
        """Wake the callers."""
        self._outcome = outcome
        for waiter in self._waiters:
            if not waiter.cancelled():
                waiter.set_result(None)
        while self.on_finished:  # pop the callbacks, to break their reference cycle with this batch
            self.on_finished.pop()()

    def result(self) -> Result:
        """The outcome of the finished batch. Raises its error."""
        if isinstance(self._outcome, ArtemisError):
            # A copy, because the traceback refers to this batch, which would form a cycle with the stored error.
            raise copy(self._outcome)
        return self._outcome


class Batcher(Generic[Item, Result]):
    """Collects items into batches, and proposes all waiting batches together. A batch is full at ``items_max``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        now_ms: Callable[[], int],
        command: Callable[[tuple[Item, ...], list[int]], Command],
        expected: type[Result],
        items_max: int,
    ) -> None:
        """``now_ms``: the wall clock. ``command`` builds the command of a batch from its items and its ``sizes``."""
        self._node = node
        self._command = command
        self._expected = expected
        self._items_max = items_max
        self._waiting: list[Batch[Item, Result]] = []
        self._open: dict[tuple[str, int, int], Batch[Item, Result]] = {}
        """The newest waiting batch for each kind of item, class of similar timeouts, and ``extension_ms_max``."""
        self.pacer = Pacer(self._propose_waiting, now_ms)

    async def commit(
        self, items: list[Item], left: Deadline, max_delay: float = 0.0, *, kind: str = ""
    ) -> tuple[Result, int]:
        """Commit ``items`` with a batch. Return its outcome, and the position of the first item in its command.

        ``left``: the result of ``Deadline.remaining``. ``max_delay``: how many seconds the items may wait for others.
        Items of another ``kind`` are proposed at the same time, but in another command. Raises ``ArtemisError``.
        """
        loop = asyncio.get_running_loop()
        batch = self.open_batch(left, loop, kind)
        first = batch.add(items)
        self.pacer.schedule(max_delay, left.timeout_ms, loop)
        await batch.finished(loop)
        return batch.result(), first

    def open_batch(self, left: Deadline, loop: asyncio.AbstractEventLoop, kind: str = "") -> Batch[Item, Result]:
        """A waiting batch that has room, with a deadline no later than ``left``. Does not schedule its proposal."""
        deadline = loop.time() + left.timeout_ms / 1000
        # The timeouts of one class differ by less than TIMEOUT_RATIO.
        timeout_class = int(log(max(0, left.extended_ms(self._node)) + 1, TIMEOUT_RATIO))
        key = (kind, timeout_class, left.extension_ms_max)
        batch = self._open.get(key)
        if batch is None or len(batch.items) >= self._items_max:
            batch = self._open[key] = Batch(deadline, left.extension_ms_max)
            self._waiting.append(batch)
        elif deadline < batch.deadline:
            batch.deadline = deadline
        return batch

    async def _propose_waiting(self, linger_ms: int) -> None:
        batches = self._waiting
        self._waiting = []
        self._open = {}
        if len(batches) == 1:  # the usual case, which needs no further task
            await self._propose(batches[0], linger_ms)
        else:
            await asyncio.gather(*[self._propose(batch, linger_ms) for batch in batches])

    async def _propose(self, batch: Batch[Item, Result], linger_ms: int) -> None:
        # An unexpected exception must end the wait of the callers too.
        outcome: Result | ArtemisError = Unavailable("internal error; see the log of the node", definite=False)
        try:
            timeout_ms = int((batch.deadline - asyncio.get_running_loop().time()) * 1000)
            left = Deadline(timeout_ms, None, batch.extension_ms_max)
            if left.extended_ms(self._node) <= 0:
                raise Unavailable("the deadline passed before the write was sent", definite=True)
            command = self._command(tuple(batch.items), batch.sizes)
            outcome = await commit(self._node, CallContext(left), command, self._expected, linger_ms=linger_ms)
        except ArtemisError as exc:
            outcome = exc.with_traceback(None)
        finally:
            batch.finish(outcome)

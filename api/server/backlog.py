"""Keeps event-loop iterations short when clients bring more work than the process can do.

Raft's messages are sent and read between the steps of clients, and a commit takes about fifteen iterations on its way
through the members. So after ``ITERATION_SECONDS`` of steps, further work waits here, and each later iteration resumes
only a small part of it. Requests that have begun go before new ones, because their cost is already paid.

New requests begin in order of arrival while they wait briefly. When they wait longer, that order would serve each just
as its deadline passes, and none would succeed. Most turns then go to the newest: see ``pop_fresh``.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, TypeVar

from artemis.api.service.limits import Client

ITERATION_SECONDS: Final = 0.05
"""The time for steps in one event-loop iteration. It is exceeded by one step."""
RESUMED_FRACTION: Final = 1 / 8
"""The part of a full iteration's steps that is resumed at once. It follows the speed that the process really has."""
SHED_SECONDS: Final = 1.5
"""A connection or request that has waited this long is overdue. It is most of the default request timeout."""
BRIEF_SECONDS: Final = SHED_SECONDS / 4

T = TypeVar("T")


def pop_fresh(queue: deque[T], turn: int) -> T:
    """Remove the newest item, which can still meet its deadline. Every fourth ``turn`` takes the oldest instead."""
    return queue.pop() if turn % 4 else queue.popleft()


class WaitingRequest(NamedTuple):
    """A request that has not begun."""

    arrived_at: float
    client: Client
    begin: Callable[[float], None]


class Backlog:
    """The work of one server that waits for an iteration with time left."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.is_iteration_full = False
        self.is_congested = False
        """Whether the iteration is full or work waits. Only then may ``steps`` and ``add_request`` be used."""
        self.steps = deque[Callable[[], None]]()
        """The steps that found their iteration full, the oldest first."""
        self._requests = deque[WaitingRequest]()
        """The oldest first. At most one for each connection."""
        self._turn = 0
        self._iteration_s = 0.0
        """The time of all steps since the last full iteration. It may span several; ending one early costs little."""
        self._iteration_steps = 0
        self._resumed_max = 1

    def record_step(self, seconds: float) -> None:
        """Count a step, including any time in which the process was stopped: other members wait meanwhile."""
        self._iteration_s += seconds
        self._iteration_steps += 1
        if self._iteration_s < ITERATION_SECONDS or self.is_iteration_full:
            return
        self.is_iteration_full = True
        loop = asyncio.get_running_loop()
        loop.call_soon(self._begin_iteration)
        if not self.is_congested:
            self.is_congested = True
            loop.call_soon(self._resume_some)

    @property
    def has_waiting_work(self) -> bool:
        """Whether a step or a request waits to be resumed."""
        return bool(self.steps or self._requests)

    @property
    def is_late(self) -> bool:
        """Whether a request has waited for more than ``BRIEF_SECONDS``: the server has too many clients."""
        return bool(self._requests) and self._clock() - self._requests[0].arrived_at >= BRIEF_SECONDS

    def overdue_clients(self) -> Iterator[Client]:
        """Yield the client of each request that has waited for ``SHED_SECONDS`` and has still not begun."""
        arrived_by = self._clock() - SHED_SECONDS
        for request in self._requests:
            if request.arrived_at > arrived_by:
                return
            yield request.client

    def add_request(self, client: Client, begin: Callable[[float], None]) -> None:
        """Call ``begin`` later, with the seconds for which it has waited."""
        self._requests.append(WaitingRequest(self._clock(), client, begin))

    def _begin_iteration(self) -> None:
        self._resumed_max = max(1, int(self._iteration_steps * RESUMED_FRACTION))
        self._iteration_s = 0.0
        self._iteration_steps = 0
        self.is_iteration_full = False

    def _resume_some(self) -> None:
        self.is_congested = self.is_iteration_full or self.has_waiting_work
        if not self.is_congested:
            return
        # Scheduled first, so that a step which raises does not leave the others waiting.
        asyncio.get_running_loop().call_soon(self._resume_some)
        for _ in range(self._resumed_max):
            if self.is_iteration_full:
                return
            if self.steps:
                self.steps.popleft()()
            elif self._requests:
                self._begin_request()
            else:
                return

    def _begin_request(self) -> None:
        if self.is_late:
            self._turn += 1
            request = pop_fresh(self._requests, self._turn)
        else:
            request = self._requests.popleft()
        request.begin(self._clock() - request.arrived_at)

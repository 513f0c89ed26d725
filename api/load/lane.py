"""One lane of the work queue: callbacks (*steps*) of equal priority, scheduled fairly between their owners.

As in fq_codel, turns alternate between two groups: owners that have not been served since they began to wait, and
owners that have. So while newcomers wait, an owner with thousands of steps gets at most every other turn.

Steps run in order of arrival while they wait briefly. Under a backlog, FIFO order would run each step just as its
client times out, and none would succeed. Three of four turns then go to the newest step (adaptive LIFO).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from typing import Generic, TypeVar

Step = Callable[[], None]
Steps = OrderedDict[Step, float]
"""The waiting steps of one owner with their times of arrival, the oldest first. Never empty."""
Owner = TypeVar("Owner", bound=Hashable)


class Lane(Generic[Owner]):
    """A fair queue of steps, which switches to adaptive LIFO once a step has waited for ``late_s``."""

    def __init__(self, weight: float, late_s: float) -> None:
        self.weight = weight
        self.virtual_time = 0.0
        """The run time of this lane's steps, divided by ``weight``. The lane with the lowest value is served next."""
        self._late_s = late_s
        self._unserved = OrderedDict[Owner, Steps]()
        self._served = OrderedDict[Owner, Steps]()
        self._turn = 0

    def __bool__(self) -> bool:
        return bool(self._unserved or self._served)

    def add(self, owner: Owner, step: Step, arrived_at: float) -> None:
        """Add a step. One that is waiting already keeps its position."""
        steps = self._served.get(owner) or self._unserved.get(owner)
        if steps is None:
            steps = self._unserved[owner] = OrderedDict()
        steps.setdefault(step, arrived_at)

    def discard(self, owner: Owner, step: Step) -> None:
        """Remove a step if it is waiting."""
        for owners in (self._unserved, self._served):
            if owner in owners:
                owners[owner].pop(step, None)
                if not owners[owner]:
                    del owners[owner]

    def pop(self, now: float) -> tuple[Owner, Step, float]:
        """Remove the next step, and return it with its owner and its time of arrival."""
        self._turn += 1
        preferred = self._unserved if self._turn % 2 else self._served
        owners = preferred or self._unserved or self._served
        # Two of every eight turns take the oldest step. They are consecutive, so that the served and the unserved
        # owners each get one.
        takes_newest = self._turn % 8 >= 2 and now - _oldest(next(iter(owners.values()))) >= self._late_s
        owner, steps = owners.popitem(last=takes_newest and owners is self._unserved)
        step, arrived_at = steps.popitem(last=takes_newest)
        if steps:
            self._served[owner] = steps
        return owner, step, arrived_at

    def waiting_since(self, time: float) -> Iterator[Owner]:
        """Yield the owners that have a step from ``time`` or earlier."""
        for owners in (self._unserved, self._served):
            yield from [owner for owner, steps in owners.items() if _oldest(steps) <= time]


def _oldest(steps: Steps) -> float:
    return next(iter(steps.values()))

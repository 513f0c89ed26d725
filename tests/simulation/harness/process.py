"""A simulated node process, with a clock and an event loop, that can be paused or killed.

A paused process (SIGSTOP) runs nothing, including its disk thread, while its clock advances and data accumulates in its
sockets. A killed process never runs again, so a call in progress cannot surface as an exception that the node handles.
"""

from __future__ import annotations

from functools import partial
from random import Random

from tests.simulation.harness.disk import Crashed
from tests.simulation.harness.world import Callback, Event, World

FREE_READS_PER_TURN = 300
"""Number of clock reads per callback that take no virtual time. Later reads advance the clock, because PySyncObj's send
loops spin until it moves and would otherwise never return.
"""

READ_SECONDS = 0.001


UNCOUNTED = -(2**62)


class NodeClock:
    """A machine's monotonic clock, in seconds, with its own offset and rate. Spinning on it consumes virtual time.

    A read that consumes time advances ``World.now``, so that the callback's next effects happen at the time it read: a
    message must not be sent before its timestamp. ``Process.run`` rewinds ``World.now`` afterwards.
    """

    __slots__ = ("_base", "_last", "_since", "_world", "rate", "reads")

    def __init__(self, world: World, offset: float, rate: float) -> None:
        self._world = world
        self._base = offset
        self._since = world.now
        self.reads = UNCOUNTED
        """Clock reads in the current callback. Negative between callbacks, so that inspecting a node costs no time."""
        self._last = float("-inf")
        self.rate = rate

    def __call__(self) -> float:
        self.reads += 1
        if self.reads > FREE_READS_PER_TURN:
            self._world.now += READ_SECONDS
        time = self._base + (self._world.now - self._since) * self.rate
        if self.reads < 0:
            return max(time, self._last)  # not stored: another node may have temporarily advanced the time
        if time > self._last:
            self._last = time
        return self._last

    def set_rate(self, rate: float) -> None:
        self._base += (self._world.now - self._since) * self.rate
        self._since = self._world.now
        self.rate = rate


class Process:
    """A node's process. All its callbacks go through ``run``. Implements ``consensus.environment.Scheduler``."""

    def __init__(
        self, world: World, name: str, clock: NodeClock, rng: Random, lateness: float, on_crashed: Callback
    ) -> None:
        """``lateness`` is the maximum scheduling delay in seconds. ``on_crashed`` is called after an injected crash."""
        self.world = world
        self.name = name
        self.clock = clock
        self.alive = True
        self.paused = False
        self.resumed_at = float("-inf")
        """Virtual time at which the process last resumed from a pause or finished a long callback."""
        self._rng = rng
        self._lateness = lateness
        self._on_crashed = on_crashed
        self._held: list[Callback] = []
        self._held_timers: list[Callback] = []
        self._soon_at = 0.0
        self.busy = False
        """Whether the process is still inside a callback that consumed virtual time."""
        self._waiting: list[Callback] = []

    def run(self, callback: Callback) -> None:
        """Run ``callback`` now. Defer it if the process is paused or busy, and drop it if the process is dead."""
        if not self.alive:
            return
        if self.paused:
            self._held.append(callback)
            return
        if self.busy:
            self._waiting.append(callback)
            return
        clock, world = self.clock, self.world
        began, clock.reads = world.now, 0
        crashed = False
        try:
            callback()
        except Crashed:
            crashed = True
        clock.reads = UNCOUNTED
        if world.now > began:
            # The callback consumed virtual time, so block the process until then. Callbacks that ran in between would
            # see the advanced clock, and events from before the long callback would appear to follow it.
            self.busy = True
            world.after(0.0, self._free)
            world.now = began
        if crashed:
            self._on_crashed()

    @property
    def ahead(self) -> bool:
        """Whether the current callback has consumed virtual time, and so is ahead of the rest of the simulation."""
        return self.clock.reads > FREE_READS_PER_TURN

    def _free(self) -> None:
        self.busy = False
        self.resumed_at = self.world.now
        waiting, self._waiting = self._waiting, []
        for callback in waiting:
            self.run(callback)

    def _run_timer(self, callback: Callback) -> None:
        if self.alive and self.paused:
            self._held_timers.append(callback)
        else:
            self.run(callback)

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.paused = False
        self.resumed_at = self.world.now
        held, timers = self._held, self._held_timers
        self._held, self._held_timers = [], []
        # After SIGCONT an event loop may serve timers or sockets first, and sockets in any order. Shuffling is safe,
        # because connections and disk queues keep their own FIFO order.
        self._rng.shuffle(held)
        for callback in held + timers if self._rng.random() < 0.5 else timers + held:
            self.world.soon(partial(self.run, callback))

    # environment.Scheduler

    def call_soon(self, callback: Callback, /) -> None:
        if self._lateness:
            # A random delay must not reorder callbacks: call_soon is FIFO.
            self._soon_at = max(self._soon_at, self.world.now + self._rng.random() * self._lateness)
            self.world.after(self._soon_at - self.world.now, partial(self.run, callback))
        else:
            self.world.soon(partial(self.run, callback))

    def call_later(self, delay: float, callback: Callback, /) -> Event:
        late = self._rng.random() * self._lateness if self._lateness else 0.0
        return self.world.after(delay / self.clock.rate + late, partial(self._run_timer, callback))

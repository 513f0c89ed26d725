"""An event loop that iterates as uvloop does, and whose work takes CPU time.

Each iteration runs the timers that are due, then the callbacks that were ready, then one read of every readable socket.
Raft's messages and disk completions count as sockets. As in uvloop, ``time`` is updated only before the timers and at
the poll. All other clocks advance within a callback.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any

from tests.simulation.harness.overload.cpu import Cpu
from tests.simulation.harness.overload.sockets import Listener, ServerSocket, Transport
from tests.simulation.harness.process import Process
from tests.simulation.harness.virtual_loop import VirtualLoop
from tests.simulation.harness.world import Callback, Event

TIMER_RESOLUTION_S = 0.001
AHEAD_S_MAX = 0.002
"""A process that is this far ahead in virtual time yields, so that the other processes can catch up."""


class MeteredProcess(Process):
    """A process whose engine runs on a ``MeteredLoop``."""

    def __init__(self, new_cpu: Callable[[], Cpu], *args: Any) -> None:
        super().__init__(*args)
        self.loop = MeteredLoop(self, new_cpu())

    @property
    def ahead(self) -> bool:
        return True

    def run(self, callback: Callback) -> None:
        self.loop.on_readable(partial(self._run_event, callback))

    def _run_event(self, callback: Callback) -> None:
        self.loop.cpu.spend(self.loop.cpu.costs.raft_event)
        callback()

    def call_soon(self, callback: Callback, /) -> None:
        self.loop.call_soon(callback)

    def call_later(self, delay: float, callback: Callback, /) -> Any:
        return self.loop.call_later(delay, callback)


class MeteredLoop(VirtualLoop):
    """The event loop of one member, with its listening socket."""

    def __init__(self, process: Process, cpu: Cpu) -> None:
        super().__init__(process, lambda text: process.world.violate(f"{process.name}: {text}"))
        self.cpu = cpu
        self.world = process.world
        self.listener = Listener(self)
        self._time = self.world.now
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._sequence = count()
        self._readable: dict[Callback, None] = {}
        self._after_poll: dict[Callback, None] = {}
        self._steps = self._iterate()
        self._is_asleep = True
        self._alarm: Event | None = None

    def on_readable(self, read: Callback) -> None:
        """Call ``read`` once at the next poll."""
        self._readable[read] = None
        self._wake()

    def after_poll(self, callback: Callback) -> None:
        """Call ``callback`` once after the reads of the current poll."""
        self._after_poll[callback] = None

    # AbstractEventLoop

    def time(self) -> float:
        return self._time

    def call_soon(self, callback, *args, context=None) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        self._wake()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay, callback, *args, context=None) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self._time + delay, callback, args, self, context)
        if delay < TIMER_RESOLUTION_S / 2:
            self._ready.append(handle)
        else:
            heappush(self._timers, (handle.when(), next(self._sequence), handle))
        self._wake()
        return handle

    def run_in_executor(self, executor, function, *args) -> asyncio.Future[Any]:
        future = self.create_future()
        future.set_result(function(*args))
        return future

    def add_reader(self, fd, callback, *args) -> None:
        self.listener.set_reader(partial(callback, *args))

    def remove_reader(self, fd) -> None:
        self.listener.set_reader(None)

    def add_signal_handler(self, number, callback, *args) -> None:
        """Do nothing: a simulated process gets no signals."""

    def remove_signal_handler(self, number) -> None:
        """Do nothing: a simulated process gets no signals."""

    async def connect_accepted_socket(self, protocol_factory, sock: ServerSocket):
        self.cpu.spend_on_client(self.cpu.costs.open / 2)
        protocol = protocol_factory()
        transport = Transport(self, sock, protocol)
        self.call_soon(transport.start)
        for _ in range(2):  # uvloop resolves a future in the next iteration, which wakes the task in the one after
            await asyncio.sleep(0)
        return transport, protocol

    # iterating

    def _wake(self) -> None:
        if self._is_asleep:
            self._is_asleep = False
            if self._alarm is not None:
                self._alarm.cancel()
            self.world.after(0.0, self._continue)

    def _continue(self) -> None:
        if self._closed:
            return
        began = self.world.now
        self._is_asleep = False
        asyncio._set_running_loop(self)
        try:
            for step in self._steps:
                if step is None:
                    break
                self.cpu.spend(self.cpu.costs.callback)
                step()
                if self.world.now - began > AHEAD_S_MAX:
                    break
        finally:
            asyncio._set_running_loop(None)
        if not self._is_asleep:
            self.world.after(0.0, self._continue)
        elif self._timers:
            self._alarm = self.world.after(self._timers[0][0] - self.world.now, self._continue)
        self.world.now = began

    def _iterate(self) -> Iterator[Callback | None]:
        """Yield each callback in its turn, and None where the loop has to wait for the rest of the simulation."""
        while True:
            self.cpu.spend(self.cpu.costs.iteration)
            self._time = self.world.now
            while self._timers and (self._timers[0][0] <= self._time or self._timers[0][2].cancelled()):
                timer = heappop(self._timers)[2]
                if not timer.cancelled():
                    yield timer._run
            for _ in range(len(self._ready)):
                handle = self._ready.popleft()
                if not handle.cancelled():
                    yield handle._run

            yield None  # the poll must see everything that has arrived by now
            is_timer_due = self._timers and self._timers[0][0] <= self.world.now
            if not (self._ready or self._readable or is_timer_due):
                self._is_asleep = True
                yield None
                self.cpu.spend(self.cpu.costs.wake_up)
                yield None
            self._time = self.world.now
            readable, self._readable = self._readable, {}
            yield from readable
            after_poll, self._after_poll = self._after_poll, {}
            yield from after_poll

"""``python -m benchmarks.metered_node``: ``artemis-node`` that measures itself for ``benchmarks.hostile``.

It uses asyncio's event loop instead of uvloop, so that a custom selector can time each iteration ("turn"). Only the CPU
time of the loop's thread counts, so other load on the machine has no effect. The measurements are shared with other
processes through the file named by the environment variable ``METER`` (see ``Meter``).
"""

from __future__ import annotations

import asyncio
import mmap
import os
import selectors
import time
from asyncio import Transport, selector_events
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import ParamSpec, TypeVar
from unittest.mock import patch

import msgspec
import uvloop

from artemis.api.http.application import Application
from artemis.api.node import app
from artemis.api.programs.cli import node
from artemis.api.server.interpreter import allocated_bytes
from artemis.consensus.applier import Applier
from benchmarks.hostile_routes import Target, targets_of
from benchmarks.wrk import BenchmarkError

VARIABLE = "METER"
ENVIRONMENT = {"PYTHONMALLOC": "malloc"}
"""Without it Python allocates small objects where ``mallinfo2`` does not count them."""
SETTLE_S = 120.0
QUIET_S = 0.002
"""The node counts as idle if it uses at most this much CPU time between two polls by ``Meter.settled``."""

WORK, LONGEST, ASKED, TOLD, ALLOCATED, LONGEST_WITH_ENTRIES = range(6)
_SIZE = 8 * 6

P = ParamSpec("P")
T = TypeVar("T")


class Meter:
    """The numbers of a node: seconds of work, the longest turn without and with log entries, and allocated bytes."""

    def __init__(self, path: Path) -> None:
        if not path.exists():
            path.write_bytes(bytes(_SIZE))
        with path.open("r+b") as file:
            self.numbers = memoryview(mmap.mmap(file.fileno(), _SIZE)).cast("d")
        self._targets = path.with_suffix(".json")

    def settled(self) -> None:
        """Wait until the node has nothing to do, and has counted its memory."""
        numbers, deadline = self.numbers, time.monotonic() + SETTLE_S
        before = float("-inf")
        while numbers[WORK] - before > QUIET_S:
            # Wait until the node is idle before requesting a memory count. Counting can take longer than one time slice
            # of a request, so doing it between all slices would slow the request down.
            while numbers[WORK] - before > QUIET_S and time.monotonic() < deadline:
                before = numbers[WORK]
                time.sleep(0.01)
            before = numbers[WORK]
            numbers[ASKED] += 1
            while numbers[TOLD] != numbers[ASKED]:
                if time.monotonic() > deadline:
                    raise BenchmarkError(f"the node works for more than {SETTLE_S:g} s")
                time.sleep(0.001)

    def targets(self) -> list[Target]:
        """What the node serves."""
        return msgspec.json.decode(self._targets.read_bytes(), type=list[Target])

    def tell_targets(self, targets: list[Target]) -> None:
        self._targets.write_bytes(msgspec.json.encode(targets))


class _Selector(selectors.DefaultSelector):
    """A turn is what happens between two calls of ``select``."""

    def __init__(self, numbers: memoryview[float]) -> None:
        super().__init__()
        self._numbers = numbers
        self._began = time.thread_time()
        self._applying_s = 0.0

    def write_uncounted(self, transport: Transport, pieces: Iterable[bytes]) -> None:
        """Write a long response without counting the time: asyncio copies it, but production's uvloop does not."""
        began = time.thread_time()
        transport.write(b"".join(pieces))
        self._began += time.thread_time() - began

    def timed_apart(self, apply: Callable[P, None]) -> Callable[P, None]:
        """Wrap the function that applies a log entry, so that its time counts as work but not towards the turn."""

        def timed(*args: P.args, **kwargs: P.kwargs) -> None:
            began = time.thread_time()
            apply(*args, **kwargs)
            seconds = time.thread_time() - began
            self._began += seconds
            self._applying_s += seconds
            self._numbers[WORK] += seconds

        return timed

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        numbers = self._numbers
        turn_s = time.thread_time() - self._began
        numbers[WORK] += turn_s
        numbers[LONGEST] = max(numbers[LONGEST], turn_s)
        numbers[LONGEST_WITH_ENTRIES] = max(numbers[LONGEST_WITH_ENTRIES], turn_s + self._applying_s)
        self._applying_s = 0.0
        if numbers[TOLD] != numbers[ASKED]:
            numbers[ALLOCATED] = allocated_bytes()
            numbers[TOLD] = numbers[ASKED]
        ready = super().select(timeout)
        self._began = time.thread_time()
        return ready


def _kept(function: Callable[P, T], keep: Callable[[T], None]) -> Callable[P, T]:
    def called(*args: P.args, **kwargs: P.kwargs) -> T:
        result = function(*args, **kwargs)
        keep(result)
        return result

    return called


def main() -> None:
    """Run a node. Its command line is that of ``artemis-node``."""
    meter = Meter(Path(os.environ[VARIABLE]))

    selector = _Selector(meter.numbers)
    transport = selector_events._SelectorSocketTransport  # type: ignore[attr-defined]
    with (
        patch.object(uvloop, "new_event_loop", lambda: asyncio.SelectorEventLoop(selector)),
        patch.object(transport, "writelines", lambda *args: selector.write_uncounted(*args)),
        patch.object(app, "Application", _kept(Application, lambda made: meter.tell_targets(targets_of(made.routes)))),
        patch.object(Applier, "apply", selector.timed_apart(Applier.apply)),
    ):
        node.main()


if __name__ == "__main__":
    main()

"""What the simulated estates share: the applications' addresses, their connections, and their periodic tasks."""

from __future__ import annotations

import asyncio
import math
import random
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence
from typing import NamedTuple

from benchmarks.registry_load import INSTANCES_PER_SERVICE
from benchmarks.systems import TIMEOUT_S
from jepsen_lite.http1 import Answer, Connection, Lost, NotSent


class Registry(NamedTuple):
    """Three running servers."""

    name: str
    addresses: Sequence[tuple[str, int]]
    pids: Sequence[int]


class Application:
    """One instance of a service, on a loopback address of its own. It talks to one of the servers."""

    def __init__(self, estate: Estate, number: int, generation: int) -> None:
        """``generation``: how many instances with this number have been replaced."""
        self.number = number
        self.generation = generation
        self.service = estate.service_of(number)
        self.address = f"127.{1 + generation % 100}.{number // 250}.{1 + number % 250}"
        self._estate = estate
        self._server = estate.registry.addresses[number % len(estate.registry.addresses)]
        self._idle: list[Connection] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def send(self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> Answer | None:
        """Send and count a request, on a connection from a pool like Apache HttpClient's. None if it fails."""
        connection = self._idle.pop() if self._idle else Connection(*self._server, self.address)
        try:
            response = await connection.request(method, path, body, headers, timeout_s=TIMEOUT_S)
        except (NotSent, Lost) as exc:
            reason = str(exc)
        else:
            if response.status in (200, 204):
                self._estate.counts["requests"] += 1
                return response
            reason = f"{response.status} {response.body[:200]!r}"
        finally:
            self._idle.append(connection)
        self._estate.counts["failures"] += 1
        self._estate.last_failure = f"{method} {path}: {reason}"
        return None

    def run(self, work: Coroutine[None, None, None]) -> None:
        """Run ``work`` until ``pause`` or ``close``."""
        self._tasks.append(asyncio.create_task(work))

    async def pause(self) -> None:
        """End the application's tasks. Raises what one of them has raised."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def close(self) -> None:
        await self.pause()
        for connection in self._idle:
            await connection.aclose()


class Estate(ABC):
    """The applications that use one registry."""

    changes_per_replacement: int
    """How many changes of the registry it takes to replace one instance."""

    def __init__(self, registry: Registry, size: int) -> None:
        self.registry = registry
        self.size = size
        self.counts = Counter[str]()
        """``requests``, ``failures``, ``ticks``, ``missed ticks``, and what an estate adds."""
        self.last_failure = ""
        self.applications: list[Application] = []
        self._replaced = 0
        self._random = random.Random(0)

    def service_of(self, number: int) -> str:
        return f"service-{number % self.size // INSTANCES_PER_SERVICE}"

    @abstractmethod
    async def start(self, application: Application, *, is_new: bool) -> None:
        """Start an application's tasks. Unless it ``is_new``, they begin at random points of their periods."""

    @abstractmethod
    async def stop(self, application: Application) -> None:
        """Shut an application down in an orderly way."""

    async def arrive(self, per_second: float) -> None:
        """Start all applications."""
        async with asyncio.TaskGroup() as group:
            for number in range(self.size):
                self.applications.append(Application(self, number, 0))
                group.create_task(self.start(self.applications[-1], is_new=False))
                if number % 10 == 9:
                    await asyncio.sleep(10 / per_second)

    async def deploy(self, replacements: int, seconds: float) -> None:
        """Replace the next instances, one service after the other, evenly spread over ``seconds``."""
        began = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for step in range(replacements):
                group.create_task(self._replace(self._replaced % self.size, seconds / replacements / 2))
                self._replaced += 1
                await asyncio.sleep(began + (step + 1) * seconds / replacements - time.monotonic())

    async def _replace(self, number: int, pause_s: float) -> None:
        old = self.applications[number]
        new = self.applications[number] = Application(self, number, old.generation + 1)
        await asyncio.gather(self.stop(old), self._start_later(new, pause_s))

    async def _start_later(self, application: Application, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await self.start(application, is_new=True)

    async def close(self) -> None:
        for application in self.applications:
            await application.close()

    def phase_s(self, period_s: float) -> float:
        """A random point of a period."""
        return self._random.uniform(0, period_s)

    async def ticks(self, period_s: float, first_s: float | None = None) -> AsyncIterator[None]:
        """Yield at a fixed rate, from ``first_s`` or a random phase on. Ticks that pass meanwhile count as missed."""
        due = time.monotonic() + (self.phase_s(period_s) if first_s is None else first_s)
        while True:
            await asyncio.sleep(due - time.monotonic())
            yield
            periods = max(1, math.ceil((time.monotonic() - due) / period_s))
            self.counts["ticks"] += periods
            self.counts["missed ticks"] += periods - 1
            due += periods * period_s

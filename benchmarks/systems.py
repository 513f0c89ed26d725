"""Base class of the benchmarked systems: three nodes on loopback, and the common workloads in each system's API."""

from __future__ import annotations

import asyncio
import gzip
import re
import shutil
import subprocess
import time
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import ClassVar

from benchmarks import wrk
from benchmarks.watch_sockets import Listener, Told
from benchmarks.wrk import BenchmarkError, Sample, Workload
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.http1 import Answer, Connection, Lost, NotSent
from jepsen_lite.registry import Consistency, number

TIMEOUT_S = 30.0
SENDERS = 16
RETRY_S = 0.02
REGISTER = "register"


class System(Cluster):
    """What is registered: ``size`` instances, ten in each service, each with a lease that outlives the run."""

    name: ClassVar[str]
    version_command: ClassVar[Sequence[str]]
    only_operations: ClassVar[bool] = False
    """Measure only requests, because another ``System`` already covers the same server's memory, failover and so on."""
    arguments: ClassVar[Sequence[str]] = ()
    """Added to the command line of ``artemis-node``."""

    def __init__(
        self, directory: Path, size: int, command: Sequence[str] | None = None, *, flags: Sequence[str] = ()
    ) -> None:
        """``command`` replaces the ``artemis-node`` of this environment, and ``flags`` follow ``arguments``."""
        super().__init__(directory, command=command, arguments=[*self.arguments, *flags])
        self.size = size

    @classmethod
    def version(cls) -> str | None:
        """None when it is not installed."""
        if shutil.which(cls.version_command[0]) is None:
            return None
        output = subprocess.run(cls.version_command, capture_output=True, text=True, timeout=30, check=True).stdout
        found = re.search(r"\d+(\.\d+)+", output)
        return found[0] if found else "?"

    @abstractmethod
    def fill(self, first: int, end: int) -> Iterator[Workload]:
        """Requests that register the instances ``first`` to ``end``, each sent once, in order."""

    @abstractmethod
    def register(self) -> Workload:
        """One known instance per request, each time with other metadata."""

    @abstractmethod
    def lookup(self, level: Consistency) -> Workload:
        """The ten instances of one service."""

    @abstractmethod
    def heartbeat(self) -> Workload:
        """One instance per request."""

    def heartbeats(self) -> Workload | None:
        """Many instances per request, where the system has that."""
        return None

    @abstractmethod
    def listener(self, told: Told) -> Listener:
        """Return a watcher of the first service."""

    def drive(self, node: str, workload: Workload, connections: int, seconds: float) -> Sample:
        """Raises ``BenchmarkError`` when the answers are not those of the workload."""
        check = _Check(self, node, workload)
        url = self.addresses[node].url
        sample = wrk.drive(url, workload, connections=connections, seconds=seconds, scratch=self.directory)
        check.confirm(sample)
        return sample

    def grow(self, first: int, end: int) -> None:
        """Register the instances ``first`` to ``end``."""
        node = self.leader()
        for workload in self.fill(first, end):
            asyncio.run(send_all(self, node, workload))

    def finish_deferred_work(self) -> None:
        """Wait for the work that earlier writes have left to the background, if the system reports any."""


async def send_all(cluster: Cluster, node: str, workload: Workload, senders: int = SENDERS) -> float:
    """Send each request once, a few at a time; the seconds it took. Raises ``BenchmarkError`` when one fails."""
    waiting = workload.requests()
    began = time.perf_counter()

    async def sender() -> None:
        connection = Connection(HOST, cluster.addresses[node].http_port)
        try:
            for path, body in waiting:
                answer = await _ask(connection, workload, path, body)
                if not _is_right(answer, workload):
                    raise BenchmarkError(f"{workload.name}: {answer.status} {answer.body[:300]!r}")
        except (NotSent, Lost) as exc:
            raise BenchmarkError(f"{workload.name}: {exc}") from exc
        finally:
            await connection.aclose()

    await asyncio.gather(*(sender() for _ in range(senders)))
    return time.perf_counter() - began


async def send_first(cluster: Cluster, node: str, workload: Workload) -> Answer:
    """Send the first request of ``workload``. Raises ``BenchmarkError`` unless the response is the expected one."""
    connection = Connection(HOST, cluster.addresses[node].http_port)
    try:
        answer = await _ask(connection, workload, *next(workload.requests()))
    finally:
        await connection.aclose()
    if not _is_right(answer, workload):
        raise BenchmarkError(f"{workload.name}: {answer.status} {content_of(answer)[:300]!r}")
    return answer


def content_of(answer: Answer) -> bytes:
    """The body of a response, decompressed if necessary."""
    return gzip.decompress(answer.body) if answer.headers.get("content-encoding") == "gzip" else answer.body


def acknowledged(cluster: Cluster, nodes: Sequence[str], workload: Workload) -> float:
    """Seconds until one of ``nodes`` has acknowledged the first request of ``workload``."""
    return asyncio.run(_acknowledged(cluster, nodes, workload))


async def _acknowledged(cluster: Cluster, nodes: Sequence[str], workload: Workload) -> float:
    path, body = next(workload.requests())
    began = time.perf_counter()
    times: list[float] = []

    async def write(node: str) -> None:
        connection = Connection(HOST, cluster.addresses[node].http_port)
        try:
            if _is_right(await _ask(connection, workload, path, body), workload):
                times.append(time.perf_counter() - began)
        except (NotSent, Lost):
            pass
        finally:
            connection.close()

    attempts: list[asyncio.Task[None]] = []
    while not times:
        if time.perf_counter() > began + TIMEOUT_S:
            raise BenchmarkError(f"no write was acknowledged within {TIMEOUT_S:g} s")
        # Start new attempts without waiting for earlier ones: without a leader, some systems queue a write and others
        # drop it.
        attempts += [asyncio.create_task(write(node)) for node in nodes]
        await asyncio.sleep(RETRY_S)
    for attempt in attempts:
        attempt.cancel()
    await asyncio.gather(*attempts, return_exceptions=True)
    return times[0]


class _Check:
    """Verifies that a wrk sample measured successful requests. Create it before the sample, and ``confirm`` after.

    wrk does not inspect bodies, so one probe response is checked by content and wrk's responses by their mean length.
    If responses carry a revision, registrations must also have advanced it.
    """

    def __init__(self, cluster: Cluster, node: str, workload: Workload) -> None:
        self._cluster = cluster
        self._node = node
        self._workload = workload
        self._revision, self._length = asyncio.run(self._probe())

    def confirm(self, sample: Sample) -> None:
        """Raises ``BenchmarkError`` when the sample measured something else than the workload."""
        revision, _ = asyncio.run(self._probe())
        changes = (revision or 0) - (self._revision or 0)
        if revision is not None and self._workload.name == REGISTER and changes < sample.requests:
            raise BenchmarkError(f"{sample.requests} registers answered, {changes} changes made")
        if abs(sample.bytes_per_answer - self._length) > 0.25 * self._length:
            found = f"{sample.bytes_per_answer:.0f} bytes per answer, a right one has {self._length}"
            raise BenchmarkError(f"{self._workload.name}: {found}")

    async def _probe(self) -> tuple[int | None, int]:
        """The revision, and the bytes on the wire of one right answer."""
        answer = await send_first(self._cluster, self._node, self._workload)
        head = sum(len(name) + len(value) + 4 for name, value in answer.headers.items()) + len(
            "HTTP/1.1 200 OK\r\n\r\n"
        )
        return number(answer, "x-artemis-revision"), head + len(answer.body)


async def _ask(connection: Connection, workload: Workload, path: str, body: bytes) -> Answer:
    return await connection.request(workload.method, path, body, workload.headers, timeout_s=TIMEOUT_S)


def _is_right(answer: Answer, workload: Workload) -> bool:
    return answer.status == workload.status and workload.expects in content_of(answer)

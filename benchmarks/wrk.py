"""wrk as a function: a target and its requests in, counts and latencies out."""

from __future__ import annotations

import resource
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import repeat
from pathlib import Path

import msgspec

SCRIPT = Path(__file__).with_name("requests.lua")
MARK = "RESULT "
UNIQUE = "UNIQUE"
"""In a path or a body, stands for a value that is different in every request of every sample."""


class BenchmarkError(Exception):
    """The measurement failed, or its result would be invalid."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """Requests to send in turn, again and again."""

    name: str
    bodies: Sequence[bytes]
    path: str = ""
    paths: Sequence[str] = ()
    """One path per body, used instead of ``path`` if the paths differ."""
    method: str = "POST"
    headers: Mapping[str, str] = field(default_factory=dict)
    expects: bytes = b""
    """Bytes that every correct response contains."""
    status: int = 200
    """The expected HTTP status."""
    units_per_request: int = 1
    """Number of operations per request: a batch of 100 heartbeats counts as 100 renewals."""

    def requests(self) -> Iterator[tuple[str, bytes]]:
        """Iterate over the path and body of each request."""
        return zip(self.paths or repeat(self.path), self.bodies, strict=bool(self.paths))


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """One run of a load generator."""

    requests: int
    duration_us: int
    bytes: int
    p99_us: int | None = None
    """99th percentile of the time from sending a request to receiving its complete response."""
    failed: int = 0
    """Connections refused, broken or timed out."""
    not_2xx: int = 0
    generator: float = 0.0
    """Share of a core that the single-threaded load generator used. Near 1, it was the bottleneck."""

    @property
    def per_second(self) -> float:
        return self.requests * 1e6 / self.duration_us

    @property
    def bytes_per_answer(self) -> float:
        return self.bytes / max(1, self.requests)


def require() -> None:
    """Raises ``BenchmarkError`` with what to do when wrk is missing."""
    if shutil.which("wrk") is None:
        raise BenchmarkError("wrk is not installed: apt-get install wrk")


def drive(url: str, workload: Workload, *, connections: int, seconds: float, scratch: Path) -> Sample:
    """Drive ``url`` for ``seconds`` over ``connections`` keep-alive connections from one thread.

    Raises ``BenchmarkError`` when wrk fails or any status was unexpected: a server that refuses quickly is not fast.
    """
    source = scratch / "requests.txt"
    content_type = [] if workload.method == "GET" else ["content-type: application/json"]
    head = [*(f"{name}: {value}" for name, value in workload.headers.items()), *content_type, ""]
    requests = [f"{workload.method} {path} ".encode() + body for path, body in workload.requests()]
    source.write_bytes(b"\n".join([*(line.encode() for line in head), *requests, b""]))
    command = ["wrk", "-t1", f"-c{connections}", f"-d{max(1, round(seconds))}s", "--timeout", "10s"]
    before_s = children_s()
    done = subprocess.run(
        [*command, "-s", str(SCRIPT), url, "--", str(source), secrets.token_hex(4)],
        capture_output=True,
        text=True,
        timeout=seconds + 60,
        check=False,
    )
    line = next((line for line in done.stdout.splitlines() if line.startswith(MARK)), None)
    if done.returncode != 0 or line is None:
        raise BenchmarkError(
            f"{workload.name}: wrk ended with {done.returncode}: {done.stderr[-500:]}{done.stdout[-500:]}"
        )
    sample = msgspec.json.decode(line.removeprefix(MARK), type=Sample)
    expected_errors = sample.requests if workload.status >= 400 else 0
    if sample.failed or sample.not_2xx != expected_errors or not sample.requests:
        raise BenchmarkError(f"{workload.name} on {url}: {sample}")
    return msgspec.structs.replace(sample, generator=(children_s() - before_s) * 1e6 / sample.duration_us)


def children_s() -> float:
    """Processor time of all children that have ended."""
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime

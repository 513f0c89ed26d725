"""Builds and runs the load generator, and summarises what it prints."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from benchmarks.fleet import jwts
from benchmarks.report import Latency, latency
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.environment import download_environment

SOURCE = Path(__file__).parent / "generator"
APPLICATIONS_MAX = 8_000
"""Applications of one generator process. Each needs two file descriptors."""
TTL_S = 20
"""The default of the Python client."""
TTLS_PER_CHANGE = 15
"""Mean time between two changes of an application, in TTLs, so that a longer TTL slows changes like renewals."""


class Second(msgspec.Struct, frozen=True):
    """One line of the generator: the counters, and the latencies in milliseconds, of one second."""

    second: int
    counts: dict[str, int]
    times: dict[str, list[float]]


class Phase(msgspec.Struct, frozen=True):
    """What the applications saw during some seconds."""

    counts: Counter[str]
    latencies: dict[str, Latency]

    @classmethod
    def of(cls, seconds: Sequence[Second]) -> Phase:
        counts = sum((Counter(each.counts) for each in seconds), Counter[str]())
        latencies = {
            name: latency([ms / 1000 for each in seconds for ms in each.times.get(name, ())])
            for name in ("register", "renew", "change", "lookup")
        }
        return cls(counts, latencies)


def build(directory: Path, source: Path = SOURCE) -> Path:
    """Compile the generator, or the Go program in ``source``, into ``directory``."""
    if shutil.which("go") is None:
        raise BenchmarkError("the load generator needs Go")
    program = directory / source.name
    subprocess.run(
        ["go", "build", "-buildvcs=false", "-o", program, "."],
        cwd=source,
        env=download_environment(),
        check=True,
        timeout=900,
    )
    return program


class Load:
    """Running generator processes."""

    def __init__(self) -> None:
        self.processes: dict[Path, subprocess.Popen[bytes]] = {}
        """The processes, keyed by their output file."""

    def seconds(self) -> list[Second]:
        """All complete lines so far."""
        lines = [line for path in self.processes for line in path.read_bytes().split(b"\n")[:-1]]
        return [msgspec.json.decode(line, type=Second) for line in lines]

    def wait(self, timeout_s: float) -> None:
        """Wait for the end of the run."""
        for process in self.processes.values():
            if process.wait(timeout_s):
                raise BenchmarkError(f"the load generator exited with {process.returncode}")


@contextmanager
def running(
    program: Path,
    system: str,
    cluster: Cluster,
    numbers: range,
    *,
    total: int,
    ramp_s: float,
    seconds: int,
    client: str = "python",
    ttl_s: int = TTL_S,
    lookups_per_s: int = 0,
) -> Iterator[Load]:
    """Let the applications ``numbers`` of a fleet of ``total`` arrive within ``ramp_s``, and stay for ``seconds``."""
    nodes = ",".join(f"{HOST}:{address.http_port}" for address in cluster.addresses.values())
    command = [str(program), f"-system={system}", f"-nodes={nodes}", f"-total={total}", f"-ramp={ramp_s}s"]
    command += [f"-client={client}", f"-ttl={ttl_s}s", f"-life={TTLS_PER_CHANGE * ttl_s}s"]
    if cluster.tls is not None:
        command.append(f"-ca={cluster.directory / 'n1-ca.pem'}")
    if system == "jwt":
        command.append(f"-tokens={cluster.directory / jwts.FILE_NAME}")
    token = cluster.credentials.get("authorization", "").removeprefix("Bearer ")
    load = Load()
    try:
        for first in numbers[::APPLICATIONS_MAX]:
            part = [f"-first={first}", f"-n={min(APPLICATIONS_MAX, numbers.stop - first)}", f"-seconds={seconds}"]
            if first == numbers.start:
                part.append(f"-lookups={lookups_per_s}")
            path = cluster.directory / f"load-{first}.jsonl"
            with path.open("wb") as output:
                environment = {**os.environ, "ARTEMIS_TOKEN": token}
                load.processes[path] = subprocess.Popen([*command, *part], stdout=output, env=environment)
        yield load
    finally:
        for process in load.processes.values():
            process.kill()
            process.wait()

"""Rows of a run as a table and as JSON, with the machine they were measured on."""

from __future__ import annotations

import os
import platform
import subprocess
import sysconfig
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from benchmarks.moments import Times
from benchmarks.scratch import MEASURED


class Row(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    connections: int
    seconds: float
    per_second: float
    unit: str
    p50_ms: float
    p99_ms: float


class Result(msgspec.Struct, frozen=True, kw_only=True):
    machine: str
    rows: list[Row]
    moments: dict[str, dict[str, float]]


class Latency(msgspec.Struct, frozen=True, kw_only=True):
    """Milliseconds."""

    count: int
    p50: float
    p99: float
    worst: float


def latency(seconds: Sequence[float]) -> Latency:
    times = Times.of([1_000 * value for value in seconds] or [float("nan")])
    return Latency(count=len(seconds), p50=times.percentile(50), p99=times.percentile(99), worst=times.percentile(100))


def latency_table(rows: Mapping[str, Latency]) -> list[str]:
    """Lines with one latency each, by name."""
    lines = [f"{'ms':<28}{'count':>10}{'p50':>10}{'p99':>10}{'worst':>10}"]
    for name, row in rows.items():
        lines.append(f"{name:<28}{row.count:>10}{row.p50:>10.2f}{row.p99:>10.2f}{row.worst:>10.1f}")
    return lines


def as_text(figures: msgspec.Struct) -> str:
    """JSON, one field per line."""
    return msgspec.json.format(msgspec.json.encode(figures), indent=1).decode()


def store(name: str, figures: msgspec.Struct) -> None:
    """Replace the stored result of the benchmark ``name``."""
    MEASURED.mkdir(exist_ok=True)
    (MEASURED / f"{name}.json").write_text(f"{as_text(figures)}\n", "utf-8")


def machine(directory: Path, clients: str) -> str:
    """Processor, cores, kernel, interpreter, disk, load, commit and date: what the numbers depend on."""
    load = " ".join(f"{value:.1f}" for value in os.getloadavg())
    optimised = "--enable-optimizations" in str(sysconfig.get_config_var("CONFIG_ARGS"))
    return (
        f"{_processor()}, {os.cpu_count()} cores shared with the load generator, Linux {platform.release()}, "
        f"Python {platform.python_version()} ({'' if optimised else 'not '}optimised), "
        f"data on {_filesystem(directory)}, fsync on, {clients}, load average before {load}, "
        f"commit {_commit()}, {time.strftime('%Y-%m-%d')}"
    )


def hardware_of(about: str) -> str:
    """The part of a ``machine`` line that is the same for all runs on one machine."""
    return about.partition(", fsync on")[0]


def _commit() -> str:
    """``3f2a1bc``; with ``+`` when files differ from it."""
    command = ["git", "-C", str(Path(__file__).parent), "describe", "--always", "--dirty=+", "--exclude=*"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=10, check=False)
    return done.stdout.strip() or "unknown"


def table(result: Result) -> str:
    lines = [
        result.machine,
        "",
        f"{'operation':<28}{'conns':>6}{'secs':>6}{'per second':>12} {'unit':<10}{'p50 ms':>8}{'p99 ms':>8}",
    ]
    for row in result.rows:
        lines.append(
            f"{row.name:<28}{row.connections:>6}{row.seconds:>6.0f}{row.per_second:>12,.0f} {row.unit:<10}"
            f"{row.p50_ms:>8.2f}{row.p99_ms:>8.2f}"
        )
    for name, values in result.moments.items():
        shown = "  ".join(f"{label} {value:,.1f}" for label, value in values.items())
        lines += ["", f"{name}: {shown}"]
    return "\n".join(lines)


def _processor() -> str:
    info = Path("/proc/cpuinfo")
    if info.exists():
        for line in info.read_text().splitlines():
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.processor() or platform.machine()


def _filesystem(directory: Path) -> str:
    """The type of the file system that holds ``directory``: fsync on tmpfs proves nothing."""
    mounts = Path("/proc/mounts")
    if not mounts.exists():
        return "an unknown file system"
    entries = [line.split()[1:3] for line in mounts.read_text().splitlines()]
    target = str(directory.resolve())
    holding = [
        (point, kind) for point, kind in entries if target == point or target.startswith(point.rstrip("/") + "/")
    ]
    return max(holding, key=lambda entry: len(entry[0]), default=("/", "an unknown file system"))[1]

"""``python -m benchmarks hostile``: search for the request that costs a node most, for each endpoint.

A node alone in its cluster serves 100,000 instances and measures its own work (``metered_node``). The search sends it
requests from a grammar (``hostile_grammar``), keeps those that cost most time or leave most memory, and changes them.
The endpoints are those that the node serves, so new ones are searched too. ``--load`` is ``hostile_load``.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple

import click
import msgspec

from benchmarks import hostile_load
from benchmarks.hostile_grammar import Grammar, Hostile, body_of, head_of, target_of
from benchmarks.metered_node import ALLOCATED, ENVIRONMENT, LONGEST, VARIABLE, WORK, Meter, Target
from benchmarks.registry_load import HOUR_MS
from benchmarks.report import as_text, machine
from benchmarks.scale_load import batches, items, write_all
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster, ClusterError
from jepsen_lite.registry import REGISTER, instance

INSTANCES = 50_000
"""In one service, and as many in services of ten."""
TURN_MS_MAX = 50.0
"""No request may hold the event loop for longer."""
ANSWER_S = 0.5
"""Time without a byte of the answer after which the client goes. Long polls wait longer."""
KEPT = 3
"""Requests of a target that are changed further, for each measure."""
REPEATS = 3
PROMISING = 10
"""Targets that are tried four times as often as the others: those with the longest turns so far."""
WEBSOCKET_BYTES_MAX = 1_000_000
ARGUMENTS = (
    *("--log-level", "error", "--no-rate-limiting", "--consul"),
    *("--default-ttl-ms", str(HOUR_MS), "--snake-ttl-ms", str(HOUR_MS), "--java-registry-ttl-ms", str(HOUR_MS)),
)
"""A lease that ends during the search would cost time that another request gets blamed for."""


class Cost(NamedTuple):
    """What one request cost the node."""

    work_ms: float
    turn_ms: float
    """Of the longest turn of the event loop."""
    kept_bytes: int
    """Allocated afterwards and not before."""
    sent_bytes: int
    answer: str
    """HTTP status; ``none`` if there was none in time."""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """The worst that was found for one target."""

    name: str
    method: str
    tried: int
    work_ms: float
    turn_ms: float
    sent_bytes: int
    answer: str
    request: str
    once_ms: float
    """The longest turn in the whole search. It did not come again, or had another reason."""
    kept_bytes: int
    """On average, by requests that differ in their texts only."""
    keeping: str
    """The request that leaves most memory."""


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    machine: str
    seconds: float
    seed: int
    rows: list[Row]


@click.command()
@click.option("--seconds", type=click.FloatRange(1), default=60.0, show_default=True, help="Time to search or load.")
@click.option("--seed", type=int, default=None, help="Start of the random numbers. Default: the time.")
@click.option("--only", default="", help="Search only endpoints whose name contains this text.")
@click.option("--load", is_flag=True, help="Measure what honest clients notice of hostile ones instead.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def main(seconds: float, seed: int | None, only: str, load: bool, as_json: bool) -> None:
    """Search for the costliest request of each endpoint. Exit code 1 if one holds the event loop over 50 ms."""
    try:
        if load:
            figures = hostile_load.measure(seconds)
            print(as_text(figures) if as_json else hostile_load.shown(figures))
            sys.exit(0 if figures.kept else 1)
        findings = search(seconds, int(time.time()) if seed is None else seed, only)
    except (BenchmarkError, ClusterError, OSError) as exc:
        raise click.ClickException(str(exc)) from exc
    print(as_text(findings) if as_json else shown(findings))
    if any(row.turn_ms > TURN_MS_MAX for row in findings.rows):
        sys.exit(1)


def search(seconds: float, seed: int, only: str = "") -> Findings:
    """Start a node, fill it, search, and remove everything again. Raises ``BenchmarkError``, ``ClusterError``."""
    with scratch("hostile") as directory:
        about = machine(directory, "one node and one client")
        meter = Meter(directory / "meter")
        command = [sys.executable, "-m", "benchmarks.metered_node"]
        environment = ENVIRONMENT | {VARIABLE: str(directory / "meter")}
        with Cluster(directory, size=1, command=command, arguments=ARGUMENTS, environment=environment) as cluster:
            _fill(cluster)
            probe = Probe(meter, cluster.addresses["n1"].http_port)
            meter.settled()
            targets = [target for target in meter.targets() if only in target.name]
            if not targets:
                raise BenchmarkError("--only: no endpoint has this in its name")
            return Findings(machine=about, seconds=seconds, seed=seed, rows=_search(probe, targets, seconds, seed))


def _fill(cluster: Cluster) -> None:
    large = [instance("big", f"i{number}", {"Weight": "5"}, ttl_ms=HOUR_MS) for number in range(INSTANCES)]
    asyncio.run(write_all(cluster, "n1", REGISTER, batches(items(0, INSTANCES) + large)))


def _search(probe: Probe, targets: Sequence[Target], seconds: float, seed: int) -> list[Row]:
    rng = random.Random(seed)
    hunts = [_Hunt(target, probe, rng) for target in targets]
    deadline = time.monotonic() + seconds
    for hunt in hunts:  # every endpoint is tried once, however slow the machine is
        hunt.step()
    while time.monotonic() < deadline:
        hunts.sort(key=lambda hunt: -hunt.worst_ms)
        for hunt in (*hunts, *hunts[:PROMISING] * 3):
            if time.monotonic() < deadline:
                hunt.step()
    return sorted((hunt.row() for hunt in hunts), key=lambda row: -row.turn_ms)


_Tried = tuple[Cost, Hostile]


def _turn(tried: _Tried) -> float:
    return tried[0].turn_ms


def _work(tried: _Tried) -> float:
    return tried[0].work_ms


def _memory(tried: _Tried) -> float:
    return tried[0].kept_bytes


class _Hunt:
    """The search for one target."""

    def __init__(self, target: Target, probe: Probe, rng: random.Random) -> None:
        self._target = target
        self._probe = probe
        self._rng = rng
        self._grammar = Grammar(rng)
        self._tried = 0
        self._best: list[_Tried] = []

    def step(self) -> None:
        """Try one more request."""
        if self._best and self._rng.random() < 0.75:
            request = self._grammar.changed(self._rng.choice(self._best)[1])
        else:
            path, method = self._rng.choice(self._target.paths), self._target.method
            request = (
                self._grammar.message(path)
                if method == "WS"
                else self._grammar.request(path, has_body=method in ("POST", "PUT"))
            )
        self._tried += 1
        known = [*self._best, (self._probe.cost(self._target.method, request), request)]
        worst = [
            found for measure in (_turn, _work, _memory) for found in sorted(known, key=measure, reverse=True)[:KEPT]
        ]
        self._best = list({id(found): found for found in worst}.values())

    @property
    def worst_ms(self) -> float:
        """The longest turn so far."""
        return max(map(_turn, self._best), default=0.0)

    def row(self) -> Row:
        """Measure the worst requests again: what happened once may have had another reason."""
        method = self._target.method
        slowest, keeping = max(self._best, key=_turn)[1], max(self._best, key=_memory)[1]
        slow = min((self._probe.cost(method, slowest) for _ in range(REPEATS)), key=lambda cost: cost.turn_ms)
        kept = [self._probe.cost(method, keeping).kept_bytes for _ in range(REPEATS)]
        return Row(
            name=self._target.name,
            method=method,
            tried=self._tried,
            work_ms=slow.work_ms,
            turn_ms=slow.turn_ms,
            sent_bytes=slow.sent_bytes,
            answer=slow.answer,
            once_ms=self.worst_ms,
            request=str(slowest),
            kept_bytes=sum(kept) // REPEATS,
            keeping=str(keeping),
        )


class Probe:
    """Sends single requests to a metered node."""

    def __init__(self, meter: Meter, port: int) -> None:
        self._meter = meter
        self._port = port
        self._sent = 0

    def cost(self, method: str, request: Hostile) -> Cost:
        """Send ``request`` on a connection of its own, and wait until the node has nothing to do."""
        self._sent += 1
        salt = f"u{self._sent}"
        data = _websocket(request, salt) if method == "WS" else _http(method, request, salt)
        numbers = self._meter.numbers
        numbers[LONGEST] = 0.0
        work_s, allocated = numbers[WORK], numbers[ALLOCATED]
        answer = self._exchange(data)
        self._meter.settled()
        return Cost(
            work_ms=1000 * (numbers[WORK] - work_s),
            turn_ms=1000 * numbers[LONGEST],
            kept_bytes=int(numbers[ALLOCATED] - allocated),
            sent_bytes=len(data),
            answer=answer,
        )

    def _exchange(self, data: bytes) -> str:
        """The status of the answer, which is read to its end."""
        head = b""
        with socket.create_connection((HOST, self._port), timeout=ANSWER_S) as connection:
            with contextlib.suppress(OSError):  # cut, or no answer in time
                connection.sendall(data)
                head = connection.recv(65_536)
                while connection.recv(1 << 20):
                    pass
        return head[9:12].decode("latin-1") or "none"


def _http(method: str, request: Hostile, salt: str) -> bytes:
    body = body_of(request, salt)
    lines = [f"{method} {target_of(request, salt)} HTTP/1.1", f"host: {HOST}", "connection: close"]
    lines += [f"{name}: {value}" for name, value in head_of(request, salt)]
    if body:
        lines += ["content-type: application/json", f"content-length: {len(body)}"]
    if request.packed:
        lines.append("content-encoding: gzip")
    return "\r\n".join([*lines, "", ""]).encode() + body


def _websocket(request: Hostile, salt: str) -> bytes:
    """A handshake and the messages, without waiting for an answer in between."""
    head = (
        f"GET {target_of(request, salt)} HTTP/1.1\r\nhost: {HOST}\r\nupgrade: websocket\r\nconnection: upgrade\r\n"
        "sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    ).encode()
    if request.body is None:
        return head + _frame(0x89, b"") * (request.frames * request.messages) + CLOSE
    body = body_of(request, salt, WEBSOCKET_BYTES_MAX)
    size = -(-len(body) // request.frames)
    parts = [body[at : at + size] for at in range(0, len(body), size)]
    message = b"".join(
        _frame((0x80 if at == len(parts) - 1 else 0) | (1 if at == 0 else 0), part) for at, part in enumerate(parts)
    )
    return head + message * max(1, min(request.messages, 4 * WEBSOCKET_BYTES_MAX // len(message))) + CLOSE


def _frame(first: int, payload: bytes) -> bytes:
    """A frame with a mask of zeros, which changes nothing."""
    size = len(payload)
    if size < 126:
        return bytes((first, 0x80 | size)) + bytes(4) + payload
    if size < 65_536:
        return bytes((first, 0xFE)) + size.to_bytes(2) + bytes(4) + payload
    return bytes((first, 0xFF)) + size.to_bytes(8) + bytes(4) + payload


CLOSE = _frame(0x88, b"")


def shown(findings: Findings) -> str:
    """The findings as a table, the longest turn first."""
    lines = [
        findings.machine,
        f"{findings.seconds:g} s, seed {findings.seed}; work of the event loop's thread",
        "",
        f"{'endpoint':<34}{'tried':>6}{'turn ms':>9}{'once':>7}{'work ms':>9}{'sent kB':>9}{'answer':>7}{'kept kB':>9}"
        "  request",
    ]
    for row in findings.rows:
        lines.append(
            f"{row.method + ' ' + row.name:<34}{row.tried:>6}{row.turn_ms:>9.1f}{row.once_ms:>7.1f}{row.work_ms:>9.1f}"
            f"{row.sent_bytes / 1000:>9.1f}{row.answer:>7}{row.kept_bytes / 1000:>9.1f}  {row.request[:160]}"
        )
        if row.kept_bytes > 10_000:
            lines.append(f"{'':<91}kept by {row.keeping[:160]}")
    return "\n".join(lines)

"""``python -m benchmarks hostile``: search for the request that costs a node most, for each endpoint.

A node alone in its cluster measures its own work (``metered_node``). First it gets writes that amplify reads
(``hostile_amplifiers``), every route is read once, and small writes change all of it. Another node gets the largest
valid registrations. Then a third gets 100,000 instances. The search starts from
an ordinary request for each route (``hostile_routes``), draws others from a grammar (``hostile_grammar``), keeps those
that cost most time or memory, and changes them. ``--load`` is ``hostile_load``.

A "turn" is one iteration of the node's event loop. A "target" is one route with one method.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from benchmarks import hostile_load
from benchmarks.hostile_amplifiers import NAME, Write, amplifying_writes, bulk_writes, fan_out_writes
from benchmarks.hostile_grammar import Grammar, Hostile, body_of, from_example, head_of, target_of
from benchmarks.hostile_routes import NEW_SESSION, Example, Target, example_for, position_of
from benchmarks.metered_node import (
    ALLOCATED,
    ENVIRONMENT,
    LONGEST,
    LONGEST_WITH_ENTRIES,
    SETTLE_S,
    VARIABLE,
    WORK,
    Meter,
)
from benchmarks.registry_load import HOUR_MS
from benchmarks.report import as_text, machine
from benchmarks.scale_load import batches, items, write_all
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.process import ClusterError
from jepsen_lite.registry import REGISTER, instance

INSTANCES = 50_000
"""In one service, and as many in services of ten."""
TURN_MS_MAX = 50.0
"""No read may hold the event loop for longer."""
WRITE_TURN_MS_MAX = 150.0
"""Limit on how long a searched write may block the event loop, not counting the time to apply its log entry. It is
higher than for reads because the body is decoded in one step."""
PAUSE_MS_MAX = 1_000.0
"""Limit on an event-loop iteration, including applying log entries. Members tolerate this without an election."""
PEAK_BYTES_MAX = 128 * 1024 * 1024
"""No request may take more memory: it is one client's share of ``held_bytes_max``."""
READ_S = 3.0
"""Time after which the client leaves a response that is still being streamed."""
ANSWER_S = 1.0
"""Read timeout after which the client disconnects, for example from a long poll."""
KEPT = 3
"""Number of worst requests that are kept for further mutation, per target and cost metric."""
REPEATS = 3
KEPT_BYTES_SHOWN = 100_000
PROMISING = 10
"""Number of targets, those with the longest turns so far, that are tried four times as often as the rest."""
WEBSOCKET_BYTES_MAX = 1_000_000
ARGUMENTS = (
    *("--log-level", "error", "--no-rate-limiting", "--consul"),
    *("--held-bytes-max", str(256 * 1024 * 1024)),  # the default depends on the machine
    *("--default-ttl-ms", str(HOUR_MS), "--snake-ttl-ms", str(HOUR_MS), "--java-registry-ttl-ms", str(HOUR_MS)),
)
"""Node flags. TTLs are long because the cost of an expiry would be attributed to the request being measured."""


class Cost(NamedTuple):
    """What one request cost the node."""

    work_ms: float
    turn_ms: float
    """Duration of the longest event-loop iteration, not counting the time to apply log entries."""
    pause_ms: float
    """Duration of the longest event-loop iteration, including the time to apply log entries."""
    peak_bytes: int
    """By how much the resident memory rose."""
    kept_bytes: int
    """Memory that remained allocated after the request."""
    sent_bytes: int
    answer: str
    """HTTP status; ``none`` if there was none in time."""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """The worst that was found for one target."""

    name: str
    method: str
    writes: bool
    tried: int
    work_ms: float
    turn_ms: float
    pause_ms: float
    peak_bytes: int
    sent_bytes: int
    answer: str
    request: str
    once_ms: float
    """The longest turn in the whole search, even if repeating the request did not reproduce it."""
    kept_bytes: int
    """Memory retained by the request ``keeping``. Large values are averaged over repetitions with fresh strings."""
    keeping: str
    """The request that leaves most memory."""
    failing: str | None
    """A request that got status 500."""
    is_bulk: bool = False
    """One of ``bulk_writes``. They exceed ``WRITE_TURN_MS_MAX`` at times, so only their whole pause is bounded."""

    @property
    def is_within_bounds(self) -> bool:
        if self.failing is not None:
            return False
        turn_ms_max = WRITE_TURN_MS_MAX if self.writes else TURN_MS_MAX
        if self.is_bulk:
            turn_ms_max = PAUSE_MS_MAX
        return self.turn_ms <= turn_ms_max and self.pause_ms <= PAUSE_MS_MAX and self.peak_bytes <= PEAK_BYTES_MAX


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    machine: str
    seconds: float
    seed: int
    rows: list[Row]


@click.command()
@click.option("--seconds", type=click.FloatRange(1), default=60.0, show_default=True, help="Time to search or load.")
@click.option("--seed", type=int, default=None, help="Start of the random numbers. Default: the time.")
@click.option("--only", default="", help="Search only routes whose name or path contains this text.")
@click.option("--load", is_flag=True, help="Measure what honest clients notice of hostile ones instead.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def main(seconds: float, seed: int | None, only: str, load: bool, as_json: bool) -> None:
    """Search for the costliest request of each endpoint. Exit code 1 if one exceeds a bound."""
    try:
        if load:
            figures = hostile_load.measure(seconds)
            print(as_text(figures) if as_json else hostile_load.shown(figures))
            sys.exit(0 if figures.kept else 1)
        findings = search(seconds, int(time.time()) if seed is None else seed, only)
    except (BenchmarkError, ClusterError, OSError) as exc:
        raise click.ClickException(str(exc)) from exc
    print(as_text(findings) if as_json else shown(findings))
    if not all(row.is_within_bounds for row in findings.rows):
        sys.exit(1)


def search(seconds: float, seed: int, only: str = "") -> Findings:
    """Start the nodes, measure, and remove everything again. Raises ``BenchmarkError``, ``ClusterError``."""
    with scratch("hostile") as directory:
        about, rng = machine(directory, "one node and one client"), random.Random(seed)
        with _metered(directory / "amplified") as (_, probe):
            rows = _amplified(probe, _targets(probe, only), rng)
        rows += measure_bulk_writes(directory / "bulk", only, rng)
        with _metered(directory / "large") as (cluster, probe):
            _fill(cluster)
            probe.meter.settled()
            rows += _search(probe, _targets(probe, only), seconds, rng)
    rows.sort(key=lambda row: (row.is_within_bounds, -row.pause_ms))
    return Findings(machine=about, seconds=seconds, seed=seed, rows=rows)


@contextlib.contextmanager
def _metered(directory: Path, *flags: str) -> Iterator[tuple[Cluster, Probe]]:
    directory.mkdir()
    meter = Meter(directory / "meter")
    command = [sys.executable, "-m", "benchmarks.metered_node"]
    environment = ENVIRONMENT | {VARIABLE: str(directory / "meter")}
    with Cluster(
        directory, size=1, command=command, arguments=(*ARGUMENTS, *flags), environment=environment
    ) as cluster:
        token = (cluster.data_dir("n1") / "admin-token").read_text().strip()
        yield cluster, Probe(meter, cluster.addresses["n1"].http_port, cluster.nodes["n1"].pid, token)


def _targets(probe: Probe, only: str) -> list[Target]:
    targets = [target for target in probe.meter.targets() if only in target.name or only in target.route]
    if not targets:
        raise BenchmarkError("--only: no route has this in its name or path")
    return targets


def _amplified(probe: Probe, targets: Sequence[Target], rng: random.Random) -> list[Row]:
    """Make the amplifying writes, the ordinary request of every route that reads, and the writes that fan out."""
    for write in amplifying_writes():
        probe.prepare(write.method, _as_request(write))
    probe.meter.settled()
    rows = []
    for target in targets:
        if not target.writes:
            hunt = _Hunt(target, probe, rng, NAME)
            hunt.step()
            rows.append(hunt.row())
    for write in fan_out_writes():
        hunt = _Hunt(Target(write.path, write.method, write.path, [write.path], writes=True), probe, rng, NAME)
        hunt.attempt(_as_request(write))
        rows.append(hunt.row(repeats=0))  # a repetition would change nothing
    return rows


def measure_bulk_writes(directory: Path, only: str, rng: random.Random) -> list[Row]:
    """Measure the largest valid writes, on a separate node because their health checks would distort other figures."""
    (port,) = free_ports(1)
    writes = list(bulk_writes(port))
    if not any(only in write.path for _, write in writes):
        return []
    rows = []
    with _metered(directory, f"--check-networks={HOST}", "--request-timeout-ms=30000") as (_, probe):
        for name, write in writes:
            target = Target(name, write.method, f"{write.path} ({name})", [write.path], writes=True)
            hunt = _Hunt(target, probe, rng, NAME)
            hunt.attempt(_as_request(write), answer_s=SETTLE_S)
            rows.append(msgspec.structs.replace(hunt.row(repeats=0), is_bulk=True))
            if rows[-1].answer != "200":
                raise BenchmarkError(f"the node did not accept the bulk write '{name}': {rows[-1].answer}")
    return rows


def _as_request(write: Write) -> Hostile:
    return Hostile(path=write.path, body=msgspec.json.encode(write.body).decode())


def _fill(cluster: Cluster) -> None:
    large = [instance("big", f"i{number}", {"Weight": "5"}, ttl_ms=HOUR_MS) for number in range(INSTANCES)]
    asyncio.run(write_all(cluster, "n1", REGISTER, batches(items(0, INSTANCES) + large)))


def _search(probe: Probe, targets: Sequence[Target], seconds: float, rng: random.Random) -> list[Row]:
    hunts = [_Hunt(target, probe, rng, "big") for target in sorted(targets, key=position_of)]
    for hunt in hunts:  # every route is tried once, however slow the machine is
        hunt.step()
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        hunts.sort(key=lambda hunt: -hunt.worst_ms)
        for hunt in (*hunts, *hunts[:PROMISING] * 3):
            if time.monotonic() < deadline:
                hunt.step()
    return [hunt.row() for hunt in hunts]


_Tried = tuple[Cost, Hostile]


def _turn(tried: _Tried) -> float:
    return tried[0].turn_ms


def _pause(tried: _Tried) -> float:
    return tried[0].pause_ms


def _peak(tried: _Tried) -> float:
    return tried[0].peak_bytes


def _work(tried: _Tried) -> float:
    return tried[0].work_ms


def _memory(tried: _Tried) -> float:
    return tried[0].kept_bytes


class _Hunt:
    """The search for one target."""

    def __init__(self, target: Target, probe: Probe, rng: random.Random, name: str) -> None:
        """``name``: the service, node or key that its requests are about."""
        self._target = target
        self._name = name
        self._probe = probe
        self._rng = rng
        self._grammar = Grammar(rng)
        self._tried = 0
        self._best: list[_Tried] = []
        self._failing: Hostile | None = None

    def step(self) -> None:
        """Try one more request."""
        path, method, draw = self._rng.choice(self._target.paths), self._target.method, self._rng.random()
        ordinary = from_example(path, example_for(self._target) or Example(), self._name)
        if not self._best:
            request = ordinary
        elif draw < 0.5:
            request = self._grammar.changed(self._rng.choice(self._best)[1])
        elif draw < 0.8:
            request = self._grammar.changed(self._grammar.changed(ordinary))
        else:
            path = ordinary.path
            request = (
                self._grammar.message(path)
                if method == "WS"
                else self._grammar.request(path, has_body=method in ("POST", "PUT"))
            )
        self.attempt(request)

    def attempt(self, request: Hostile, answer_s: float = ANSWER_S) -> None:
        """Measure ``request``, and keep it if it is among the worst."""
        self._tried += 1
        cost = self._probe.cost(self._target.method, request, answer_s)
        if cost.answer == "500":
            self._failing = request
        known = [*self._best, (cost, request)]
        worst = [
            found
            for measure in (_turn, _pause, _work, _peak, _memory)
            for found in sorted(known, key=measure, reverse=True)[:KEPT]
        ]
        self._best = list({id(found): found for found in worst}.values())

    @property
    def worst_ms(self) -> float:
        """The longest turn so far."""
        return max(map(_turn, self._best), default=0.0)

    def row(self, repeats: int = REPEATS) -> Row:
        """Build the result row. The worst requests are measured again to rule out one-off noise."""
        method = self._target.method
        (slow, slowest), (kept, keeping) = max(self._best, key=_turn), max(self._best, key=_memory)
        for _ in range(repeats):
            if slow.turn_ms > (WRITE_TURN_MS_MAX if self._target.writes else TURN_MS_MAX):
                slow = min(slow, self._probe.cost(method, slowest), key=lambda cost: cost.turn_ms)
        kept_bytes = kept.kept_bytes
        if self._tried > 1 and kept_bytes > KEPT_BYTES_SHOWN:
            kept_bytes = sum(self._probe.cost(method, keeping).kept_bytes for _ in range(REPEATS)) // REPEATS
        return Row(
            name=self._target.route.replace("$", self._name),
            method=method,
            writes=self._target.writes,
            pause_ms=max(map(_pause, self._best)),
            peak_bytes=int(max(map(_peak, self._best))),
            tried=self._tried,
            work_ms=slow.work_ms,
            turn_ms=slow.turn_ms,
            sent_bytes=slow.sent_bytes,
            answer=slow.answer,
            once_ms=self.worst_ms,
            request=str(slowest),
            kept_bytes=kept_bytes,
            keeping=str(keeping),
            failing=None if self._failing is None else str(self._failing),
        )


class Probe:
    """Sends single requests to a metered node."""

    def __init__(self, meter: Meter, port: int, pid: int, token: str) -> None:
        self.meter = meter
        self._process = Path(f"/proc/{pid}")
        self._token = token
        self._port = port
        self._sent = 0
        self._session = ""
        created = self.prepare("POST", Hostile(path="/api/sessions/create", body=NEW_SESSION.decode()))
        self._session = msgspec.json.decode(created)["session"]["id"]

    def prepare(self, method: str, request: Hostile) -> bytes:
        """Send a request without measuring it, and return its response's body. Raises ``BenchmarkError``."""
        with socket.create_connection((HOST, self._port), timeout=SETTLE_S) as connection:
            connection.sendall(_http(method, request, "", self._token, self._session))
            head, _, body = b"".join(iter(lambda: connection.recv(1 << 20), b"")).partition(b"\r\n\r\n")
        if head[9:12] != b"200":
            raise BenchmarkError(f"{request.path}: {head[9:12].decode()} {body[:300]!r}")
        return body

    def cost(self, method: str, request: Hostile, answer_s: float = ANSWER_S) -> Cost:
        """Send ``request`` on a connection of its own, and wait until the node has nothing to do."""
        self._sent += 1
        salt = f"u{self._sent}"
        data = _websocket(request, salt) if method == "WS" else _http(method, request, salt, self._token, self._session)
        numbers = self.meter.numbers
        numbers[LONGEST] = numbers[LONGEST_WITH_ENTRIES] = 0.0
        (self._process / "clear_refs").write_text("5")  # resets the peak of the resident memory; see proc(5)
        resident_bytes = self._peak_bytes()
        work_s, allocated = numbers[WORK], numbers[ALLOCATED]
        answer = self._exchange(data, answer_s)
        self.meter.settled()
        return Cost(
            work_ms=1000 * (numbers[WORK] - work_s),
            turn_ms=1000 * numbers[LONGEST],
            pause_ms=1000 * numbers[LONGEST_WITH_ENTRIES],
            peak_bytes=self._peak_bytes() - resident_bytes,
            kept_bytes=int(numbers[ALLOCATED] - allocated),
            sent_bytes=len(data),
            answer=answer,
        )

    def _peak_bytes(self) -> int:
        return 1024 * int((self._process / "status").read_text().partition("VmHWM:")[2].split()[0])

    def _exchange(self, data: bytes, answer_s: float) -> str:
        """The status of the answer, which is read to its end or for ``READ_S``."""
        head, deadline = b"", time.monotonic() + READ_S
        with socket.create_connection((HOST, self._port), timeout=answer_s) as connection:
            with contextlib.suppress(OSError):  # cut, or no answer in time
                connection.sendall(data)
                head = connection.recv(65_536)
                while (more := connection.recv(1 << 20)) and time.monotonic() < deadline:
                    head += more[: 65_536 - len(head)]
        # Consul's keys and sessions refuse many requests with a 500 in plain text. Only a crash is a failure there.
        if head[9:12] == b"500" and b"content-type: text/plain" in head and b"internal error" not in head:
            return "refused"
        if head[9:12] == b"200" and (b'"status":"fail"' in head or b'"status":"partial_fail"' in head):
            return "refused"
        return head[9:12].decode("latin-1") or "none"


def _http(method: str, request: Hostile, salt: str, token: str, session: str) -> bytes:
    body = body_of(request, salt, session=session)
    lines = [f"{method} {target_of(request, salt, session)} HTTP/1.1", f"host: {HOST}", "connection: close"]
    lines += [f"authorization: Bearer {token}", "x-artemis-replication: 1"]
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
    """The findings as a table: those beyond a bound, and then by their longest pause."""
    lines = [
        findings.machine,
        f"{findings.seconds:g} s, seed {findings.seed}; CPU time of the event loop's thread; ! is beyond a bound",
        "",
        f"  {'route':<60}{'tried':>6}{'turn ms':>9}{'once':>7}{'pause ms':>9}{'work ms':>9}{'sent kB':>9}{'status':>7}"
        f"{'peak MB':>9}{'kept kB':>9}  request",
    ]
    for row in findings.rows:
        lines.append(
            f"{' ' if row.is_within_bounds else '!'} {row.method + ' ' + row.name:<60}{row.tried:>6}{row.turn_ms:>9.1f}"
            f"{row.once_ms:>7.1f}{row.pause_ms:>9.1f}{row.work_ms:>9.1f}{row.sent_bytes / 1000:>9.1f}{row.answer:>7}"
            f"{row.peak_bytes / 1e6:>9.1f}{row.kept_bytes / 1000:>9.1f}  {row.request[:400]}"
        )
        if row.tried > 1 and row.kept_bytes > KEPT_BYTES_SHOWN:
            lines.append(f"{'':<138}kept by {row.keeping[:400]}")
        if row.failing is not None:
            lines.append(f"{'':<138}status 500 for {row.failing[:400]}")
    return "\n".join(lines)

"""``python -m benchmarks handling``: what a request costs the event loop of a node, without network, disk and peers.

Request bytes are fed directly to the server's HTTP protocol, and responses are discarded. The whole application runs on
an in-memory registry, which completes read barriers and proposals in the next event-loop iteration to mimic a cluster's
asynchrony. Each figure is the minimum of several rounds, in microseconds of CPU time per request.

``--against COMMIT`` measures that commit of this repository too. Each version runs in a process of its own, and their
rounds alternate, so that both meet the same load on the machine. The ratio is the median over the pairs of rounds. On a
busy machine the server's scheduler counts preemption as the client's work and throttles the client, which adds cost.
``--cpu-clock`` prevents this in both versions, but that clock is slower to read.

Instructions are free of noise: ``valgrind --tool=callgrind python -m benchmarks handling --only heartbeat --rounds 1``.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import orjson
import uvloop
from uvicorn.server import ServerState

from artemis.access.actor import Actor
from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.interpreter import GC_THRESHOLDS
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.request_age import RequestAgeTracker
from artemis.client.testing import _Node
from artemis.deduplication import RequestId
from artemis.outcomes import Outcome
from artemis.part import Command

CONNECTIONS = 32
INSTANCES = 10
PORT = 8080
ROOT = Path(__file__).resolve().parents[1]

WORKER = """
import asyncio, gc, os, sys, time, uvloop
import artemis
from benchmarks import handling
assert artemis.__file__.startswith(os.getcwd()), artemis.__file__
if "--cpu-clock" in sys.argv:
    time.perf_counter = time.thread_time
gc.set_threshold(*handling.GC_THRESHOLDS)
for line in sys.stdin:
    name, number = line.split()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        print(runner.run(handling.measure(name, int(number), 1)), flush=True)
"""
"""Measures one round for each line of input, with the ``handling`` of the commit in its working directory."""


class LaterNode(_Node):
    """An in-memory node that completes all pending proposals and barriers in the next event-loop iteration."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: list[tuple[asyncio.Future[Any], Any]] = []

    def propose(  # type: ignore[override]
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        extension_ms_max: int = 0,
        address: str | None = None,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> asyncio.Future[Outcome]:
        return self._later(self._order(command, request, timeout_ms, address))

    def barrier(self, *, timeout_ms: int, extension_ms_max: int = 0) -> asyncio.Future[None]:  # type: ignore[override]
        return self._later(None)

    def _later(self, result: Any) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._tell)
        future = loop.create_future()
        self._waiting.append((future, result))
        return future

    def _tell(self) -> None:
        waiting, self._waiting = self._waiting, []
        for future, result in waiting:
            future.set_result(result)


class NoNetwork(asyncio.Transport):
    """A fake transport that passes each response to the callback ``answered``."""

    def __init__(self, port: int, answered: Callable[[bytes], None]) -> None:
        super().__init__({"sockname": ("127.0.0.1", PORT), "peername": ("127.0.0.1", port)})
        self._answered = answered

    def write(self, data: Any) -> None:
        self._answered(data)

    def is_closing(self) -> bool:
        return False

    def get_write_buffer_size(self) -> int:
        return 0


def post(path: str, body: object, *headers: str) -> bytes:
    """A request as a common client sends it."""
    content = orjson.dumps(body)
    lines = (
        f"POST /artemis/api/{path}.json HTTP/1.1",
        "Host: 127.0.0.1:8080",
        "User-Agent: benchmark/1.0",
        "Accept: application/json",
        "Content-Type: application/json",
        *headers,
        f"Content-Length: {len(content)}",
    )
    return "\r\n".join((*lines, "", "")).encode() + content


def instance(number: int) -> dict[str, object]:
    """An instance of the service that is looked up."""
    return {
        "regionId": "lab",
        "zoneId": "zone1",
        "serviceId": "orders",
        "instanceId": f"orders-{number}",
        "machineName": f"host-{number}",
        "ip": "10.0.0.1",
        "port": 8090,
        "protocol": "http",
        "url": "http://10.0.0.1:8090/orders",
        "healthCheckUrl": "http://10.0.0.1:8090/health",
        "status": "up",
        "metadata": {"weight": "5"},
    }


LOOK_UP = {"regionId": "lab", "zoneId": "zone1", "discoveryConfigs": [{"serviceId": "orders"}]}
REQUESTS: dict[str, Callable[[int], bytes]] = {
    "look-up": lambda _: post("discovery/lookup", LOOK_UP),
    "look-up-stale": lambda _: post("discovery/lookup", LOOK_UP, "x-artemis-consistency: stale"),
    "heartbeat": lambda number: post("registry/heartbeat", {"instances": [instance(number % INSTANCES)]}),
    "register": lambda number: post("registry/register", {"instances": [instance(number % INSTANCES)]}),
}


class Server:
    """One node's HTTP side with its connections."""

    def __init__(self) -> None:
        self.node = LaterNode()
        app = create_app(
            self.node,
            HttpSettings(rate_limits={"register": 10_000_000, "heartbeat": 10_000_000}),
            now_ms=lambda: int(time.time() * 1000),
        )
        self.config = uvicorn_config(
            app,
            connections_max=1000,
            keep_alive_s=60,
            shutdown_timeout_s=1,
            age_tracker=RequestAgeTracker(),
            clock=time.perf_counter,
            worked=time.thread_time,
        )
        self.config.load()
        self._left = 0
        self._failure = b""
        self._done = asyncio.Event()
        self._protocols = [self._connect(number) for number in range(CONNECTIONS)]

    async def serve(self, requests: list[bytes], number: int) -> None:
        """Answer ``number`` requests. Connection i sends ``requests[i]`` again and again."""
        self._left, self._requests = number, requests
        self._done.clear()
        for index in range(CONNECTIONS):
            self._send(index)
        await self._done.wait()
        if self._failure:
            raise click.ClickException(f"not a success: {self._failure!r}")

    def _connect(self, index: int) -> HttpProtocol:
        protocol = HttpProtocol(config=self.config, server_state=ServerState(), app_state={})

        def answered(data: bytes) -> None:
            is_success = b'"status":"success"' in data or b'"succeeded":true' in data
            if not data.startswith(b"HTTP/1.1 204") and not (data.startswith(b"HTTP/1.1 200") and is_success):
                self._failure = data
            self._left -= 1
            if self._left >= CONNECTIONS:
                asyncio.get_running_loop().call_soon(self._send, index)
            elif self._left == 0:
                self._done.set()

        protocol.connection_made(NoNetwork(40_000 + index, answered))
        return protocol

    def _send(self, index: int) -> None:
        self._protocols[index].data_received(self._requests[index])


async def measure(name: str, number: int, rounds: int) -> float:
    """Microseconds for one request."""
    server = Server()
    await server.serve([REQUESTS["register"](index) for index in range(CONNECTIONS)], 10 * CONNECTIONS)
    requests = [REQUESTS[name](index) for index in range(CONNECTIONS)]
    found = []
    for _ in range(rounds):
        gc.collect()
        began = time.thread_time()
        await server.serve(requests, number)
        found.append(time.thread_time() - began)
    return min(found) / number * 1e6


def start_worker(directory: Path | str, options: list[str]) -> subprocess.Popen[str]:
    """Start a ``WORKER`` on the source tree in ``directory``."""
    command = (sys.executable, "-c", WORKER, *options)
    return subprocess.Popen(command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def measure_in(worker: subprocess.Popen[str], name: str, number: int) -> float:
    """Microseconds for one request, in one round of ``worker``."""
    assert worker.stdout is not None
    print(name, number, file=worker.stdin, flush=True)
    line = worker.stdout.readline()
    if not line:
        raise click.ClickException("a measuring process has failed; its error is above")
    return float(line)


def compare(commit: str, names: list[str], number: int, rounds: int, cpu_clock: bool) -> dict[str, float]:
    """Print the cost of each request in ``commit`` and in the working tree. Returns the ratios."""
    archive = subprocess.run(("git", "archive", commit), cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise click.BadParameter(archive.stderr.decode().strip(), param_hint="--against")
    ratios, options = {}, ["--cpu-clock"] if cpu_clock else []
    with tempfile.TemporaryDirectory() as directory:
        # Not tarfile: it needs ``filter`` from Python 3.12 on, which the first releases of 3.11 do not know.
        subprocess.run(("tar", "-x"), cwd=directory, input=archive.stdout, check=True)
        with start_worker(directory, options) as theirs, start_worker(ROOT, options) as ours:
            print(f"{'':15} {commit:>9} {'this tree':>9} ratio")
            for name in names:
                pairs = [(measure_in(theirs, name, number), measure_in(ours, name, number)) for _ in range(rounds)]
                before, after = map(min, zip(*pairs, strict=True))
                ratios[name] = statistics.median(new / old for old, new in pairs)
                print(f"{name:15} {before:6.1f} µs {after:6.1f} µs {ratios[name]:5.2f}", flush=True)
    return ratios


@click.command()
@click.option("--only", type=click.Choice(list(REQUESTS)), help="One kind of request.")
@click.option("--requests", "number", type=click.IntRange(CONNECTIONS), default=5_000, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=15, show_default=True)
@click.option("--against", metavar="COMMIT", help="Measure this commit too, and print the ratios.")
@click.option("--ratio-max", type=float, default=1.1, show_default=True, help="With --against: fail above this ratio.")
@click.option("--cpu-clock", is_flag=True, help="With --against: schedule by CPU time. For busy machines.")
def main(only: str | None, number: int, rounds: int, against: str | None, ratio_max: float, cpu_clock: bool) -> None:
    """Measure what a request costs the event loop."""
    names = [only] if only else list(REQUESTS)
    if against is not None:
        ratios = compare(against, names, number, rounds, cpu_clock)
        slower = [name for name, ratio in ratios.items() if ratio > ratio_max]
        if slower:
            raise click.ClickException(f"more than {ratio_max:g} times the cost of {against}: {', '.join(slower)}")
        return
    gc.set_threshold(*GC_THRESHOLDS)
    for name in names:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            print(f"{name:15} {runner.run(measure(name, number, rounds)):6.1f} µs")

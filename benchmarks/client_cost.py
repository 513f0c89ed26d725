"""``python -m benchmarks client-cost``: what the Python client costs the application that uses it.

*Calls.* Each HTTP library calls three instances by name, and the same three directly, in alternating batches of GET
requests with distinct paths, one at a time. The instances are empty ASGI applications under uvicorn on loopback, so a
direct call is as cheap as it can be. CPU time is that of the calling process, and latency is the median of a batch.
Each overhead is the median over the pairs of batches, which other work on the machine disturbs little.

*Workers.* New processes import the client, register one instance, follow five services of ten instances, and stay idle.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import aiohttp
import click
import httpx
import msgspec
import requests

from artemis.client import ArtemisClient, AsyncArtemisClient, AsyncServiceTransport, Instance, ServiceTransport
from artemis.client.adapters.targets import with_target
from artemis.client.aiohttp import service_session
from artemis.client.requests import ServiceAdapter
from benchmarks.report import as_text, machine
from benchmarks.scratch import RESULTS, scratch
from jepsen_lite.cluster import Cluster
from jepsen_lite.process import ClusterError

INSTANCES = 3
FOLLOWED = [f"followed-{number}" for number in range(5)]
CALLS_PER_BATCH = 30
TIMEOUT_S = 30.0
INSTANCE_PROGRAM = """
import socket, sys, uvicorn

async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"2")]})
    await send({"type": "http.response.body", "body": b"ok"})

config = uvicorn.Config(app, lifespan="off", log_level="error")
uvicorn.Server(config).run([socket.socket(fileno=int(each)) for each in sys.argv[1:]])
"""

Get = Callable[[str], Awaitable[bytes]]
"""Requests a URL, and returns the body."""

_path_numbers = itertools.count()


class Batch(NamedTuple):
    """The cost of one call, in microseconds."""

    cpu_us: float
    latency_us: float


class Calls(msgspec.Struct, frozen=True, kw_only=True):
    library: str
    direct_cpu_us: float
    added_cpu_us: float
    added_cpu_percent: float
    added_cpu_quartiles: tuple[float, float]
    direct_latency_us: float
    added_latency_percent: float


class Worker(msgspec.Struct, frozen=True, kw_only=True):
    """The ``libraries`` are asyncio and httpx. Their part is included in the totals."""

    kind: str
    import_ms: float
    libraries_import_ms: float
    added_mb: float
    libraries_mb: float
    idle_cpu_percent: float


class Report(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    calls: list[Calls]
    workers: list[Worker]

    def table(self) -> str:
        lines = [
            self.about,
            "",
            "| | direct call, CPU | added CPU (quartiles) | direct call, latency | added latency |",
            "|---|---|---|---|---|",
        ]
        for row in self.calls:
            low, high = row.added_cpu_quartiles
            added = f"{row.added_cpu_us:.0f} µs, {row.added_cpu_percent:.1f} % ({low:.1f} to {high:.1f})"
            latency = f"{row.direct_latency_us:.0f} µs | {row.added_latency_percent:.1f} %"
            lines.append(f"| {row.library} | {row.direct_cpu_us:.0f} µs | {added} | {latency} |")
        lines += [
            "",
            "| worker | import, CPU (asyncio and httpx) | added memory (asyncio and httpx) | idle, share of a core |",
            "|---|---|---|---|",
        ]
        for each in self.workers:
            imports = f"{each.import_ms:.0f} ms ({each.libraries_import_ms:.0f})"
            memory = f"{each.added_mb:.0f} MiB ({each.libraries_mb:.0f})"
            lines.append(f"| {each.kind} | {imports} | {memory} | {each.idle_cpu_percent:.3f} % |")
        return "\n".join(lines)


@contextmanager
def instances() -> Iterator[list[str]]:
    """Run the instances in another process, and yield their URLs."""
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(INSTANCES)]
        descriptors = [each.fileno() for each in listeners]
        command = [sys.executable, "-c", INSTANCE_PROGRAM, *map(str, descriptors)]
        process = stack.enter_context(subprocess.Popen(command, pass_fds=descriptors))
        stack.callback(process.kill)
        yield [f"http://127.0.0.1:{each.getsockname()[1]}" for each in listeners]


def get_with(session: Any) -> Get:
    """Return the function that sends a GET through a session of any of the libraries."""

    async def blocking(url: str) -> bytes:
        return bytes(session.get(url, timeout=TIMEOUT_S).content)

    async def with_async_httpx(url: str) -> bytes:
        return bytes((await session.get(url, timeout=TIMEOUT_S)).content)

    async def with_aiohttp(url: str) -> bytes:
        async with session.get(url) as response:  # its default timeouts are not infinite
            return bytes(await response.read())

    if isinstance(session, aiohttp.ClientSession):
        return with_aiohttp
    return with_async_httpx if isinstance(session, httpx.AsyncClient) else blocking


async def run_batch(get: Get, bases: Sequence[str]) -> Batch:
    urls = [f"{bases[number % len(bases)]}/api/orders/{next(_path_numbers)}" for number in range(CALLS_PER_BATCH)]
    latencies = []
    cpu_before = time.process_time()
    for url in urls:
        began = time.perf_counter()
        if await get(url) != b"ok":
            raise click.ClickException(f"{url}: unexpected response")
        latencies.append(time.perf_counter() - began)
    cpu_s = time.process_time() - cpu_before
    return Batch(1e6 * cpu_s / len(urls), 1e6 * statistics.median(latencies))


async def compare(library: str, direct: Get, by_name: Get, urls: Sequence[str], rounds: int) -> Calls:
    """Run ``rounds`` pairs of batches, after one that opens the connections. The two sides take turns to go first."""
    pairs: list[tuple[Batch, Batch]] = []
    for number in range(rounds + 1):
        if number % 2:
            plain = await run_batch(direct, urls)
            named = await run_batch(by_name, ["http://orders"])
        else:
            named = await run_batch(by_name, ["http://orders"])
            plain = await run_batch(direct, urls)
        if number:
            pairs.append((plain, named))
    low, median, high = statistics.quantiles(100 * (named.cpu_us / plain.cpu_us - 1) for plain, named in pairs)
    latency_ratio = statistics.median(named.latency_us / plain.latency_us for plain, named in pairs)
    return Calls(
        library=library,
        direct_cpu_us=statistics.median(plain.cpu_us for plain, _ in pairs),
        added_cpu_us=statistics.median(named.cpu_us - plain.cpu_us for plain, named in pairs),
        added_cpu_percent=median,
        added_cpu_quartiles=(low, high),
        direct_latency_us=statistics.median(plain.latency_us for plain, _ in pairs),
        added_latency_percent=100 * (latency_ratio - 1),
    )


def requests_sessions(stack: AsyncExitStack, client: ArtemisClient, *, trust_env: bool) -> tuple[Any, Any]:
    """Return a plain session and one that calls by name.

    With ``trust_env``, the default of requests, each call searches the environment, whose size then affects its cost.
    """
    direct = stack.enter_context(requests.Session())
    by_name = stack.enter_context(requests.Session())
    by_name.mount("http://", ServiceAdapter(client))
    direct.trust_env = by_name.trust_env = trust_env
    return direct, by_name


async def measure_calls(node: str, urls: Sequence[str], rounds: int) -> list[Calls]:
    async with AsyncExitStack() as stack:
        client = stack.enter_context(ArtemisClient([node]))
        async_client = await stack.enter_async_context(AsyncArtemisClient([node]))
        sessions = {
            "httpx": (
                stack.enter_context(httpx.Client(trust_env=False)),
                stack.enter_context(httpx.Client(transport=ServiceTransport(client))),
            ),
            "httpx, asyncio": (
                await stack.enter_async_context(httpx.AsyncClient(trust_env=False)),
                await stack.enter_async_context(httpx.AsyncClient(transport=AsyncServiceTransport(async_client))),
            ),
            "requests": requests_sessions(stack, client, trust_env=True),
            "requests, trust_env=False": requests_sessions(stack, client, trust_env=False),
            "aiohttp": (
                await stack.enter_async_context(aiohttp.ClientSession()),
                await stack.enter_async_context(service_session(async_client)),
            ),
        }
        return [
            await compare(library, get_with(direct), get_with(by_name), urls, rounds)
            for library, (direct, by_name) in sessions.items()
        ]


def measure_worker(kind: str, node: str, idle_s: float, bytecode: Path) -> Worker:
    environment = os.environ | {"PYTHONPYCACHEPREFIX": str(bytecode), "PYTHONDONTWRITEBYTECODE": ""}

    def run(seconds: float) -> Worker:
        command = [sys.executable, "-m", "benchmarks.client_worker", kind, node, str(seconds), *FOLLOWED]
        return msgspec.json.decode(subprocess.check_output(command, env=environment), type=Worker)

    # The first process compiles the modules, which the median leaves out.
    starts = [run(0.001) for _ in range(5)]
    return msgspec.structs.replace(
        run(idle_s),
        import_ms=statistics.median(each.import_ms for each in starts),
        libraries_import_ms=statistics.median(each.libraries_import_ms for each in starts),
    )


def register(client: ArtemisClient, urls: Sequence[str]) -> None:
    # As the server adapters register them, so that each call carries the target header.
    listeners = [(url.hostname, url.port) for url in map(urlsplit, urls)]
    called = [with_target(Instance(service_id="orders", instance_id=url, url=url), listeners) for url in urls]
    followed = [
        Instance(service_id=service, instance_id=str(number), url=f"http://127.0.0.1:{9000 + number}/")
        for service in FOLLOWED
        for number in range(10)
    ]
    client.register_all(called + followed)


@click.command()
@click.option("--rounds", type=click.IntRange(2), default=300, show_default=True, help="Pairs of batches.")
@click.option("--idle", type=click.FloatRange(0.1), default=60.0, show_default=True, help="Idle seconds of a worker.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the tables.")
def main(rounds: int, idle: float, as_json: bool) -> None:
    """Measure what calling by name adds to a direct call, and a worker's import time, memory and idle CPU."""
    try:
        with scratch("client-cost") as directory, Cluster(directory / "node", size=1) as cluster, instances() as urls:
            about = machine(RESULTS, "one call at a time")
            node = cluster.addresses["n1"].url
            with ArtemisClient([node]) as owner:
                register(owner, urls)
                calls = asyncio.run(measure_calls(node, urls, rounds))
                workers = [measure_worker(kind, node, idle, directory / "bytecode") for kind in ("blocking", "asyncio")]
    except ClusterError as exc:
        raise click.ClickException(str(exc)) from exc
    report = Report(about=about, calls=calls, workers=workers)
    print(as_text(report) if as_json else report.table())

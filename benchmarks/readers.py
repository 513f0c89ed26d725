"""``python -m benchmarks readers``: what the table of recent readers adds to the cheapest lookup.

The table (``RecentReaders``) records which clients read which services. wrk sends stale lookups of 1,000 services over
loopback to the server of ``benchmarks.handling``, while the table is switched on and off every 50 ms. With longer
samples or two processes, noise would exceed the table's cost. The CPU time is that of the server's thread, including
the kernel's.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import click
import uvloop
from uvicorn.server import ServerState

from artemis.api.http import readers
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.interpreter import GC_THRESHOLDS
from benchmarks import wrk
from benchmarks.handling import CONNECTIONS, INSTANCES, LOOK_UP, Server, instance, post
from benchmarks.scratch import scratch

SERVICES = 32 * CONNECTIONS
SAMPLE_S = 0.05
RATIO_MAX = 1.03
SCRIPT = """
local count = 0
function request()
  count = count + 1
  return string.format(%a, count %% %d)
end
"""


async def measure(script: Path, pairs: int) -> tuple[float, float]:
    """Return the CPU µs of a lookup without the table, and the median ratio of the cost with and without it."""
    server = Server()
    for first in range(0, SERVICES, CONNECTIONS):
        await server.serve([_registration(first + offset) for offset in range(CONNECTIONS)], CONNECTIONS)
    state = ServerState()
    listener = await asyncio.get_running_loop().create_server(
        lambda: HttpProtocol(config=server.config, server_state=state, app_state={}), "127.0.0.1", 0
    )

    async def sample(record: object) -> float:
        with patch.object(readers.RecentReaders, "record", record):
            began, served = time.thread_time(), state.total_requests
            await asyncio.sleep(SAMPLE_S)
            return 1e6 * (time.thread_time() - began) / max(1, state.total_requests - served)

    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    command = ("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{pairs + 10}s", "-s", script, url)
    load = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
    try:
        with patch.object(readers.RecentReaders, "record") as record:
            await asyncio.sleep(1)  # fills the caches
        if not record.called:
            raise click.ClickException("no lookup has succeeded")
        record.reset_mock()
        samples = [(await sample(_ignore_read), await sample(readers.RecentReaders.record)) for _ in range(pairs)]
    finally:
        if load.returncode is None:  # asyncio refuses to signal a process that has exited
            load.terminate()
        await load.wait()
        listener.close()
    return statistics.median(off for off, _ in samples), statistics.median(on / off for off, on in samples)


def _registration(number: int) -> bytes:
    instances = [{**instance(index), "serviceId": f"{number:04}"} for index in range(INSTANCES)]
    return post("registry/register", {"instances": instances})


def _ignore_read(table: object, request: object, protocol: object, services: object) -> None:
    pass


@click.command()
@click.option("--pairs", type=click.IntRange(1), default=400, show_default=True, help="Pairs of samples for each row.")
def main(pairs: int) -> None:
    """Measure the table of recent readers, and fail if it adds 3 % or more to a lookup."""
    try:
        wrk.require()
    except wrk.BenchmarkError as exc:
        raise click.ClickException(str(exc)) from exc
    gc.set_threshold(*GC_THRESHOLDS)
    # The placeholder is as long as the number that replaces it, so the content length stays correct.
    body = {**LOOK_UP, "discoveryConfigs": [{"serviceId": "%04d"}]}
    lookup = post("discovery/lookup", body, "x-artemis-consistency: stale").decode()
    worst = 0.0
    with scratch("readers") as directory:
        script = directory / "lookups.lua"
        script.write_text(SCRIPT % (lookup, SERVICES))
        for name, bytes_max in {"known readers": readers.BYTES_MAX, "new readers, table full": 0}.items():
            # Make the table store its reads in every sample. If only some samples did, the median would hide that cost.
            with patch.multiple(readers, BYTES_MAX=bytes_max, SLOT_S=SAMPLE_S):
                cpu_us, ratio = uvloop.run(measure(script, pairs))
            print(f"{name:24} {cpu_us:5.0f} µs {ratio - 1:+.1%}", flush=True)
            worst = max(worst, ratio)
    if worst >= RATIO_MAX:
        raise click.ClickException(f"the table adds {worst - 1:.1%} to a lookup")

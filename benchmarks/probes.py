"""``python -m benchmarks probes``: the processor time of one probe, without a cluster.

This process stands in for a node, and assigns checks to a real probing process. The run is short, so it counts first
probes, which make full TLS handshakes, apart from later ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import click
import trustme
from msgspec.structs import replace

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.messages import Assign, Observation
from artemis.api.jobs.checks.process import ProbingProcess
from artemis.api.service.checks.results import PASS
from benchmarks.check_servers import healthy_server
from benchmarks.checks import KINDS, PORTS, WITH_TLS
from benchmarks.node_facts import processor_us
from benchmarks.scratch import scratch
from jepsen_lite.cluster import HOST

INTERVAL_MS, TIMEOUT_MS = 4_000, 1_000


@click.command()
@click.option("--kind", "kinds", type=click.Choice(list(KINDS)), multiple=True, help="[default: all]")
@click.option("--rate", type=click.IntRange(10, 3_000), default=333, show_default=True, help="Probes per second.")
def main(kinds: Sequence[str], rate: int) -> None:
    """Measure the processor time of a probe."""
    with scratch("probes") as directory:
        ca, certificate = trustme.CA(), directory / "server.pem"
        ca.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(certificate)
        print(f"{'ms per probe':<12}{'first':>8}{'later':>8}")
        for kind in kinds or KINDS:
            is_grpc, tls = KINDS[kind]["type"] == "grpc", kind in WITH_TLS
            with healthy_server(PORTS, is_grpc=is_grpc, certificate=certificate if tls else None) as server:
                target = CheckTarget(type="grpc" if is_grpc else "http", host=HOST, is_name=False, port=0, tls=tls)
                targets = [replace(target, port=port, timeout_ms=TIMEOUT_MS) for port in server.ports]
                first_ms, later_ms = asyncio.run(_measure(targets, ca.cert_pem.bytes().decode(), rate))
            print(f"{kind:<12}{first_ms:>8.2f}{later_ms:>8.2f}")


async def _measure(targets: Sequence[CheckTarget], ca_pem: str, rate: int) -> list[float]:
    """Return the milliseconds per probe in the first interval, and in the next one."""
    observations: asyncio.Queue[Observation] = asyncio.Queue()
    process = ProbingProcess()
    process.on_observation = observations.put_nowait
    process.configure([HOST], ca_pem)
    running = asyncio.create_task(process.run())
    try:
        await process.probe(replace(targets[0], timeout_ms=30_000))  # waits until both processes have started
        assert process.child._process is not None
        pid, checks, costs_ms = process.child._process.pid, rate * INTERVAL_MS // 1000, []
        process.send([Assign(n, n, targets[n % len(targets)], INTERVAL_MS, True, False) for n in range(checks)])
        for probes in (checks, checks):
            before_us = processor_us(pid)
            for _ in range(probes):
                observation = await asyncio.wait_for(observations.get(), 30)
                if observation.result not in (PASS, None):
                    raise click.ClickException(f"a probe has failed: {observation.result}")
            costs_ms.append((processor_us(pid) - before_us) / probes / 1000)
        return costs_ms
    finally:
        running.cancel()
        await asyncio.wait([running])

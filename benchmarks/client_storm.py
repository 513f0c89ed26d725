"""``python -m benchmarks client-storm``: do Python clients keep their leases if the leader of a busy machine dies?

Each client has its own TLS connections and threads, registers one instance, and follows one service. Processes that
spin compete with nodes and clients for the cores.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple

import click

from artemis.client import ArtemisClient, Instance, InstanceVersion, RetryPolicy
from benchmarks.report import latency, machine
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster

CLIENTS_PER_PROCESS = 30
SERVICE_SIZE = 10
SAMPLE_S = 0.1
TIMEOUT_S = 60.0

_FORK = multiprocessing.get_context("fork")

Connect = Callable[..., ArtemisClient]


class ClientResult(NamedTuple):
    """What one client saw."""

    losses: int
    """Calls of ``on_lease_lost``."""
    longest_gap_s: float
    """The highest age of its last acknowledged renewal. At one TTL, the client reports a loss."""


@click.command()
@click.option("--clients", type=click.IntRange(1, 3_000), default=300, show_default=True)
@click.option("--ttl", "ttls", type=click.IntRange(1, 600), multiple=True, default=(20,), help="[default: 20 s]")
@click.option("--busy", type=click.IntRange(0, 64), default=8, show_default=True, help="Processes that spin.")
def main(clients: int, ttls: tuple[int, ...], busy: int) -> None:
    """Kill the leader under Python clients with TLS, and count the leases that they lose."""
    logging.disable(logging.WARNING)  # every client logs the outage
    with scratch("client-storm") as directory:
        click.echo(machine(directory, f"{clients} Python clients with TLS, and {busy} busy processes"))
        click.echo("\n| TTL, s | losses reported | leases expired | longest time without a renewal, p50 / worst, s |")
        click.echo("|---|---|---|---|")
        for ttl_s in ttls:
            # In a real fleet each client has its own address.
            arguments = ["--client-percent-exempt", HOST]
            with Cluster(directory / str(ttl_s), arguments=arguments, secure=True) as cluster:
                results, expired = kill_leader(cluster, clients, ttl_s, busy)
            losses, gaps = sum(each.losses for each in results), latency([each.longest_gap_s for each in results])
            click.echo(f"| {ttl_s} | {losses} | {expired} | {gaps.p50 / 1000:.1f} / {gaps.worst / 1000:.1f} |")


def kill_leader(cluster: Cluster, clients: int, ttl_s: int, busy: int) -> tuple[list[ClientResult], int]:
    """Return the result of each client, and the number of leases that expired in the registry."""
    nodes = [f"https://{HOST}:{address.http_port}" for address in cluster.addresses.values()]
    authority = str(cluster.directory / "n1-ca.pem")
    connect = partial(ArtemisClient, nodes, verify=authority, headers=cluster.credentials, default_ttl_ms=1000 * ttl_s)
    numbers = range(clients)
    with ExitStack() as stack:
        pipes = []
        for first in numbers[::CLIENTS_PER_PROCESS]:
            group = numbers[first : first + CLIENTS_PER_PROCESS]
            pipes.append(pipe := stack.enter_context(_process(partial(_run_clients, connect, group))))
            _receive(pipe)  # start the processes one at a time, because startup load is not being measured
        before = _versions(connect, numbers)
        if len(before) != clients:
            raise BenchmarkError(f"only {len(before)} of {clients} clients are registered")
        with ExitStack() as load:
            for _ in range(busy):
                load.enter_context(_process(_spin))
            time.sleep(ttl_s / 3)
            cluster.kill(cluster.leader())
            time.sleep(1.5 * ttl_s + 5)
        expired = len(before.items() - _versions(connect, numbers).items())
        for pipe in pipes:
            pipe.send(None)
        return [result for pipe in pipes for result in _receive(pipe)], expired


@contextmanager
def _process(work: Callable[[Connection], None]) -> Iterator[Connection]:
    """Run ``work`` in a child process, which gets the other end of the pipe."""
    near, far = _FORK.Pipe()

    def run() -> None:
        near.close()  # so that the child sees EOF when the parent exits
        os.setsid()  # Linux divides CPU time among sessions, so use a separate session, as each node does
        work(far)

    process = _FORK.Process(target=run)
    process.start()
    far.close()
    try:
        yield near
    finally:
        process.kill()
        process.join()
        near.close()


def _receive(pipe: Connection) -> list[ClientResult]:
    if not pipe.poll(TIMEOUT_S):
        raise BenchmarkError(f"a process of clients did not respond within {TIMEOUT_S:g} s")
    results: list[ClientResult] = pipe.recv()
    return results


def _spin(pipe: Connection) -> None:
    while not pipe.poll():
        sum(range(100_000))


def _run_clients(connect: Connect, numbers: Sequence[int], pipe: Connection) -> None:
    """Send an empty list once all clients are registered, and their results when the parent asks for them."""
    lost: list[object] = []
    registrations, views = [], []
    for number in numbers:
        client = connect()
        instance = Instance(service_id=_service(number), instance_id=str(number), url=f"http://{HOST}/{number}")
        registrations.append(client.register(instance, on_lease_lost=lost.append))
        views.append(client.follow(instance.service_id))
    pipe.send([])
    gaps = dict.fromkeys(registrations, 0.0)
    while not pipe.poll(SAMPLE_S):
        for each in registrations:
            gaps[each] = max(gaps[each], time.monotonic() - each.last_renewed)
    pipe.send([ClientResult(lost.count(each), gap_s) for each, gap_s in gaps.items()])


def _service(number: int) -> str:
    return f"storm-{number // SERVICE_SIZE}"


def _versions(connect: Connect, numbers: range) -> dict[str, InstanceVersion]:
    """The version of each instance. It changes if a lease expires and its client registers again."""
    with connect(policy=RetryPolicy(budget_s=TIMEOUT_S, attempts_max=100, connect_timeout_s=5)) as client:
        services = [client.lookup(_service(number), versions=True) for number in numbers[::SERVICE_SIZE]]
    return {
        instance.instance_id: version
        for service in services
        for instance, version in zip(service.instances, service.versions, strict=True)
    }

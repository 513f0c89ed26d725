"""The measurements of ``benchmarks.growth``. A release's interpreter runs this file too, so it imports only Artemis.

Arguments: the URL of a node, the scenario, and its options as JSON. It prints each figure as a line of JSON.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import statistics
import sys
import time
from collections.abc import Callable, Iterator

from artemis.api.programs.cli import tools
from artemis.catalog.commands import Register, Registration
from artemis.client import ArtemisClient, AsyncArtemisClient, Instance, RetryPolicy
from artemis.commands import LOG_FORMAT, Proposal, decode_entry, encode_entry, encode_proposal
from artemis.coordination.commands import Acquire, OpenSession
from artemis.coordination.model import SESSION_CLAIMS_MAX
from artemis.part import Command
from artemis.registry import Registry

HOUR_MS = 3_600_000
REPEATS = 5
HOLDING = "a client with locks, % of a core"
CLOSING = "its `close()`, s"

Figure = tuple[str, int, float]
"""What was measured, with how many objects, and the result."""


def fleet(size: int) -> list[Instance]:
    """A service in three zones."""
    return [
        Instance(
            service_id=f"orders-{size}",
            instance_id=f"i{number}",
            zone_id=f"zone{number % 3}",
            url=f"http://127.1.{number >> 8}.{number & 255}:8080/",
        )
        for number in range(size)
    ]


def median_ms(action: Callable[[], object], clock: Callable[[], float], repeats: int = REPEATS) -> float:
    """The median duration of ``action``, after one call that fills the caches."""
    action()
    durations = []
    for _ in range(repeats):
        began = clock()
        action()
        durations.append(clock() - began)
    return 1000 * statistics.median(durations)


def registration_among_locks(size: int, runs: int) -> Iterator[Figure]:
    registry, numbers = Registry(), itertools.count(1)

    def apply(*commands: Command) -> None:
        proposals = [Proposal("n1", 1, next(numbers), None, HOUR_MS, command) for command in commands]
        encoded = encode_entry(0, list(map(encode_proposal, proposals)), LOG_FORMAT, 0, 0)
        registry.apply(registry.applied_index + 1, decode_entry(encoded))

    def register_again() -> None:
        apply(Register((Registration(instances[0], HOUR_MS),)))
        while registry.unfinished:
            apply()

    instances = fleet(size)
    apply(Register(tuple(Registration(each, HOUR_MS) for each in instances)))
    for start in range(0, size, SESSION_CLAIMS_MAX):
        some = instances[start : start + SESSION_CLAIMS_MAX]
        claims = [Acquire(each.instance_id, f"s{start}", instance=each.key) for each in some]
        apply(OpenSession(f"s{start}", HOUR_MS), *claims)
    assert registry.locks.holder_count == size
    for _ in range(runs):
        yield "a registration among locks, CPU ms", size, median_ms(register_again, time.thread_time)


def in_a_service(url: str, size: int, runs: int) -> Iterator[Figure]:
    instances = fleet(size)
    service_id, to_drain = instances[0].service_id, itertools.cycle(instances[size // 2 :])

    def drain() -> None:
        instance = next(to_drain)
        client.pull_out(instance, by="benchmark", reason="a test", min_available=1)
        client.bring_back(instance, by="benchmark", reason="a test")

    def drain_by_command() -> None:
        arguments = [service_id, next(to_drain).instance_id, "--reason", "a test", "--quiet", "--server", url]
        for command in "pull-out", "bring-back":
            if tools.main([command, *arguments]):
                sys.exit(f"artemis {command} has failed")

    with ArtemisClient([url], policy=RetryPolicy(budget_s=60)) as client:
        client.register_all(instances, HOUR_MS)
        for _ in range(runs):
            yield "a drain and undrain, ms", size, median_ms(drain, time.perf_counter)
            yield "the same with commands, ms", size, median_ms(drain_by_command, time.perf_counter, 3)
        view = client.follow(service_id)
        for _ in range(runs):
            for instance in instances[::3]:
                view.report_failure(instance)
            pick_ms = median_ms(lambda: view.pick(prefer_zone="zone0"), time.thread_time, 21)
            yield "`pick` after its zone has failed, CPU µs", size, 1000 * pick_ms
            yield "`primary` of a view, CPU µs", size, 1000 * median_ms(lambda: view.primary, time.thread_time)


def report(figure: Figure) -> None:
    print(json.dumps(figure), flush=True)


def at_sizes(url: str, sizes: list[int], runs: int) -> None:
    for size in sizes:
        for figure in itertools.chain(registration_among_locks(size, runs), in_a_service(url, size, runs)):
            report(figure)


def blocking_locks(url: str, count: int, seconds: float) -> None:
    with ArtemisClient([url]) as client:
        for number in range(count):
            client.lock(f"lock-{number}").acquire()
        cpu_before = time.process_time()
        time.sleep(seconds)
        report((HOLDING, count, 100 * (time.process_time() - cpu_before) / seconds))
        began = time.perf_counter()
    report((CLOSING, count, time.perf_counter() - began))


async def asyncio_locks(url: str, count: int, seconds: float) -> None:
    async with AsyncArtemisClient([url]) as client:
        for number in range(count):
            await client.lock(f"lock-{number}").acquire()
        cpu_before = time.process_time()
        await asyncio.sleep(seconds)
        report((HOLDING, count, 100 * (time.process_time() - cpu_before) / seconds))
        began = time.perf_counter()
    report((CLOSING, count, time.perf_counter() - began))


if __name__ == "__main__":
    node_url, scenario, options = sys.argv[1], sys.argv[2], json.loads(sys.argv[3])
    if scenario == "sizes":
        at_sizes(node_url, **options)
    elif scenario == "blocking":
        blocking_locks(node_url, **options)
    else:
        asyncio.run(asyncio_locks(node_url, **options))

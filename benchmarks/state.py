"""``python -m benchmarks state``: what 100,000 instances cost the state machine in memory and processor time.

One process, no network and no disk. Entries are decoded from bytes, as on a node, so nothing is shared that a node does
not share. Each instance has names of its own and five entries of metadata. Times are the least of several rounds.
"""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import click

from artemis import snapshot
from artemis.api.protocols.dialects.java import Java
from artemis.api.server.interpreter import GC_THRESHOLDS
from artemis.catalog.commands import Register, Registration, Renew
from artemis.changes import LOCAL, Compacted
from artemis.commands import Proposal, decode_entry, encode_entry, encode_proposal
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import Instance, InstanceKey
from artemis.part import Command
from artemis.registry import Registry
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.minimum import MinimumCheck
from artemis.traffic.model import Author, Target
from benchmarks.node_facts import memory_mb

INSTANCES_PER_SERVICE = 10
BATCH = 100
TTL_MS = 20_000
WORDS = ("payments", "catalogue", "search", "identity", "shipping", "pricing", "reports")

T = TypeVar("T")


def instance(number: int, version: int = 0) -> Instance:
    """Return instance ``number``. Ten consecutive instances share a service, and each has its own address."""
    service, place = divmod(number, INSTANCES_PER_SERVICE)
    name = f"{WORDS[service % len(WORDS)]}-{service}"
    ip = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
    zone = f"eu-west-1{'abc'[place % 3]}"
    return Instance(
        service_id=name,
        instance_id=f"{name}-{number * 2654435761 & 0xFFFFFFFF:08x}",
        region_id="eu-west-1",
        zone_id=zone,
        group_id="default",
        machine_name=f"ip-{ip.replace('.', '-')}",
        ip=ip,
        port=8080,
        protocol="http",
        url=f"http://{ip}:8080",
        health_check_url=f"http://{ip}:8080/health",
        status="up",
        metadata={
            "version": f"{service % 9}.{service % 31}.{version}",
            "weight": "5",
            "team": WORDS[service % len(WORDS)],
            "commit": f"{service * 40503:012x}",
            "started": f"2026-01-{number % 28 + 1:02d}T08:{number % 60:02d}:00Z",
        },
    )


class Log:
    """Applies commands to a registry one after the other."""

    def __init__(self) -> None:
        self.registry = Registry()
        self._index = 0
        self.clock_ms = 0

    def entry(self, *commands: Command) -> bytes:
        self._index += 1
        self.clock_ms += 1
        proposals = [
            encode_proposal(Proposal("n1", self._index, at, None, 2**62, command))
            for at, command in enumerate(commands)
        ]
        return encode_entry(self.clock_ms, proposals, at_ms=1)

    def registers(self, count: int, version: int = 0) -> Iterator[bytes]:
        for first in range(0, count, BATCH):
            some = range(first, min(first + BATCH, count))
            yield self.entry(Register(tuple(Registration(instance(number, version), TTL_MS) for number in some)))

    def apply(self, data: bytes) -> None:
        self.registry.apply(self.registry.applied_index + 1, decode_entry(data))


def timed(work: Callable[[], T]) -> tuple[float, T]:
    """Milliseconds of processor time, and the result."""
    gc.collect()
    began = time.process_time()
    result = work()
    return 1_000 * (time.process_time() - began), result


@click.command()
@click.option("--instances", type=click.IntRange(BATCH), default=100_000, show_default=True)
@click.option("--rounds", type=click.IntRange(0), default=5, show_default=True, help="0: only memory.")
def main(instances: int, rounds: int) -> None:
    """Measure the state machine with 100,000 instances."""
    gc.set_threshold(*GC_THRESHOLDS)
    log = Log()
    # Protection against mass eviction would keep the leases from expiring.
    log.apply(log.entry(SetProtection(ProtectionSettings(enabled=False))))
    log.apply(log.entry(Register((Registration(instance(0), TTL_MS),))))
    gc.collect()
    before = memory_mb(os.getpid())
    for data in log.registers(instances):
        log.apply(data)
    gc.collect()
    taken = 1e6 * (memory_mb(os.getpid()) - before) / instances
    own = log.registry.size_bytes / instances
    print(f"{'memory of an instance':<32}{taken:8,.0f} B, {taken - own:,.0f} B beyond its own {own:.0f}")
    best: dict[str, float] = {}
    for turn in range(rounds):
        for name, ms in _round(log, instances, turn + 1):
            best[name] = min(ms, best.get(name, ms))
    for name, ms in best.items():
        print(f"{name:<32}{ms:8,.1f} ms, {1_000 * ms / instances:.2f} µs each")


def _round(log: Log, instances: int, turn: int) -> Iterator[tuple[str, float]]:
    """The times of a round in milliseconds. All instances are registered before and after it."""
    registry, dialect = log.registry, Java()
    entries = list(log.registers(instances, turn))

    def apply() -> None:
        for data in entries:
            log.apply(data)

    yield "register again", timed(apply)[0]
    keys = [record.lease_id for view in registry.services() for record in view.records]
    entries = [log.entry(Renew(tuple(keys[at : at + BATCH]))) for at in range(0, instances, BATCH)]
    yield "renew", timed(apply)[0]
    found = [InstanceKey("eu-west-1", view.service_id, "") for view in registry.services()]

    def look_up() -> None:
        for key in found:
            view = registry.service(key.service_id)
            assert view is not None
            dialect.service(view.service_id, view.records)

    yield "look up, nothing kept", timed(look_up)[0]

    def delta() -> None:
        for _ in range(10):
            changes = registry.changes_since(registry.oldest_revision(LOCAL))
            assert not isinstance(changes, Compacted)
            for change in changes:
                dialect.encode_delta_entry(change, 0)

    yield "100,000 changes", timed(delta)[0]

    def count_minimum(minimum: int) -> None:
        zone = Target("zone", "eu-west-1", "", "eu-west-1a")
        sum(MinimumCheck(registry.traffic, registry, zone, minimum, by_address=True).steps())

    yield "a zone, --min-available 2", timed(lambda: count_minimum(2))[0]
    # The worst case: all instances are counted, while the drain of another zone is still being applied.
    other = Target("zone", "eu-west-1", "", "empty")
    log.apply(log.entry(Manage((Begin(other, "pull-out"),), Author())))
    yield "a zone, the costliest minimum", timed(lambda: count_minimum(INSTANCES_PER_SERVICE))[0]
    log.apply(log.entry(Manage((End(other),), Author())))
    while registry.sweep:
        log.apply(log.entry())
    yield "freeze", timed(lambda: registry.freeze())[0]
    ms, encoded = timed(lambda: b"".join(snapshot.encode(registry.freeze())))
    yield "freeze and encode", ms
    ms, again = timed(lambda: snapshot.decode(encoded))
    yield "decode", ms
    assert again.digest == registry.digest
    del again
    log.clock_ms += 1_000_000
    entries = [log.entry() for _ in range(instances // registry.limits.evictions_max + 2)]
    yield "all leases end", timed(apply)[0]
    assert registry.instance_count == 0
    entries = list(log.registers(instances))
    yield "register", timed(apply)[0]

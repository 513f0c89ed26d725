"""Artemis under measurement, and the instances that every system is given."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from benchmarks.systems import REGISTER, System
from benchmarks.watch_sockets import Told, Watcher
from benchmarks.wrk import UNIQUE, Workload
from jepsen_lite import registry
from jepsen_lite.cluster import node_command
from jepsen_lite.registry import Consistency, instances_body, service_body

INSTANCES_PER_SERVICE = 10
BATCH = 100
HOUR_MS = 3_600_000
HISTORY_S = 120.0
SUCCESS = b'"errorCode":"success"'
ARGUMENTS = ("--log-level", "warning", "--no-rate-limiting")
"""Node flags. Rate limiting is off because the measured rate is close to its limit of 10,000 registrations a second."""


class Artemis(System):
    name = "Artemis"
    version_command = (*node_command(), "--version")
    arguments = (
        *ARGUMENTS,
        *("--connections-max", "10000", "--sockets-max", "10000"),
        *("--client-percent-max", "100"),  # all clients have one address
    )

    def fill(self, first: int, end: int) -> Iterator[Workload]:
        yield fill(first, end)

    def register(self) -> Workload:
        return register(self.size)

    def lookup(self, level: Consistency) -> Workload:
        return lookup(level, self.size)

    def heartbeat(self) -> Workload:
        return heartbeat(self.size, 1)

    def heartbeats(self) -> Workload:
        return heartbeat(self.size, BATCH)

    def listener(self, told: Told) -> Watcher:
        return Watcher(service_id(0), told)

    def finish_deferred_work(self) -> None:
        for node in self.ids:
            self.nodes[node].wait_until(partial(self._has_recorded_all, node), "has written its history", HISTORY_S)

    def _has_recorded_all(self, node: str) -> bool:
        """The history's response has the field ``degraded`` while its database lacks applied changes."""
        text = self.text(node, "/api/history?limit=1", timeout_s=10)
        return '"events"' in text and '"degraded"' not in text


def service_id(service: int) -> str:
    return f"bench-{service}"


def metadata_of(number: int, turn: int = 0) -> dict[str, str]:
    """Return five typical metadata entries. ``turn`` changes the version entry."""
    return {
        "version": f"2.{number % 31}.{turn}",
        "weight": "5",
        "team": f"team-{number // INSTANCES_PER_SERVICE % 50}",
        "commit": f"{number * 2654435761 & 0xFFFFFFFF:08x}",
        "started": f"2026-01-{number % 28 + 1:02}T08:{number % 60:02}:00Z",
    }


def instance_of(number: int, turn: int = 0) -> dict[str, object]:
    """Return instance ``number``. Ten consecutive instances share a service, and each has its own address.

    Leases outlive the run, so that what is measured does not depend on who renews.
    """
    service, position = divmod(number, INSTANCES_PER_SERVICE)
    ip = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
    item = registry.instance(service_id(service), f"i{position}", metadata_of(number, turn), ttl_ms=HOUR_MS)
    return item | {
        "ip": ip,
        "machineName": f"ip-{ip.replace('.', '-')}",
        "url": f"http://{ip}:8090",
        "healthCheckUrl": f"http://{ip}:8090/health",
    }


def in_turn(size: int) -> Iterator[tuple[int, int]]:
    """Yield (instance number, metadata version) twice per instance. Consecutive items are from different services."""
    for turn in (1, 2):
        for position in range(INSTANCES_PER_SERVICE):
            for number in range(position, size, INSTANCES_PER_SERVICE):
                yield number, turn


def fill(first: int, end: int) -> Workload:
    """The instances ``first`` to ``end``, a batch per request."""
    return Workload(name="fill", path=registry.REGISTER, bodies=_batches(first, end, BATCH), expects=SUCCESS)


def register(size: int) -> Workload:
    """One instance per request, each an effective change of a registry that stays ``size`` instances large."""
    bodies = [instances_body([instance_of(number, turn)]) for number, turn in in_turn(size)]
    return Workload(name=REGISTER, path=registry.REGISTER, bodies=bodies, expects=SUCCESS)


def lookup(level: Consistency, size: int) -> Workload:
    return Workload(
        name=f"lookup {level}",
        path=registry.SERVICE,
        bodies=[service_body(service_id(service)) for service in range(size // INSTANCES_PER_SERVICE)],
        headers={"x-artemis-consistency": level},
        expects=SUCCESS,
    )


def new_lookup(level: Consistency, size: int) -> Workload:
    """Lookups that differ in an ignored field, so that none repeats an earlier one.

    The field is part of the schema. An unknown one would need the lenient parser, which real clients do not.
    """
    repeated = lookup(level, size)
    field = f'"zoneId":"{UNIQUE}","serviceId"'.encode()
    return replace(repeated, bodies=[body.replace(b'"serviceId"', field) for body in repeated.bodies])


def heartbeat(size: int, batch: int) -> Workload:
    """Heartbeats that carry whole instances, as Java clients send them."""
    return Workload(
        name="heartbeat" if batch == 1 else f"heartbeat x{batch}",
        path=registry.HEARTBEAT,
        bodies=_batches(0, size, batch),
        units_per_request=batch,
        expects=SUCCESS,
    )


def _batches(first: int, end: int, batch: int) -> list[bytes]:
    return [
        instances_body([instance_of(number) for number in range(at, min(at + batch, end))])
        for at in range(first, end, batch)
    ]

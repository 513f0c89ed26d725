"""The data that both Artemis and Consul are given through Consul's API, and the reads of it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import orjson

from benchmarks.consul import check_of, host_of, service_of
from benchmarks.registry_load import INSTANCES_PER_SERVICE, service_id
from benchmarks.wrk import Workload

GO_CLIENT = {"User-Agent": "Go-http-client/1.1"}
GZIP = {"Accept-Encoding": "gzip"}
LARGE_SERVICE = "large"
LARGE_TAGGED = 100
LARGE_UNTAGGED = 20
"""Further instances of the large service, which a read by tag has to leave out."""
TAG = "primary"
KEY_PREFIX = "config/orders/"
KEYS = 30


class Read(NamedTuple):
    """One row of the comparison."""

    name: str
    target: float
    """The highest acceptable ratio of Artemis's CPU time to Consul's."""
    paths: Sequence[str]
    """Requested in turn."""
    elements: int
    """Expected number of elements in each response."""
    gzip: bool = False
    blocks: bool = False

    def workload(self, credentials: Mapping[str, str]) -> Workload:
        headers = {**GO_CLIENT, **(GZIP if self.gzip else {}), **credentials}
        return Workload(name=self.name, method="GET", paths=self.paths, bodies=[b""] * len(self.paths), headers=headers)


def reads(size: int, waiters: int) -> list[Read]:
    """The reads of a registry that ``fill(size)`` has filled."""
    services = size // INSTANCES_PER_SERVICE
    health = [f"/v1/health/service/{service_id(service)}?passing" for service in range(services)]
    by_tag = f"/v1/health/service/{LARGE_SERVICE}?passing&tag={TAG}"
    woken = f"each of {waiters} blocking queries that a change wakes, gzip"
    return [
        Read("health of 10 instances", 0.4, health, INSTANCES_PER_SERVICE),
        Read("health of 10 instances, gzip", 0.25, health, INSTANCES_PER_SERVICE, gzip=True),
        Read(f"health of {LARGE_TAGGED} instances by tag, gzip", 0.1, [by_tag], LARGE_TAGGED, gzip=True),
        Read(woken, 0.4, health[:1], INSTANCES_PER_SERVICE, gzip=True, blocks=True),
        Read("catalog of services", 0.3, ["/v1/catalog/services"], services + 2),  # with the large one and "consul"
        Read("one key", 0.75, _key_paths(), 1),
        Read(f"{KEYS} keys with recurse", 0.5, [f"/v1/kv/{KEY_PREFIX}?recurse"], KEYS),
    ]


def fill(size: int, credentials: Mapping[str, str]) -> Iterator[Workload]:
    """Register ``size`` instances in services of ten, then the large service, and write the keys."""
    bodies = [_registration(number) for number in range(size)]
    for position in range(LARGE_TAGGED + LARGE_UNTAGGED):
        tag = TAG if position < LARGE_TAGGED else "standby"
        bodies.append(_registration(size + position, service=LARGE_SERVICE, tag=tag))
    yield _register(bodies, credentials)
    yield fill_keys(credentials)


def fill_keys(credentials: Mapping[str, str]) -> Workload:
    values = [orjson.dumps({"enabled": True, "limit": number, "owner": "team-orders"}) for number in range(KEYS)]
    return Workload(name="keys", method="PUT", paths=_key_paths(), bodies=values, headers=credentials, expects=b"true")


def change(version: int, credentials: Mapping[str, str]) -> Workload:
    """Give the first instance of the first service the metadata that ``marker(version)`` finds."""
    return _register([_registration(0, turn=version)], credentials)


def marker(version: int) -> bytes:
    """A part of every response that shows ``change(version)``."""
    return b'"2.0.%d"' % version


def _key_paths() -> list[str]:
    return [f"/v1/kv/{KEY_PREFIX}setting-{number:02}" for number in range(KEYS)]


def _register(bodies: Sequence[bytes], credentials: Mapping[str, str]) -> Workload:
    path = "/v1/catalog/register"
    return Workload(name="catalog", method="PUT", path=path, bodies=bodies, headers=credentials, expects=b"true")


def _registration(number: int, *, turn: int = 0, service: str | None = None, tag: str = TAG) -> bytes:
    described = service_of(number, turn) | {"Tags": [tag, "http"]} | ({"Service": service} if service else {})
    node = {"Node": host_of(number), "Address": "10.0.0.1"}
    return orjson.dumps(node | {"Service": described, "Check": check_of(number)})

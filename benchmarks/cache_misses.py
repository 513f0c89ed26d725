"""Reads whose query never repeats, so that no cache of responses can serve them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from urllib.parse import quote

from benchmarks import polls
from benchmarks.consul_load import GO_CLIENT, GZIP, KEY_PREFIX
from benchmarks.registry_load import INSTANCES_PER_SERVICE, new_lookup, service_id
from benchmarks.systems import System
from benchmarks.wrk import UNIQUE, Workload

MATCHES_ALL = quote(f'Service.ID != "{UNIQUE}"')


def _services(system: System) -> list[str]:
    return [service_id(service) for service in range(system.size // INSTANCES_PER_SERVICE)]


def _consul(paths: Sequence[str], expects: bytes, status: int = 200) -> Workload:
    return Workload(
        name=paths[0],
        method="GET",
        paths=paths,
        bodies=[b""] * len(paths),
        headers=GO_CLIENT | GZIP,
        expects=expects,
        status=status,
    )


def _health(system: System, query: str, expects: bytes) -> Workload:
    return _consul([f"/v1/health/service/{service}?passing&{query}" for service in _services(system)], expects)


def _with_unknown_service(system: System) -> list[str]:
    return [f"?services={service},{UNIQUE}" for service in _services(system)]


OPERATIONS: Mapping[str, Callable[[System], Workload]] = {
    "miss: look up 10, linearizable": lambda system: new_lookup("linearizable", system.size),
    "miss: look up 10, stale": lambda system: new_lookup("stale", system.size),
    "miss: Consul health by tag, no instances": lambda system: _health(system, f"tag={UNIQUE}", b"[]"),
    "miss: Consul health by filter, 10 instances": lambda system: _health(system, f"filter={MATCHES_ALL}", b'"Checks"'),
    "miss: Consul key that does not exist": lambda _: _consul([f"/v1/kv/{KEY_PREFIX}{UNIQUE}"], b"", status=404),
    "miss: Consul names of 30 keys": lambda _: _consul([f"/v1/kv/{KEY_PREFIX}?keys&separator={UNIQUE}"], b"setting-"),
    "miss: Traefik, 10 instances": lambda system: polls.traefik("Traefik", _with_unknown_service(system)),
    "miss: Prometheus, 10 instances": lambda system: polls.prometheus("Prometheus", _with_unknown_service(system)),
}
"""Workloads by name. They require ``--consul``, and the keys of ``consul_load.fill_keys``."""

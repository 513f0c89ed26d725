"""Writes that cause much work, for ``benchmarks hostile``. Most are about the service, node and key ``NAME``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from artemis.checks.definitions import INSTANCE_CHECKS_MAX
from benchmarks.hostile_routes import SESSION

NAME = "amplified"
HOUR_MS = 3_600_000
BULK_INSTANCES = 4_600
"""With four checks each, they nearly fill the 1 MiB that one write may take in the log."""


class Write(NamedTuple):
    method: str
    path: str
    body: object


def amplifying_writes(instances: int = 5_000) -> Iterator[Write]:
    """Writes that make later reads large. ``instances`` is the number of instances that share the node."""
    node = {"Node": NAME, "Address": "127.0.0.2", "NodeMeta": {f"k{number}": "v" * 500 for number in range(100)}}
    key = {"region_id": "lab", "service_id": NAME, "ip": "127.0.0.2", "port": 1, "lease_ttl_ms": HOUR_MS}

    # Consul repeats the metadata and the checks of a node in each of its instances.
    node_checks = [{"CheckID": f"n{number}", "Name": "n", "Status": "passing"} for number in range(50)]
    yield Write("PUT", "/v1/catalog/register", node | {"Checks": node_checks})
    for first in range(0, instances, 1_000):
        numbers = range(first, min(first + 1_000, instances))
        on_node = [key | {"instance_id": f"i{number}", "machine_name": NAME} for number in numbers]
        yield Write("POST", "/api/registry/register", {"instances": on_node})

    # Consul repeats the tags of a service in each of its checks.
    tags = [f"{number}," + "t" * 1_000 for number in range(40)]
    for service_id in (f"checked{number}" for number in range(10)):
        checks = [{"CheckID": f"{service_id}-{number}", "ServiceID": service_id} for number in range(240)]
        service = {"ID": service_id, "Service": NAME, "Tags": tags, "Port": 1}
        yield Write(
            "PUT",
            "/v1/catalog/register",
            {"Node": "checked", "Address": "127.0.0.3", "Service": service, "Checks": checks},
        )
    agent_service = {"ID": NAME, "Name": NAME, "Tags": tags, "Checks": [{"TTL": "1h"}] * 4}
    yield Write("PUT", "/v1/agent/service/register", agent_service)

    # XML, HTML and labels escape characters, and views turn each entry and each tag into more than one field.
    for number in range(50):
        metadata = {f"k{each}": "<&\"'" for each in range(2_000)} | {"tags": ",".join(map(str, range(3_000)))}
        escaped = key | {"instance_id": f"escaped{number}", "metadata": metadata}
        yield Write("POST", "/api/registry/register", {"instances": [escaped]})

    # A lookup lists the members of each canary group in full, also if all groups have the same ones.
    author = {"operatorId": "me", "token": "t", "operation": "o"}
    members = [f"escaped{number}" for number in range(50)]
    for number in range(100):
        group = {"serviceId": NAME, "appId": f"a{number}", "canaryIps": members}
        yield Write("POST", "/api/management/canary/update-canary-ips.json", author | group)

    # A lookup also lists logical instances: static entries of the management API, without a lease or a quota.
    logical = {"regionId": "lab", "serviceId": NAME, "zoneId": "z", "ip": "127.0.0.2", "port": 1, "metadata": {}}
    logical |= dict.fromkeys(("url", "machineName", "protocol", "healthCheckUrl", "groupId"), "x")
    for first in range(0, 4 * instances, 1_000):
        rows = [logical | {"instanceId": f"l{each}"} for each in range(first, min(first + 1_000, 4 * instances))]
        yield Write("POST", "/api/management/group/insert-service-instances.json", author | {"serviceInstances": rows})

    # Lists, watches and histories return values in base64, and a list with a separator skips many keys.
    for number in range(20):
        yield Write("POST", "/api/keys/put", {"key": f"{NAME}-{number}", "value": "dnZ2" * 170_000})
    for first in range(0, 8 * instances, 128):
        session = {"session": SESSION} if first < 800 else {}
        puts = [{"op": "put", "key": f"{NAME}/{each}", "value": ""} | session for each in range(first, first + 128)]
        yield Write("POST", "/api/keys/transaction", {"operations": puts})
    for number in range(min(instances, 100)):
        yield Write(
            "POST", "/api/locks/acquire", {"name": f"{NAME}/{number}", "session": SESSION, "value": "dnZ2" * 340}
        )


def fan_out_writes() -> Iterator[Write]:
    """Writes that each change much of what ``amplifying_writes`` has stored."""
    node = {"Node": NAME, "Address": "127.0.0.4"}
    checks = [{"CheckID": f"m{number}", "Name": "m", "Status": "critical"} for number in range(150)]
    yield Write("PUT", "/v1/catalog/register", node | {"Checks": checks})
    yield Write("PUT", "/v1/catalog/deregister", {"Node": NAME})
    yield Write("POST", "/api/sessions/close", {"id": SESSION})
    yield Write("POST", "/api/keys/delete", {"prefix": NAME, "force": True})


def bulk_writes(port: int) -> Iterator[tuple[str, Write]]:
    """Named writes of as many instances and checks as one request may have. ``port`` is the local port to probe.

    Random changes do not find these: nearly all make a request invalid, and the cost depends on the previous write.
    """
    keys = [{"region_id": "lab", "service_id": f"s{number}", "instance_id": "i"} for number in range(BULK_INSTANCES)]
    for kind in ("ttl", "tcp", "http"):
        for version, action in enumerate(("register", "replace")):
            items = []
            for number, key in enumerate(keys):
                # Each instance has its own service and its own definitions, so that the node can share no work.
                period_ms = HOUR_MS - 2 * number - version
                check = {"type": kind, "ttl_ms" if kind == "ttl" else "interval_ms": period_ms}
                if kind == "http":
                    check["url"] = "/"
                checks = [check | {"name": f"{version}{each}"} for each in range(INSTANCE_CHECKS_MAX)]
                items.append(key | {"ip": "127.0.0.1", "port": port, "checks": checks})
            yield f"{action} {kind} checks", Write("POST", "/api/registry/register", {"instances": items})
        yield f"remove {kind} checks", Write("POST", "/api/registry/unregister", {"instance_keys": keys})

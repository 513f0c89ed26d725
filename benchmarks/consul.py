"""Three Consul servers. Instances are in the catalog, each with a check, on hosts of ten instances each.

Heartbeats use separate instances registered with the agent, because Consul keeps TTL checks on the agent.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

import orjson

from benchmarks import registry_load
from benchmarks.registry_load import INSTANCES_PER_SERVICE
from benchmarks.systems import REGISTER, System
from benchmarks.watch_sockets import Listener, Told
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.registry import Consistency

LAST_CHUNK = b"\r\n0\r\n\r\n"
"""Terminates a chunked response. Consul uses chunked encoding for responses above 2 kB."""
LOCAL = 1_000
"""Maximum number of instances registered with the agent for the heartbeat workload."""
HOSTS_PER_REQUEST = 3
"""A transaction may have 64 operations."""


class Consul(System):
    name = "Consul"
    version_command = ("consul", "version")

    def __init__(
        self,
        directory: Path,
        size: int,
        *,
        management_token: str | None = None,
        dns_ports: Mapping[str, int] | None = None,
    ) -> None:
        """A ``management_token`` enables ACLs, with the default policy ``deny``. ``dns_ports`` enables DNS."""
        self._dns_ports = dns_ports or {}
        self._management_token = management_token
        self._gossip = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        super().__init__(directory, size)

    def command_of(self, node: str) -> list[str]:
        address = self.addresses[node]
        settings = {
            "server": True,
            "node_name": node,
            "bootstrap_expect": len(self._gossip),
            "retry_join": [f"{HOST}:{port}" for port in self._gossip.values()],
            "retry_interval": "1s",
            "data_dir": str(self.data_dir(node)),
            "bind_addr": HOST,
            "client_addr": HOST,
            "log_level": "ERROR",
            "disable_update_check": True,
            "performance": {"raft_multiplier": 1},  # as its makers advise for production
            "limits": {"http_max_conns_per_client": 10_000},
            "ports": {
                "http": address.http_port,
                "server": address.raft_port,
                "serf_lan": self._gossip[node],
                "serf_wan": -1,
                "dns": self._dns_ports.get(node, -1),
                "grpc": -1,
                **({"grpc_tls": -1} if self._has_tls_port() else {}),
            },
        }
        if self._management_token is not None:
            tokens = {"master": self._management_token, "agent": self._management_token}
            settings["primary_datacenter"] = "dc1"
            settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
        file = self.directory / f"{node}.json"
        file.write_bytes(orjson.dumps(settings))
        return ["consul", "agent", f"-config-file={file}"]

    @classmethod
    def _has_tls_port(cls) -> bool:
        """Whether Consul (1.14+) has a ``grpc_tls`` port, whose default would clash. Older versions reject it."""
        return [int(part) for part in re.findall(r"\d+", cls.version() or "")] >= [1, 14]

    def is_ready(self, node: str) -> bool:
        answer = self.probe(node, "GET", "/v1/catalog/nodes?consistent")
        return answer is not None and answer[0] == 200

    def agreed_leader(self) -> str | None:
        named = {self.text(node, "/v1/status/leader").strip() for node in self.running()}
        leader = named.pop() if len(named) == 1 else None
        return next((node for node in self.running() if leader == f'"{HOST}:{self.addresses[node].raft_port}"'), None)

    def fill(self, first: int, end: int) -> Iterator[Workload]:
        if first == 0:
            local = [
                orjson.dumps({"ID": one, "Name": "local", "Check": {"TTL": "2h", "Status": "passing"}})
                for one in self._local()
            ]
            yield Workload(name="local", method="PUT", path="/v1/agent/service/register", bodies=local)
        hosts: dict[str, list[int]] = {}
        for number in range(first, end):
            hosts.setdefault(host_of(number), []).append(number)
        operations = [
            [{"Node": {"Verb": "set", "Node": {"Node": host, "Address": "10.0.0.1"}}}]
            + [part for number in numbers for part in _operations(number)]
            for host, numbers in hosts.items()
        ]
        bodies = [
            orjson.dumps([one for host in operations[at : at + HOSTS_PER_REQUEST] for one in host])
            for at in range(0, len(operations), HOSTS_PER_REQUEST)
        ]
        yield Workload(name="fill", method="PUT", path="/v1/txn", bodies=bodies, expects=b'"Results"')

    def register(self) -> Workload:
        bodies = [
            orjson.dumps(
                {
                    "Node": host_of(number),
                    "Address": "10.0.0.1",
                    "SkipNodeUpdate": True,
                    "Service": service_of(number, turn),
                    "Check": check_of(number),
                }
            )
            for number, turn in registry_load.in_turn(self.size)
        ]
        return Workload(name=REGISTER, method="PUT", path="/v1/catalog/register", bodies=bodies, expects=b"true")

    def lookup(self, level: Consistency) -> Workload:
        """The healthy instances of a service."""
        flag = "stale" if level == "stale" else "consistent"
        services = range(self.size // INSTANCES_PER_SERVICE)
        paths = [f"/v1/health/service/{registry_load.service_id(service)}?passing&{flag}" for service in services]
        return Workload(
            name=f"lookup {level}",
            method="GET",
            paths=paths,
            bodies=[b""] * len(paths),
            expects=b'"ServiceID"',
        )

    def heartbeat(self) -> Workload:
        ids = self._local()
        return Workload(
            name="heartbeat",
            method="PUT",
            paths=[f"/v1/agent/check/pass/service:{one}" for one in ids],
            bodies=[b""] * len(ids),
        )

    def listener(self, told: Told) -> Listener:
        return _Poll(told)

    def _local(self) -> list[str]:
        return [f"local-{number}" for number in range(min(self.size, LOCAL))]


class _Poll(Listener):
    """Watches a service with repeated blocking queries."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._ask(0)

    def _ask(self, index: int) -> None:
        path = f"/v1/health/service/{registry_load.service_id(0)}?passing&wait=5m&index={index}"
        self._transport.write(f"GET {path} HTTP/1.1\r\nhost: bench\r\n\r\n".encode())

    def data_received(self, data: bytes) -> None:
        self._data += data
        head, _, body = self._data.partition(b"\r\n\r\n")
        if not body.endswith(LAST_CHUNK):
            return
        self._data = b""
        index = re.search(rb"(?i)x-consul-index: (\d+)", head)
        if index is None:
            raise BenchmarkError(f"Consul: {head!r}")
        self._ask(int(index[1]))
        if self.ready.done():
            self.hear(1)
        else:
            self.ready.set_result(None)


def host_of(number: int) -> str:
    """Return the host of an instance. Each host has one instance of each of ten services."""
    service, position = divmod(number, INSTANCES_PER_SERVICE)
    return f"host-{service // 10}-{position}"


def service_of(number: int, turn: int = 0) -> dict[str, object]:
    item = registry_load.instance_of(number, turn)
    return {
        "ID": f"{item['serviceId']}-{item['instanceId']}",
        "Service": item["serviceId"],
        "Address": item["ip"],
        "Port": item["port"],
        "Meta": {**registry_load.metadata_of(number, turn), "url": item["url"], "health": item["healthCheckUrl"]},
    }


def check_of(number: int) -> dict[str, object]:
    service = service_of(number)
    return {
        "Node": host_of(number),
        "CheckID": f"service:{service['ID']}",
        "Name": "ttl",
        "Status": "passing",
        "ServiceID": service["ID"],
    }


def _operations(number: int) -> list[dict[str, object]]:
    return [
        {"Service": {"Verb": "set", "Node": host_of(number), "Service": service_of(number)}},
        {"Check": {"Verb": "set", "Check": check_of(number)}},
    ]

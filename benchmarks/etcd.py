"""Three etcd members, driven through their HTTP/JSON gateway. fsync is on, as it is by default.

An instance is a key with a lease of its own. Its value is the JSON that Artemis is given.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Iterator

import orjson

from benchmarks import registry_load
from benchmarks.registry_load import BATCH, HOUR_MS, INSTANCES_PER_SERVICE
from benchmarks.systems import REGISTER, System
from benchmarks.watch_sockets import Listener, Told
from benchmarks.wrk import Workload
from jepsen_lite.cluster import HOST
from jepsen_lite.registry import Consistency

PUT = "/v3/kv/put"
CREATED = b'"created":true'
EVENTS = b'"events":['


class Etcd(System):
    name = "etcd"
    version_command = ("etcd", "--version")

    def command_of(self, node: str) -> list[str]:
        address = self.addresses[node]
        client, peer = address.url, f"http://{HOST}:{address.raft_port}"
        members = [f"{name}=http://{HOST}:{port}" for name, port in self.raft_ports(node).items()]
        flags = {
            "--name": node,
            "--data-dir": str(self.data_dir(node)),
            "--listen-client-urls": client,
            "--advertise-client-urls": client,
            "--listen-peer-urls": peer,
            "--initial-advertise-peer-urls": peer,
            "--initial-cluster": ",".join(members),
            "--initial-cluster-state": "new",
            "--initial-cluster-token": "artemis-benchmark",
            "--log-level": "error",
        }
        return ["etcd", *(f"{flag}={value}" for flag, value in flags.items())]

    def is_ready(self, node: str) -> bool:
        return '"true"' in self.text(node, "/health")

    def agreed_leader(self) -> str | None:
        leaders = [node for node in self.running() if "\netcd_server_is_leader 1\n" in self.text(node, "/metrics")]
        return leaders[0] if len(leaders) == 1 else None

    def fill(self, first: int, end: int) -> Iterator[Workload]:
        leases = [orjson.dumps({"TTL": HOUR_MS // 1000, "ID": number + 1}) for number in range(first, end)]
        yield Workload(name="grant", path="/v3/lease/grant", bodies=leases, expects=b'"TTL"')
        puts = [{"requestPut": _put(number)} for number in range(first, end)]
        batches = [orjson.dumps({"success": puts[at : at + BATCH]}) for at in range(0, len(puts), BATCH)]
        yield Workload(name="fill", path="/v3/kv/txn", bodies=batches, expects=b'"succeeded":true')

    def register(self) -> Workload:
        bodies = [orjson.dumps(_put(number, turn)) for number, turn in registry_load.in_turn(self.size)]
        return Workload(name=REGISTER, path=PUT, bodies=bodies, expects=b'"revision"')

    def lookup(self, level: Consistency) -> Workload:
        """All keys of a service. Linearizable reads are etcd's default."""
        bodies = [
            orjson.dumps(_keys_of(service) | {"serializable": level == "stale"})
            for service in range(self.size // INSTANCES_PER_SERVICE)
        ]
        return Workload(
            name=f"lookup {level}",
            path="/v3/kv/range",
            bodies=bodies,
            expects=b'"count":"%d"' % INSTANCES_PER_SERVICE,
        )

    def heartbeat(self) -> Workload:
        """Renew one lease per request. etcd renews in the leader's memory, without a log write."""
        bodies = [orjson.dumps({"ID": number + 1}) for number in range(self.size)]
        return Workload(name="heartbeat", path="/v3/lease/keepalive", bodies=bodies, expects=b'"TTL"')

    def listener(self, told: Told) -> Listener:
        return _Watch(told)


class _Watch(Listener):
    """A watch over one streaming HTTP response."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        body = orjson.dumps({"create_request": _keys_of(0)})
        self._transport.write(
            b"POST /v3/watch HTTP/1.1\r\nhost: bench\r\ncontent-length: %d\r\n\r\n" % len(body) + body
        )

    def data_received(self, data: bytes) -> None:
        data = self._data + data
        self._data = data[1 - len(EVENTS) :]
        if not self.ready.done() and CREATED in data:
            self.ready.set_result(None)
        if EVENTS in data:
            self.hear(data.count(EVENTS))


def _put(number: int, turn: int = 0) -> dict[str, object]:
    item = registry_load.instance_of(number, turn)
    key = f"{item['serviceId']}/{item['instanceId']}".encode()
    return {"key": _base64(key), "value": _base64(orjson.dumps(item)), "lease": number + 1}


def _keys_of(service: int) -> dict[str, object]:
    """Return the key range for the prefix ``name/``. It ends at ``name0``, since "0" follows "/" in ASCII."""
    name = registry_load.service_id(service)
    return {"key": _base64(f"{name}/".encode()), "range_end": _base64(f"{name}0".encode())}


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()

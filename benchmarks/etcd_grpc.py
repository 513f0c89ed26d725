"""Drives etcd over gRPC, as its native clients do. h2load sends the same message repeatedly."""

from __future__ import annotations

import re
import shutil
import subprocess

import orjson

from benchmarks import registry_load
from benchmarks.etcd import Etcd
from benchmarks.wrk import BenchmarkError, Sample, Workload, children_s

FOUND = re.compile(r"finished in ([\d.]+)s.*?(\d+) succeeded, 0 failed, 0 errored.*?\((\d+)\) data", re.DOTALL)
EMPTY_BYTES = 5
"""Size of the gRPC message prefix. A response no larger than this has no content, and counts as an error."""


class EtcdGrpc(Etcd):
    name = "etcd by gRPC"
    only_operations = True

    @classmethod
    def version(cls) -> str | None:
        return super().version() if shutil.which("h2load") else None

    def drive(self, node: str, workload: Workload, connections: int, seconds: float) -> Sample:
        method, message = _call(workload.name)
        file = self.directory / "message"
        file.write_bytes(b"\0" + len(message).to_bytes(4, "big") + message)
        command = ["h2load", "-t1", "-m1", f"-c{connections}", f"-D{max(1, round(seconds))}", f"-d{file}"]
        headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        before_s = children_s()
        url = f"{self.addresses[node].url}/etcdserverpb.{method}"
        done = subprocess.run([*command, *headers, url], capture_output=True, text=True, timeout=60, check=False)
        found = FOUND.search(done.stdout)
        requests, data = (int(found[2]), int(found[3])) if found else (0, 0)
        if found is None or data <= EMPTY_BYTES * requests:
            raise BenchmarkError(f"{workload.name}: h2load: {done.stderr[-500:]}{done.stdout[-500:]}")
        taken_s = float(found[1])
        generator = (children_s() - before_s) / taken_s
        return Sample(requests=requests, duration_us=round(1e6 * taken_s), bytes=data, generator=generator)


def _call(name: str) -> tuple[str, bytes]:
    """The method and its message, as protobuf (rpc.proto of etcd)."""
    service = registry_load.service_id(0).encode()
    if name == "heartbeat":
        return "Lease/LeaseKeepAlive", _field(1, 1)
    if name.startswith("lookup"):
        keys = _field(1, service + b"/") + _field(2, service + b"0")
        return "KV/Range", keys + _field(7, 1) if name == "lookup stale" else keys
    value = orjson.dumps(registry_load.instance_of(0, 1))
    return "KV/Put", _field(1, service + b"/i0") + _field(2, value) + _field(3, 1)


def _field(number: int, value: bytes | int) -> bytes:
    if isinstance(value, int):
        return _number(number << 3) + _number(value)
    return _number(number << 3 | 2) + _number(len(value)) + value


def _number(value: int) -> bytes:
    """Encode a protobuf varint."""
    return bytes((value,)) if value < 128 else bytes((value & 127 | 128,)) + _number(value >> 7)

"""Three nodes of Artemis or of Consul that serve Consul's API, with or without access control."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import orjson

from benchmarks.consul import Consul
from benchmarks.consul_load import KEY_PREFIX
from benchmarks.registry_load import Artemis
from benchmarks.systems import TIMEOUT_S, System, send_first
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.waiting import until

READ_RULES = f"""
service_prefix "" {{ policy = "read" }}
node_prefix "" {{ policy = "read" }}
key_prefix "{KEY_PREFIX}" {{ policy = "read" }}
"""


class Server(NamedTuple):
    """A running cluster, and the headers with which a client may write to it and read from it."""

    cluster: System
    writer: Mapping[str, str] = {}
    reader: Mapping[str, str] = {}


@contextlib.contextmanager
def artemis(directory: Path, size: int, command: Sequence[str] | None = None, *, tokens: bool) -> Iterator[Server]:
    """``command``: the node program of another version."""
    with Artemis(directory, size, command, flags=["--consul", *(["--access=enforce"] if tokens else [])]) as cluster:
        if not tokens:
            yield Server(cluster)
            return
        writer, reader = (
            _token_header(orjson.loads(cluster.manage("/api/tokens/create", token))["token"])
            for token in (
                {"id": "writer", "right": "admin"},
                {"id": "reader", "right": "read", "read_keys": [KEY_PREFIX]},
            )
        )
        cluster.credentials = {"authorization": f"Bearer {reader['X-Consul-Token']}"}  # for finding the leader
        yield Server(cluster, writer, reader)


@contextlib.contextmanager
def consul(directory: Path, size: int, *, tokens: bool) -> Iterator[Server]:
    management_token = str(uuid.uuid4()) if tokens else None
    with Consul(directory, size, management_token=management_token) as cluster:
        if management_token is None:
            yield Server(cluster)
            return
        writer = _token_header(management_token)
        policy = _create(cluster, "policy", {"Name": "reader", "Rules": READ_RULES}, writer)
        token = _create(cluster, "token", {"Policies": [{"ID": policy["ID"]}]}, writer)
        yield Server(cluster, writer, _token_header(token["SecretID"]))


def _create(cluster: Consul, kind: str, fields: Mapping[str, object], headers: Mapping[str, str]) -> dict[str, str]:
    """Create an ACL object. Consul refuses that until all its servers have left the legacy ACL mode."""
    workload = Workload(name=kind, method="PUT", path=f"/v1/acl/{kind}", bodies=[orjson.dumps(fields)], headers=headers)

    def attempt() -> bytes | None:
        try:
            return asyncio.run(send_first(cluster, cluster.leader(), workload)).body
        except BenchmarkError:
            return None

    created: dict[str, str] = orjson.loads(until(attempt, f"Consul creates a {kind}", TIMEOUT_S) or b"")
    return created


def _token_header(secret: str) -> dict[str, str]:
    return {"X-Consul-Token": secret}

"""Repeated reads on real nodes with TLS and tokens see every acknowledged write, and end with their token."""

from __future__ import annotations

import asyncio
from functools import partial

import orjson
import pytest

from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.http1 import Connection
from jepsen_lite.waiting import until_async

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.repetition(
        of="unit/api/http/test_repeated_reads.py::test_a_repeat_is_refused_when_its_caller_has_lost_the_permission"
    ),
]

TIMEOUT_S = 60
KEY = "/v1/kv/config/a"


@pytest.mark.parametrize("workers", [0, 2])
def test_repeated_reads_follow_writes_and_revocations_at_another_node(tmp_path, workers):
    arguments = ["--consul", f"--readers={workers}", "--request-timeout-ms=20000"]
    with Cluster(tmp_path, secure=True, arguments=arguments) as cluster:
        asyncio.run(story(cluster))


async def story(cluster):
    writer, *readers = [Connection(HOST, cluster.addresses[node].http_port, tls=cluster.tls) for node in cluster.ids]
    admin = {"authorization": f"Bearer {(cluster.data_dir(cluster.ids[0]) / 'admin-token').read_text().strip()}"}

    async def write(method, path, body):
        response = await writer.request(method, path, body, admin, timeout_s=TIMEOUT_S)
        assert response.status == 200, response.body
        return response.body

    token = {"id": "reader", "right": "read", "read_keys": ["config/"]}
    secret = orjson.loads(await write("POST", "/api/tokens/create", orjson.dumps(token)))["token"]
    # Each node gets a pool of connections, which share their plans if one process serves them.
    readers += [Connection(HOST, cluster.addresses[node].http_port, tls=cluster.tls) for node in cluster.ids[1:] * 2]
    for reader in readers:
        reader.credentials = {"x-consul-token": secret}

    async def read(reader):
        return await reader.request("GET", f"{KEY}?raw", timeout_s=TIMEOUT_S)

    async def knows_token(reader):
        return (await read(reader)).status == 404

    for reader in readers:
        await until_async(partial(knows_token, reader))
    for number in range(20):
        await write("PUT", KEY, b"%d" % number)
        for reader in readers * 3:
            assert (await read(reader)).body == b"%d" % number
    readers[-1].credentials = {"x-consul-token": "another secret"}
    assert (await read(readers[-1])).status in (401, 403)
    await write("POST", "/api/tokens/delete", orjson.dumps({"id": "reader"}))
    for reader in readers:
        assert (await read(reader)).status in (401, 403)
    for connection in (writer, *readers):
        await connection.aclose()

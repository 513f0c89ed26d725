"""Consul's keys and locks on a real node with workers, and its node metadata."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases.installation import Installation
from tests.support.consul_keys import kv
from tests.support.coordination import succeeded

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_workers_serve_keys_locks_and_node_metadata(tmp_path):
    flags = "--consul", "--readers=2", "--consul-node-meta=rack=007", "--watch-wait-ms-max=60000"
    with Installation().node(tmp_path, free_ports(2), *flags) as node, ThreadPoolExecutor(4) as pool:
        until(lambda: "\nartemis_readers 2.0" in node.http.get("/metrics").text)

        def send(method, path, body=None):
            """Each request has a new connection, so that any process of the node may serve it."""
            with httpx.Client(headers=node.http.headers, timeout=60, trust_env=False) as http:
                return http.request(method, f"{node.url}/v1/{path}", json=body)

        def put(path, body=None):
            return succeeded(send("PUT", path, body))

        holder, waiter = (put("session/create", {"TTL": "60s", "LockDelay": "300ms"})["ID"] for _ in range(2))
        (locked,) = put("txn", [kv("lock", "a", b"v", Session=holder, Flags=2**64 - 1)])["Results"]
        assert (locked["KV"]["Flags"], put(f"kv/a?acquire={waiter}")) == (2**64 - 1, False)
        watches = [pool.submit(send, "GET", f"kv/a?consistent&index={locked['KV']['ModifyIndex']}") for _ in range(4)]
        put(f"session/renew/{holder}")
        put(f"session/destroy/{holder}")
        assert not any("Session" in succeeded(each.result())[0] for each in watches)
        until(lambda: put(f"kv/a?acquire={waiter}"))

        until(lambda: succeeded(send("GET", "catalog/nodes?node-meta=rack:007")))
        assert succeeded(send("GET", "catalog/nodes?node-meta=rack:7")) == []
        assert succeeded(send("GET", "agent/self"))["Meta"]["rack"] == "007"

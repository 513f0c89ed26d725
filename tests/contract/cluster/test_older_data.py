"""Every reader of changes, on state that older log formats produced: changes without cause, time or client address."""

from __future__ import annotations

import asyncio

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.console.pages import PAGES
from tests.support import old_logs
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance, register, unregister

READS = [
    "/api/history",
    "/api/history?service=orders&instance=gone",
    "/api/why?service=orders&instance=gone",
    "/api/why?service=orders&instance=moved",
    "/api/why?ip=10.0.0.1",
    "/api/services",
    "/api/instances?service=orders",
    "/api/watch?since=1",
    "/eureka/apps/delta",
    "/v1/health/service/orders?index=1",
    "/ui/service?id=orders",
    "/ui/instance?service=orders&instance=stays",
    "/ui/instance?service=orders&instance=gone",
    "/ui/why?service=orders&instance=silent",
    *(f"/ui/{name}" for name in PAGES if name not in ("service", "instance", "why", "tokens")),
]


def node_with_data_of(log_format: int, how: str) -> Api:
    """A node that has applied each kind of change in ``log_format``, and then the upgrade."""
    cluster = LoopbackCluster("n1", "n2", log_format=log_format)
    node = cluster["n1"]
    stays, moved, gone, silent = (
        instance("orders", name, ip="10.0.0.1") for name in ("stays", "moved", "gone", "silent")
    )
    for command in (
        register(stays, moved, gone),
        register(silent, ttl_ms=1_000),
        register(stays, moved.replace(ip="10.0.0.2")),
        unregister(gone),
    ):
        asyncio.run(node.propose(command, timeout_ms=1_000))
    cluster.advance(2_000)
    if how == "from a snapshot":
        node.install_snapshot(cluster["n2"])
    old_logs.upgrade(cluster)
    return Api(node, HttpSettings(region_id="lab", consul=True, allowed_hosts=("node.test",)))


@pytest.mark.parametrize("how", ["from the log", "from a snapshot"])
@pytest.mark.parametrize("log_format", [2, 5])
def test_every_reader_of_changes_works(log_format: int, how: str) -> None:
    api = node_with_data_of(log_format, how)
    assert {path: api.get(path).status_code for path in READS} == dict.fromkeys(READS, 200)
    delta = api.post("/api/discovery/services-delta.json", {"regionId": "lab", "zoneId": "zone1", "version": 4}).json()
    assert [change["changeType"] for change in delta["delta"]["orders"]] == ["change", "change", "delete", "delete"]

    causes = ["removed", "removed", "changed"] if log_format == 2 else ["expired", "unregistered", "replaced"]
    events = [(event["instance_id"], event["event"]) for event in api.get("/api/history").json()["events"]]
    assert events[:4] == [*zip(("silent", "gone", "moved"), causes, strict=True), ("stays", "changed")]
    for name, cause in zip(("silent", "gone"), causes, strict=False):
        reasons = api.get(f"/api/why?service=orders&instance={name}").json()["reasons"]
        assert [reason["code"] for reason in reasons] == [cause]

"""Cursors of one cluster, presented to another that was restored from the same backup."""

from __future__ import annotations

import asyncio

import pytest

from artemis import snapshot
from artemis.api.config.settings import HttpSettings
from artemis.catalog.commands import Renew
from artemis.cluster import backup
from tests.support.http import Api, snake_instance, snake_key
from tests.support.loopback import EPOCH_MS, LoopbackCluster
from tests.support.replica import Replica, instance

HOUR_MS = 3_600_000
INSTANCE = snake_instance("orders", "a", region_id="lab", ip="10.0.0.1")


class Restored:
    """A cluster that began with the backup at wall clock ``at_ms``, and then took some writes."""

    def __init__(self, at_ms: int, writes: int) -> None:
        former = Replica()
        former.register(instance("orders", "saved", ip="10.0.0.9"))
        data = b"".join(backup.encode(backup.Label("lab", "n1", "", EPOCH_MS), former.registry.freeze()))
        cluster = LoopbackCluster("n1")
        self.node = cluster["n1"]
        cluster.restore(
            snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(data)).state))), at_ms
        )
        self.api = Api(self.node, HttpSettings(region_id="lab", consul=True))
        for port in range(1, writes + 1):
            self.api.post("/api/registry/register", {"instances": [INSTANCE | {"port": port}]})
        self.revision = self.node.registry.revision
        self.record = self.node.registry.find(instance("orders", "a").key)


@pytest.fixture(params=[HOUR_MS, -HOUR_MS, -EPOCH_MS + 1], ids=["later", "clock set back", "clock at 1970"])
def clusters(request):
    """The second cluster has had more writes, so with equal starting points it would know the first one's revision."""
    return Restored(EPOCH_MS, writes=2), Restored(EPOCH_MS + request.param, writes=5)


def test_a_long_poll_is_compacted(clusters) -> None:
    first, second = clusters
    response = second.api.get(f"/api/watch?since={first.revision}&wait=0")
    assert (response.json().get("compacted"), response.json()["revision"]) == (True, second.revision)


@pytest.mark.parametrize("consistency", ["linearizable", "session"])
@pytest.mark.parametrize("path", ["/api/discovery/services-delta.json", "/api/discovery/services-delta"])
def test_a_delta_is_compacted(clusters, path: str, consistency: str) -> None:
    first, second = clusters
    body = {"regionId": "lab", "zoneId": "z", "region_id": "lab", "zone_id": "z", "version": first.revision}
    response = second.api.post(path, body, x_artemis_consistency=consistency)
    assert "x-artemis-compacted" in response.headers, response.text


@pytest.mark.slow
def test_a_blocking_query_of_consul_returns_at_once_with_another_index(clusters) -> None:
    first, second = clusters
    index = first.api.get("/v1/health/service/orders").headers["x-consul-index"]
    for path in ("/v1/health/service/orders", "/v1/catalog/services"):
        response = second.api.get(f"{path}?index={index}&wait=5s")
        assert response.headers["x-consul-index"] == str(second.revision + 1) != index


def test_a_eureka_delta_makes_the_client_fetch_everything(clusters) -> None:
    _, second = clusters
    delta, full = (
        second.api.get(path, accept="application/json").json()["applications"]
        for path in ("/eureka/apps/delta", "/eureka/apps")
    )
    assert delta["apps__hashcode"] != full["apps__hashcode"]


@pytest.mark.slow
def test_revisions_and_epochs_in_conditions_and_renewals_do_not_match() -> None:
    first, second = Restored(EPOCH_MS, writes=2), Restored(EPOCH_MS + HOUR_MS, writes=2)
    for condition in ({"expected_revision": first.record.revision}, {"expected_epoch": first.record.lease_id}):
        second.api.post("/api/registry/unregister", {"instance_keys": [snake_key(INSTANCE) | condition]})
        assert second.node.registry.instance_count == 2
    renewed = asyncio.run(second.node.propose(Renew(lease_ids=(first.record.lease_id,)), timeout_ms=1_000))
    assert renewed.missing_leases == (0,)
    own = {"expected_revision": second.record.revision, "expected_epoch": second.record.lease_id}
    second.api.post("/api/registry/unregister", {"instance_keys": [snake_key(INSTANCE) | own]})
    assert second.node.registry.instance_count == 1


@pytest.mark.slow
def test_the_version_of_a_service_grows_even_if_the_service_is_as_in_the_backup() -> None:
    first, second = Restored(EPOCH_MS, writes=2), Restored(EPOCH_MS + HOUR_MS, writes=0)
    body = {"resource_names": ["orders"]}
    before, after = (
        int(each.api.post("/v3/discovery:endpoints", body).json()["version_info"]) for each in (first, second)
    )
    assert before < after < 2**53

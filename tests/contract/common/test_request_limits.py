"""Large requests that a released version accepted are still accepted with the default settings."""

from __future__ import annotations

import orjson
import pytest

from artemis.api.config.settings import HttpSettings
from tests.support.http import Api
from tests.support.java_sockets import SUCCESS
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import HEARTBEAT, played, serving

PLANES = ["/api/registry/{}.json", "/api/replication/registry/{}.json"]


def instances(count, metadata_entries):
    metadata = {f"k{number}": "on" for number in range(metadata_entries)}
    return [
        {"regionId": "r", "serviceId": "s", "instanceId": f"i{number}", "url": "http://h", "metadata": metadata}
        for number in range(count)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("path", PLANES)
@pytest.mark.parametrize(("count", "metadata_entries"), [(5_000, 20), (1_001, 100)])
def test_a_large_write_is_applied_as_one_log_entry(path, count, metadata_entries):
    node = LoopbackCluster("n1")["n1"]
    api, body = Api(node), {"instances": instances(count, metadata_entries)}
    for operation, registered in (("register", count), ("heartbeat", count), ("unregister", 0)):
        before = node.registry.applied_index
        response = api.post(path.format(operation), body, x_artemis_replication="1")
        assert response.json()["responseStatus"]["errorCode"] == "success", response.text[:300]
        assert node.registry.applied_index == before + 1
        service = node.registry.service("s")
        assert (len(service.records) if service else 0) == registered


@pytest.mark.slow
@played
async def test_a_websocket_heartbeat_may_name_5000_instances():
    node = LoopbackCluster("n1")["n1"]
    body = {"instances": instances(5_000, 5)}
    headers = {"content-type": "application/json"}
    await Api(node).sending("POST", PLANES[0].format("register"), content=orjson.dumps(body), headers=headers)
    async with serving(node) as site, site.open(HEARTBEAT) as talk:
        assert await talk.ask(body) == SUCCESS


@pytest.mark.parametrize(("settings", "count"), [(HttpSettings(), 5_000), (HttpSettings(items_max=6_000), 6_000)])
def test_a_lookup_may_name_items_max_services_with_discovery_data(settings, count):
    data = {f"key{number}": "value" for number in range(5)}
    configs = [{"serviceId": f"s{n}", "regionId": "r", "zoneId": "z", "discoveryData": data} for n in range(count)]
    response = Api(LoopbackCluster("n1")["n1"], settings).post(
        "/api/discovery/lookup.json", {"discoveryConfigs": configs}
    )
    assert len(response.json()["services"]) == count

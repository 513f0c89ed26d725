"""Every native lookup filters by ``tag``, as DNS and Consul's API do."""

import re

import pytest

from artemis.api.http import dispatch
from tests.support.http import ADMIN, Api, snake_instance
from tests.support.loopback import LoopbackCluster

ORDERS = {"service_id": "orders"}
LOOKUPS = [
    ("/api/discovery/service?service_id=orders&", None),
    ("/artemis/api/discovery/service.json?serviceId=orders&", None),
    ("/api/discovery/service?", {"discovery_config": ORDERS}),
    ("/api/discovery/lookup?", {"discovery_configs": [ORDERS]}),
    ("/api/discovery/lookup?", {"discovery_configs": [ORDERS, {"service_id": "unknown"}]}),
    ("/api/discovery/services?", None),
    ("/api/discovery/services?", {"region_id": "local"}),
    ("/api/discovery/prometheus?", None),
    ("/api/discovery/traefik?services=orders&", None),
]


@pytest.fixture
def api(monkeypatch):
    monkeypatch.setattr(dispatch, "COMPRESSED_BYTES_MIN", 1)  # compressed bodies have a cache of their own
    api = Api(LoopbackCluster()["n1"])
    metadata = {1: {"tags": "Blue, fast"}, 2: {"tags": "blue", "disk": "ssd"}, 3: {}}
    instances = [
        snake_instance("orders", f"i{n}", ip=f"10.0.0.{n}", url=f"http://10.0.0.{n}", group_id=f"g{n}", metadata=each)
        for n, each in metadata.items()
    ]
    api.post("/api/registry/register", {"instances": instances})
    return api


def send(api, path, body):
    return api.send("GET" if body is None else "POST", path, body=body)


def hosts(api, path, body=None):
    return "".join(sorted(set(re.findall(r"10\.0\.0\.(\d)", send(api, path, body).raise_for_status().text))))


def test_all_tags_must_match_and_no_cache_mixes_up_the_selections(api):
    expected = {"rule=none": "123", "tag=BLUE": "12", "tag=blue&tag=fast": "1", "tag=disk=ssd": "2", "tag=blu": ""}
    for path, body in LOOKUPS:
        for _ in range(2):
            assert {query: hosts(api, path + query, body) for query in expected} == expected, (path, body)


def test_an_empty_tag_is_refused(api):
    for path, body in LOOKUPS:
        assert send(api, f"{path}tag=", body).json()["message"] == "tag: must not be empty", path


def test_the_tag_primary_follows_the_election(api):
    api.post("/api/primaries/enable", ORDERS, **ADMIN).raise_for_status()
    for number in "23":
        moved = {**ORDERS, "to": f"i{number}"}
        api.post("/api/primaries/move", moved, **ADMIN).raise_for_status()
        assert {hosts(api, f"{path}tag=primary", body) for path, body in LOOKUPS} == {number}


def test_the_node_picks_one_instance_among_those_with_the_tag_by_their_shares(api, monkeypatch):
    def pick(query):
        return send(api, f"/api/discovery/lookup?{query}", {"discovery_config": ORDERS, "strategy": "round-robin"})

    assert {pick("tag=blue").json()["instance"]["instance_id"] for _ in range(4)} == {"i1", "i2"}
    assert pick("tag=red").status_code == 404

    groups = [{"group_id": f"g{n}", "weight": weight} for n, weight in ((1, 1), (2, 1), (3, 98))]
    rule = {**ORDERS, "rule": "canary", "groups": groups, "by": "ann", "reason": "a test"}
    api.post("/api/rules/set", rule, **ADMIN).raise_for_status()
    picked = set()
    for chance in (0.4, 0.6):
        monkeypatch.setattr("random.random", lambda chance=chance: chance)
        picked.add(pick("tag=blue").json()["instance"]["instance_id"])
    assert picked == {"i1", "i2"}

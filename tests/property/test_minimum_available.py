"""Concurrent pull-outs with ``min_available`` through different members never take a service below that minimum.

The requests of a round all pass the forecast of their member before the first is in the log. The sweep is limited to
one instance for each entry, so lookups lag behind the pull-outs. The verdict comes from lookups alone.
"""

import asyncio
from unittest.mock import patch

import orjson
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import HttpSettings
from artemis.traffic import sweep
from tests.support.examples import examples
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster
from tests.support.operating import ANN, member, succeeded

MEMBERS = ("n1", "n2", "n3")
SERVICES = ("orders", "billing")

services = st.sampled_from(SERVICES)
machines = st.sampled_from(["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"])
zones = st.sampled_from("abc")
groups = st.sampled_from(["default", "blue"])
placements = st.fixed_dictionaries(
    {
        "service_id": services,
        "ip": machines,
        "zone_id": zones,
        "group_id": groups,
        "status": st.sampled_from(["up", "up", "up", "down"]),
    }
)
names = st.integers(0, 5).map("i{}".format)
targets = st.one_of(
    st.tuples(st.just("machine"), st.fixed_dictionaries({"ip": machines})),
    st.tuples(st.just("zone"), st.fixed_dictionaries({"zone_id": zones, "all_services": st.just(True)})),
    st.tuples(st.just("zone"), st.fixed_dictionaries({"zone_id": zones, "service_id": services})),
    st.tuples(st.just("group"), st.fixed_dictionaries({"zone_id": zones, "service_id": services, "group_id": groups})),
    st.tuples(st.just("instance"), st.fixed_dictionaries({"service_id": services, "instance_id": names})),
)
requests = st.lists(st.tuples(st.sampled_from(MEMBERS), targets), min_size=2, max_size=6)


def available(api):
    """The instances that a client would call, by service."""
    lookup = {"discovery_configs": [{"service_id": each} for each in SERVICES]}
    found = api.post("/api/discovery/lookup", lookup).json()["services"]
    return {each["service_id"]: [one for one in each["instances"] if one["status"] == "up"] for each in found}


def is_covered(instance, target):
    return all(instance[field] == value for field, value in target[1].items() if field != "all_services")


async def send_together(cluster, apis, round_, minimum):
    def send(node_id, target):
        body = orjson.dumps({target[0]: target[1], "min_available": minimum, "strict": False, **ANN})
        return apis[node_id].sending(
            "POST", "/api/pull-out", content=body, headers={"content-type": "application/json"}
        )

    responses = asyncio.gather(*[send(*request) for request in round_])
    while not (await asyncio.wait([responses], timeout=0.001))[0]:
        while cluster["n1"].registry.unfinished:
            cluster.advance(0)
    return responses.result()


@pytest.mark.slow
@settings(max_examples=examples(50))
@given(st.lists(placements, min_size=4, max_size=12), st.integers(1, 3), st.lists(requests, min_size=1, max_size=2))
@example(
    [{"service_id": "orders", "zone_id": zone} for zone in "aaabbbccc"],
    3,
    [
        [
            (node_id, ("zone", {"zone_id": zone, "service_id": "orders"}))
            for node_id, zone in zip(MEMBERS, "cba", strict=True)
        ]
    ],
)
def test_concurrent_pull_outs_keep_the_minimum(placed, minimum, rounds):
    cluster = LoopbackCluster(*MEMBERS)
    cluster.sweeps = False
    apis = {each: Api(cluster[each], HttpSettings(region_id="lab", console=False)) for each in MEMBERS}
    instances = [member(f"i{number}", port=number + 1, **fields) for number, fields in enumerate(placed)]
    succeeded(apis["n1"].post("/api/registry/register", {"instances": instances}))

    for round_ in rounds:
        before = available(apis["n1"])
        with patch.object(sweep, "SEARCHED_MAX", 2):
            responses = asyncio.run(send_together(cluster, apis, round_, minimum))
        after = available(apis["n2"])

        accepted = []
        for (_, target), response in zip(round_, responses, strict=True):
            if response.status_code != 409:
                succeeded(response)
                accepted.append(target)
                continue
            # A refusal is justified. Pull-outs only remove instances, so the reason outlasts the round.
            assert response.json()["remaining"]
            for service_id, count in response.json()["remaining"].items():
                assert any(is_covered(each, target) for each in before[service_id])
                assert len([each for each in after[service_id] if not is_covered(each, target)]) <= count < minimum
        for service_id in SERVICES:
            assert len(after[service_id]) >= min(minimum, len(before[service_id]))
            uncovered = [each for each in before[service_id] if not any(is_covered(each, one) for one in accepted)]
            assert after[service_id] == uncovered
    assert len({cluster[each].registry.state_digest() for each in MEMBERS}) == 1

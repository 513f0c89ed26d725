"""Protection against mass eviction as clients and operators see it."""

from __future__ import annotations

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from artemis.api.jobs.protection_log import ProtectionLog
from artemis.leases.part import SetProtection
from artemis.leases.protection import CHECK_MS, ProtectionSettings
from tests.support.http import Api, camel_instance
from tests.support.loopback import LoopbackCluster

REGISTER = "/artemis/api/registry/register.json"
UNREGISTER = "/artemis/api/registry/unregister.json"
HEARTBEAT = "/artemis/api/registry/heartbeat.json"
LOOKUP = "/artemis/api/discovery/lookup.json"
DUE_MS = 20_200


def silent(*services: tuple[str, int]) -> tuple[LoopbackCluster, Api, list[dict[str, object]]]:
    cluster = LoopbackCluster()
    api = Api(cluster["n1"])
    instances = [
        camel_instance(service_id, instance_id=f"{service_id}-{number}")
        for service_id, size in services
        for number in range(size)
    ]
    api.post(REGISTER, {"instances": instances})
    cluster.advance(1)
    api.post(HEARTBEAT, {"instances": instances})  # only leases that were renewed are protected
    cluster.advance(DUE_MS)
    return cluster, api, instances


def sample(api: Api, name: str, **labels: str) -> float:
    families = text_string_to_metric_families(api.get("/metrics").text)
    (value,) = [
        each.value for family in families for each in family.samples if (each.name, each.labels) == (name, labels)
    ]
    return value


@pytest.mark.parametrize(
    ("services", "said"),
    [((("svc1", 49),), None), ((("svc1", 60),), "services"), ((("svc1", 40), ("svc2", 40)), "registry")],
)
def test_every_answer_says_what_is_protected(services: tuple[tuple[str, int], ...], said: str | None) -> None:
    _, api, _ = silent(*services)
    assert api.post(LOOKUP, {"discoveryConfigs": [{"serviceId": "svc1"}]}).headers.get("x-artemis-protection") == said


def test_held_instances_are_listed_renewed_and_unregistered_as_ever() -> None:
    cluster, api, instances = silent(("svc1", 60))
    found = api.post(LOOKUP, {"discoveryConfigs": [{"serviceId": "svc1"}]}).json()
    assert len(found["services"][0]["instances"]) == 60
    answer = api.post(HEARTBEAT, {"instances": instances[:30]}).json()
    assert answer["responseStatus"]["status"] == "success"
    answer = api.post(UNREGISTER, {"instances": instances[30:]}).json()
    assert answer["responseStatus"]["status"] == "success"
    cluster.advance(CHECK_MS)
    answer = api.post(LOOKUP, {"discoveryConfigs": [{"serviceId": "svc1"}]})
    assert len(answer.json()["services"][0]["instances"]) == 30
    assert "x-artemis-protection" not in answer.headers


def marked(instances: list[dict[str, object]]) -> set[object]:
    """Ids of the instances that an answer marks as held, in either spelling."""
    assert {instance.get("held", True) for instance in instances} <= {True}, "nobody else has the field"
    return {instance.get("instanceId") or instance.get("instance_id") for instance in instances if "held" in instance}


@pytest.mark.parametrize("revisions", ["false", "true"])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        (LOOKUP, {"discoveryConfigs": [{"serviceId": "SVC1"}]}),
        ("/api/discovery/lookup", {"discovery_configs": [{"service_id": "svc1"}]}),
        ("/api/discovery/lookup", {"discoveryConfigs": [{"serviceId": "svc1"}]}),
        ("/artemis/api/discovery/services.json", {}),
        ("/api/discovery/services", {}),
        ("/artemis/api/discovery/services.json?region_id=lab", None),
        ("/api/discovery/services?region_id=lab", None),
    ],
)
def test_look_ups_mark_the_held_instances_as_long_as_they_are_held(path: str, body: object, revisions: str) -> None:
    cluster, api, instances = silent(("svc1", 60))

    def held() -> set[object]:
        answer = api.send(
            "GET" if body is None else "POST", path, body=body, headers={"x-artemis-instance-revisions": revisions}
        )
        (service,) = answer.json()["services"]
        assert len(service["instances"]) == 60
        return marked(service["instances"])

    ids = [instance["instanceId"] for instance in instances]
    assert held() == set(ids)
    revision = cluster["n1"].registry.revision
    api.post(HEARTBEAT, {"instances": instances[:59]})
    assert held() == {ids[59]}, "at the same revision"
    api.post(HEARTBEAT, {"instances": instances[59:]})
    assert held() == set()
    assert cluster["n1"].registry.revision == revision


def test_a_picked_instance_is_marked_too() -> None:
    _, api, instances = silent(("svc1", 60))
    pick = {"discovery_config": {"service_id": "svc1"}, "strategy": "round-robin"}
    assert api.post("/api/discovery/lookup", pick).json()["instance"]["held"] is True
    api.post(HEARTBEAT, {"instances": instances})
    assert "held" not in api.post("/api/discovery/lookup", pick).json()["instance"]


def test_a_held_instance_may_be_registered_as_it_was_looked_up() -> None:
    _, api, _ = silent(("svc1", 60))
    lookup = {"discoveryConfigs": [{"serviceId": "svc1"}]}
    found = api.post(LOOKUP, lookup).json()["services"][0]["instances"]
    assert api.post(REGISTER, {"instances": found}).json()["responseStatus"]["errorCode"] == "success"
    assert marked(api.post(LOOKUP, lookup).json()["services"][0]["instances"]) == set()


@pytest.mark.slow
def test_the_log_says_once_what_began_protection_and_what_ended_it(caplog: pytest.LogCaptureFixture) -> None:
    cluster, api, _ = silent()
    node = cluster["n1"]
    ProtectionLog(node)
    instances = [camel_instance(instance_id=f"i{number}") for number in range(60)]
    api.post(REGISTER, {"instances": instances})
    cluster.advance(1)
    api.post(HEARTBEAT, {"instances": instances})
    node.ready = False
    cluster.advance(DUE_MS)
    assert not caplog.messages, "a node that applies old entries after its start repeats nothing"
    node.ready = True
    for _ in range(14):
        cluster.advance(CHECK_MS)
        api.post(HEARTBEAT, {"instances": instances[:50]})
    assert caplog.messages == [
        "protection began, because too many leases are overdue: 60 of 60 of 'svc1' (allowed: 49 in 10 s); they are held"
        " for up to 300 s",
        "protection ended after 11 s: of 60 held leases 10 expired, the others were renewed or unregistered",
    ]


@pytest.mark.parametrize(
    ("services", "said"),
    [
        ([("s1", 40), ("s2", 40)], "80 of 80 of the registry (allowed: 49 in 10 s);"),
        (
            [(f"s{number}", 60) for number in range(5)],
            ", ".join(f"60 of 60 of 's{number}' (allowed: 49 in 10 s)" for number in range(3))
            + ", and 2 more services;",
        ),
    ],
)
def test_one_line_tells_of_many_services(
    services: list[tuple[str, int]], said: str, caplog: pytest.LogCaptureFixture
) -> None:
    cluster, _, _ = silent(*services)
    ProtectionLog(cluster["n1"])
    cluster.advance(1)
    (message,) = caplog.messages
    assert said in message


@pytest.mark.slow
def test_metrics_tell_of_leases_and_of_what_is_held() -> None:
    cluster, api, instances = silent(("svc1", 60))
    api.post(HEARTBEAT, {"instances": instances[:50]})
    assert sample(api, "artemis_lease_registrations_total") == 60
    assert sample(api, "artemis_lease_renewals_total") == 60 + 50
    assert sample(api, "artemis_lease_held_total") == 60
    assert sample(api, "artemis_lease_evictions_total") == 0
    assert sample(api, "artemis_protection_enabled") == 1
    assert sample(api, "artemis_protection_active") == 0
    assert sample(api, "artemis_protection_services") == 1
    assert sample(api, "artemis_protection_held_leases") == 10
    cluster.advance(300_000)
    assert sample(api, "artemis_protection_held_leases") == 50, "ten ended, and fifty more are due"
    assert sample(api, "artemis_lease_evictions_total") == 10
    assert sample(api, "artemis_lease_expiry_lateness_seconds_bucket", le="300.0") == 10
    assert sample(api, "artemis_lease_expiry_lateness_seconds_bucket", le="60.0") == 0
    assert sample(api, "artemis_lease_expiry_lateness_seconds_sum") == 3_000


def test_the_lateness_of_an_ordinary_end_is_what_the_clock_had_passed_the_deadline() -> None:
    cluster, api, _ = silent()
    api.post(REGISTER, {"instances": [camel_instance()]})
    cluster.advance(DUE_MS + 120)
    assert sample(api, "artemis_lease_expiry_lateness_seconds_bucket", le="0.1") == 0
    assert sample(api, "artemis_lease_expiry_lateness_seconds_bucket", le="0.15") == 1
    assert sample(api, "artemis_lease_expiry_lateness_seconds_sum") == pytest.approx(0.12)


def test_it_can_be_switched_off() -> None:
    cluster, api, _ = silent()
    node = cluster["n1"]
    asyncio.run(node.propose(SetProtection(ProtectionSettings(enabled=False)), timeout_ms=1_000))
    api.post(REGISTER, {"instances": [camel_instance(instance_id=f"i{number}") for number in range(60)]})
    cluster.advance(DUE_MS)
    assert node.registry.instance_count == 0
    assert sample(api, "artemis_protection_enabled") == 0

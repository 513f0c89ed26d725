"""At the quota, new instances get a clear error. The verbose probe warns before."""

from __future__ import annotations

import asyncio

import pytest

from artemis.catalog.commands import Quota, SetQuota
from tests.support.http import Api, camel_instance, snake_instance
from tests.support.loopback import LoopbackCluster

CAMEL, SNAKE = "/artemis/api/registry/register.json", "/api/registry/register.json"


def limited(quota: Quota) -> Api:
    node = LoopbackCluster()["n1"]

    async def limit() -> None:
        await node.propose(SetQuota(quota), timeout_ms=1_000)

    asyncio.run(limit())
    return Api(node)


@pytest.mark.parametrize(
    ("quota", "error"),
    [
        (
            Quota(instances=1, bytes=10**6),
            "instances: the registry is full: new instances would exceed quota_instances = 1 or quota_bytes = 1000000",
        ),
        (Quota(instance_bytes=9), "instance: must not exceed quota_instance_bytes = 9"),
    ],
)
def test_a_registration_beyond_the_quota_says_which_limit_it_exceeds(quota: Quota, error: str) -> None:
    api = limited(quota)
    two = [camel_instance(instance_id=each) for each in ("a", "b")]
    status = api.post(CAMEL, {"instances": two}).json()["responseStatus"]
    assert (status["errorCode"], status["message"]) == ("bad-request", error)
    answer = api.post(SNAKE, {"instances": [snake_instance(instance_id=each) for each in ("a", "b")]})
    assert answer.json()["response_status"]["error_message"] == error
    assert answer.headers["x-artemis-outcome"] == "not-applied"


def test_the_probe_warns_at_80_percent() -> None:
    api = limited(Quota(instances=5))
    for number in range(4):
        assert "quota" not in api.get("/readyz?verbose").text
        api.post(CAMEL, {"instances": [camel_instance(instance_id=str(number))]})
    assert "[!]80% of quota_instances are used\n" in api.get("/readyz?verbose").text

"""Health checks and permanent instances in both clients, against the registry in memory."""

from __future__ import annotations

import asyncio
import re

import pytest

from artemis.client import Check, Instance, InvalidInput, Refused, Unavailable, testing
from artemis.client.connection.policy import RetryPolicy
from tests.support.paths import ROOT

DB = Instance(service_id="db", instance_id="db-1", ip="10.0.0.9", port=5432, url="postgres://10.0.0.9:5432/")
TCP = Check(type="tcp", remove_after_ms=60_000)


@pytest.fixture
def registry():
    with testing.registry() as registry:
        yield registry


@pytest.fixture
def client(registry):
    with registry.client(policy=RetryPolicy(attempts_max=1)) as client:
        yield client


def is_listed(client):
    return bool(client.lookup("db").instances)


def test_a_permanent_instance_outlives_its_client(registry, client):
    with registry.client() as owner:
        leased = owner.register(DB)
        registration = owner.register(DB, permanent=True)
    registry.advance(400 * 86_400)
    assert (is_listed(client), leased.state, registration.state, registration.ttl_ms) == (True, "closed", "active", 0)


def test_unregistering_a_permanent_instance_can_be_repeated_after_an_outage(registry, client):
    registration = client.register(DB, permanent=True)
    registry.available = False
    with pytest.raises(Unavailable):
        registration.unregister()
    registry.available = True
    registration.unregister()
    assert (is_listed(client), registration.state) == (False, "closed")


def test_a_test_decides_the_verdict_of_a_probed_check(registry, client):
    client.register(DB, checks=[TCP], permanent=True)
    assert is_listed(client)
    registry.set_health(DB, "failing")
    assert (is_listed(client), client.why("db", "db-1")[0].code) == (False, "check-failing")
    registry.advance(60)
    assert client.why("db", "db-1")[0].code == "check-removed"
    with pytest.raises(InvalidInput):
        registry.set_health(DB, "passing")


def test_checks_are_sent_again_when_a_lost_lease_is_recovered(registry, client):
    async def main():
        back = asyncio.Event()
        async with registry.async_client() as owner:
            await owner.register(DB, 1_000, checks=[TCP], on_reregistered=lambda _: back.set())
            registry.advance(2)
            await asyncio.wait_for(back.wait(), 30)
            registry.set_health(DB, "failing")
            assert not is_listed(client)

    asyncio.run(main())


def test_an_application_reports_to_its_ttl_check(registry, client):
    registration = client.register(DB, checks=[Check(type="ttl", ttl_ms=5_000)], permanent=True)
    assert not is_listed(client)
    registration.report()
    assert is_listed(client)
    registry.advance(6)
    assert not is_listed(client)
    registration.report("warning", "slow disk")
    assert "slow disk" in client.why("db", "db-1")[0].text
    with pytest.raises(Refused, match="no TTL check"):
        registration.report(name="other")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"checks": TCP}, "checks: must be a list"),
        ({"checks": [{"type": "tcp"}]}, r"checks\[0\]: must be a Check"),
        ({"checks": [Check(type="tcp", interval_ms="10s")]}, r"checks\[0\].interval_ms"),
        ({"checks": [Check(type="tcp", interval_ms=1)]}, r"checks\[0\].interval_ms: must be 1000"),
        ({"permanent": True, "ttl_ms": 5_000}, "permanent: cannot be combined"),
    ],
)
def test_invalid_arguments_name_their_field(client, options, message):
    with pytest.raises((InvalidInput, Refused), match=message):
        client.register(DB, **options)
    assert not is_listed(client)


def test_the_example_in_the_manual_runs():
    page = (ROOT / "docs" / "health-checks.md").read_text("utf-8")
    (block,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    exec(block, {})

"""How long a service has existed, and so for how long its outage is reported."""

import pytest

from artemis import formats, snapshot
from artemis.catalog.commands import UnregisterCrashed
from artemis.outages import lifetimes, retention
from tests.support.checks import CheckedReplica
from tests.support.http import NOW_MS
from tests.support.replica import frozen_bytes, instance, unregister

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
ONE = instance()


def wait(replica, duration_ms):
    replica.registry = snapshot.decode(frozen_bytes(replica.registry))  # as after a restart
    replica.step(replica.clock_ms + duration_ms)


def lose(replica, *instances):
    replica.register(*instances, ttl_ms=5_000)
    wait(replica, 10_000)


def reported(replica, now_ms=0):
    registry = replica.registry
    tables = registry.losses, registry.interruptions
    return [sorted(each.key.service_id for each in table.current(now_ms, registry)) for table in tables]


def assert_reported_for(replica, duration_ms):
    wait(replica, duration_ms - 1)
    assert reported(replica) == [["orders"], ["orders"]]
    wait(replica, 1)
    assert reported(replica) == [[], []]
    wait(replica, 1)
    assert not replica.registry.clock_needed, "nothing of the service is left"


@pytest.mark.parametrize(
    ("age_ms", "expected_ms"),
    [
        (0, HOUR_MS),
        (HOUR_MS // 2, HOUR_MS),
        (5 * HOUR_MS, 5 * HOUR_MS),
        (9 * DAY_MS, 9 * DAY_MS),
        (400 * DAY_MS, 30 * DAY_MS),
    ],
)
def test_an_outage_is_reported_for_as_long_as_the_service_had_existed(age_ms, expected_ms):
    replica = CheckedReplica()
    replica.add(ONE)
    wait(replica, age_ms)
    lose(replica, ONE)
    assert_reported_for(replica, expected_ms)


@pytest.mark.parametrize("how", ["unregistered", "expired", "crashed"])
@pytest.mark.parametrize("gap_ms", [0, HOUR_MS, HOUR_MS + 1, DAY_MS])
def test_an_age_survives_a_gap_of_up_to_an_hour(how, gap_ms):
    replica = CheckedReplica()
    replica.add(ONE)
    wait(replica, 2 * DAY_MS - 10_000 * (how == "expired"))
    if how == "expired":
        lose(replica, ONE)
    else:
        replica.propose(unregister(ONE) if how == "unregistered" else UnregisterCrashed((ONE.key,), crash="1"))
    replica.clock_ms += gap_ms  # the next entry has the registration
    lose(replica, instance(instance_id="next"))
    assert_reported_for(replica, 2 * DAY_MS + gap_ms if gap_ms <= HOUR_MS else HOUR_MS)


def test_an_age_survives_an_upgrade_and_a_restore():
    replica = CheckedReplica(log_format=formats.SERVICE_AGES - 1)
    replica.add(ONE, ttl_ms=10 * DAY_MS)
    wait(replica, DAY_MS)
    replica.log_format = formats.SERVICE_AGES
    wait(replica, DAY_MS)
    replica.registry.start_new_cluster(NOW_MS)
    replica.entry()
    lose(replica, ONE)
    assert_reported_for(replica, 2 * DAY_MS)


def test_the_previous_format_reports_for_an_hour():
    replica = CheckedReplica(log_format=formats.SERVICE_AGES - 1)
    replica.add(ONE)
    wait(replica, DAY_MS)
    lose(replica, ONE)
    assert_reported_for(replica, HOUR_MS)


def test_a_backup_reports_an_outage_only_while_the_original_cluster_would():
    replica = CheckedReplica()
    replica.epoch_ms = NOW_MS
    replica.add(ONE)
    wait(replica, 5 * DAY_MS)
    lose(replica, ONE)
    replica.registry.start_new_cluster(NOW_MS + replica.clock_ms)
    replica.entry()
    assert reported(replica, NOW_MS + 9 * DAY_MS) == [["orders"], ["orders"]]
    assert reported(replica, NOW_MS + 11 * DAY_MS) == [[], []]


def test_a_long_outage_does_not_keep_later_short_ones_stored(monkeypatch):
    monkeypatch.setattr(retention, "EXPIRIES_MAX", 2)
    replica = CheckedReplica()
    replica.add(ONE)
    wait(replica, DAY_MS)
    lose(replica, ONE)
    jobs = [instance(f"job-{number}") for number in range(5)]
    lose(replica, *jobs)
    registry, stored = replica.registry, []
    for step_ms in HOUR_MS, 0, 0:
        wait(replica, step_ms)
        registry = replica.registry
        stored.append(sum(registry.losses.is_last_removed(each.key) for each in jobs))
        assert len(registry.interruptions.service_ids()) == stored[-1] + 1
        assert reported(replica) == [["orders"], ["orders"]]
    assert stored == [3, 1, 0]


@pytest.mark.parametrize("padding", [0, 600])
def test_a_flood_of_jobs_does_not_cost_a_restarting_service_its_age(monkeypatch, padding):
    monkeypatch.setattr(lifetimes, "BYTES_MAX", 20 * lifetimes.ROW_BYTES_MIN)
    replica = CheckedReplica()
    replica.add(ONE)
    wait(replica, DAY_MS)
    replica.propose(unregister(ONE))
    for number in range(100):
        job = instance(f"job-{number}{'x' * padding}")
        replica.register(job)
        replica.propose(unregister(job))
        remembered = replica.registry.part(lifetimes.Lifetimes).by_service
        assert sum(max(len(name), lifetimes.ROW_BYTES_MIN) for name in remembered) <= lifetimes.BYTES_MAX
    lose(replica, ONE)
    assert_reported_for(replica, DAY_MS)

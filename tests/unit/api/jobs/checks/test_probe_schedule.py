"""When assigned checks are probed."""

from collections import Counter

import pytest

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.messages import Assign
from artemis.api.jobs.checks.schedule import ProbeSchedule

TARGET = CheckTarget(type="tcp", host="127.0.0.1", is_name=False, port=1, timeout_ms=2_000)


def assignment(check_id, *, is_healthy=True, immediately=False, interval_ms=10_000):
    return Assign(check_id, 1, TARGET, interval_ms, is_healthy, immediately)


def started(schedule, now_ms):
    return [each.check_id for each in schedule.start_due(now_ms, 10_000)]


@pytest.mark.parametrize("immediately", [True, False])
def test_probes_are_spread_evenly_and_keep_their_interval(immediately):
    schedule, times = ProbeSchedule(), {check_id: [] for check_id in range(1_000)}
    for check_id in times:
        schedule.assign(assignment(check_id, immediately=immediately), 0)
    for now_ms in range(0, 40_000, 100):
        for check_id in started(schedule, now_ms):
            times[check_id].append(now_ms)
            schedule.finish(check_id, now_ms)
    assert max(each[0] for each in times.values()) <= (0 if immediately else 10_000 - TARGET.timeout_ms)
    assert all(each[1] - each[0] <= 10_000 == each[3] - each[2] for each in times.values())
    per_second = Counter(at_ms // 1_000 for each in times.values() for at_ms in each if at_ms >= 20_000)
    assert 90 <= min(per_second.values()) <= max(per_second.values()) <= 110


def test_probes_of_a_check_never_overlap():
    schedule = ProbeSchedule()
    schedule.assign(assignment(1, immediately=True), 0)
    assert started(schedule, 0) == [1]
    schedule.assign(assignment(1, immediately=True), 1)
    assert started(schedule, 60_000) == []
    schedule.release(1)
    schedule.assign(assignment(1, immediately=True), 60_000)
    assert (started(schedule, 60_001), schedule.delay_ms(60_001)) == ([], 0)
    schedule.finish(1, 0)
    assert started(schedule, 60_002) == [1]
    schedule.release(1)
    schedule.finish(1, 0)
    assert started(schedule, 200_000) == []


def test_unhealthy_checks_take_at_most_half_of_the_sockets():
    schedule = ProbeSchedule(open_max=4)
    for check_id in range(10):
        schedule.assign(assignment(check_id, is_healthy=check_id >= 5, immediately=True), 0)
    assert started(schedule, 0) == [0, 1, 5, 6]
    assert schedule.delay_ms(700) == 700
    schedule.finish(5, 0)
    assert started(schedule, 1) == [7]
    schedule.finish(0, 0)
    assert started(schedule, 2) == [2]


def test_released_checks_do_not_pile_up():
    schedule = ProbeSchedule()
    schedule.assign(assignment(0, immediately=True), 0)
    for check_id in range(1, 5_000):
        schedule.assign(assignment(check_id, interval_ms=3_600_000), 0)
        schedule.release(check_id)
    assert len(schedule._queues[True]) < 1_100
    assert started(schedule, 3_600_000) == [0]


def test_a_confirmation_does_not_wait_behind_a_backlog():
    schedule = ProbeSchedule()
    for check_id in range(100):
        schedule.assign(assignment(check_id), 0)
    schedule.assign(assignment(100, is_healthy=False, immediately=True), 30_000)
    schedule.assign(assignment(101, immediately=True), 30_000)
    assert [each.check_id for each in schedule.start_due(30_000, 1)] == [101]
    assert started(schedule, 30_000)[-1] == 100


def test_skipped_probes_are_counted_unless_the_instance_is_what_takes_long():
    schedule = ProbeSchedule()
    schedule.assign(assignment(0, immediately=True, interval_ms=1_000), 0)
    assert started(schedule, 0) == [0]
    schedule.finish(0, 10_000)
    assert (schedule.delay_ms(10_050), started(schedule, 10_050), schedule.skipped) == (50, [0], 0)
    schedule.finish(0, 10_100)
    assert (started(schedule, 14_500), schedule.skipped) == ([0], 3)

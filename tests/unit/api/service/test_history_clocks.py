"""The chart and ``why`` say what happened, or that they do not know, despite gaps and a wrong wall clock."""

from random import Random

import pytest

from artemis.api.console.chart import chart_of
from artemis.api.service.history.chart import PERIODS
from artemis.api.service.reports.diagnosis import Finding, format_time
from artemis.api.service.reports.outage_causes import OutageReport
from artemis.part import StateLimits
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from tests.support.history_writes import apply, register, unregister
from tests.support.linked_node import at
from tests.support.loopback import LoopbackCluster
from tests.support.recorded import RecordingMember

pytestmark = pytest.mark.anyio

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
SHORT = StateLimits(changes_max=5)
FIRST = at("lab", "orders")
TARGET = Target("instance", "lab", "orders", name=FIRST.instance_id)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def member(tmp_path):
    member = RecordingMember(LoopbackCluster("n1", limits=SHORT), tmp_path / "n1", limits=SHORT)
    yield member
    member.close()


def operate(member, edit, who):
    member.cluster.clock_ms += 2 * MINUTE_MS
    apply(member, Manage((edit,), Author(who, at_ms=member.now_ms())), 0)


async def why(member, code="service", instance=None):
    report = OutageReport(member.node, member.search)
    findings = await report.complete([Finding(code, "")], "orders", instance, may_list_tokens=False)
    return " ".join(finding.text for finding in findings)


async def last_levels(member):
    return {name: (await member.charts.chart("orders", period)).serving[-1] for name, period in PERIODS.items()}


@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, 0, -2 * HOUR_MS])
@pytest.mark.parametrize("later_ms", [5 * MINUTE_MS, 3 * HOUR_MS])
async def test_a_pull_out_under_a_wrong_clock_is_not_blamed_for_a_later_outage(member, error_ms, later_ms):
    register(member, FIRST)
    await member.sync()
    member.clock_error_ms = error_ms
    operate(member, Begin(TARGET, "pull-out"), "ann")
    operate(member, End(TARGET, None), "ann")
    member.clock_error_ms = 0
    unregister(member, FIRST, after_ms=5 * MINUTE_MS)
    since = format_time(member.now_ms())
    member.cluster.advance(later_ms)
    member.node.catch_up()

    assert f"None has served since {since}, when the last one, '{FIRST.instance_id}', was unreg" in await why(member)
    assert set((await last_levels(member)).values()) == {0}
    times = [row.at for row in await member.rows("orders")]
    assert times == sorted(times, reverse=True), "the listing stays in the order of time"


@pytest.mark.slow
async def test_the_last_removal_is_found_behind_events_from_the_future(member):
    member.clock_error_ms = 2 * HOUR_MS
    register(member, *[FIRST] * 1_100)
    member.clock_error_ms = 0
    unregister(member, FIRST)
    for instance in None, FIRST.instance_id:
        assert f"It was unregistered at {format_time(member.now_ms())}" in await why(member, "never-seen", instance)


@pytest.mark.parametrize(("error_ms", "is_before_gap"), [(2 * HOUR_MS, True), (-2 * HOUR_MS, False)])
async def test_the_log_decides_whether_an_outage_began_before_a_gap(member, error_ms, is_before_gap):
    def begin_outage():
        register(member, FIRST)
        member.clock_error_ms = error_ms
        operate(member, Begin(TARGET, "pull-out"), "ann")
        member.clock_error_ms = 0

    register(member, at("lab", "other"))
    if is_before_gap:
        begin_outage()
    await member.sync()
    await missed(member, lambda: register(member, *[at("lab", "other")] * 10))
    if not is_before_gap:
        begin_outage()
    assert ("by ann" in await why(member), "is incomplete" in await why(member)) == (not is_before_gap, is_before_gap)


@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, 0])
@pytest.mark.parametrize("length_ms", [10 * MINUTE_MS, 3 * HOUR_MS])
async def test_a_gap_covers_the_missed_time_although_the_clock_was_ahead_before_it(member, error_ms, length_ms):
    member.clock_error_ms = error_ms
    register(member, FIRST)
    await member.sync()
    member.clock_error_ms = 0
    since_ms = member.now_ms()
    await missed(member, lambda: register(member, *[at("lab", "other")] * 10, after_ms=length_ms))
    for found in await member.page(), await member.outage_page():
        assert [(gap.since_ms, gap.until_ms) for gap in found.gaps] == [(since_ms, member.now_ms())]


async def missed(member, writes):
    """The member is down during some writes, and catches up by snapshot."""
    member.start(records=False)
    writes()
    member.save_snapshot()
    member.start()
    await member.sync()


@pytest.mark.ci_sample(3)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
async def test_the_chart_ends_with_the_true_level_and_why_names_the_last_cause(member, seed):
    random, registered = Random(seed), set()
    register(member, at("lab", "other"))
    await member.sync()
    for _ in range(25):
        member.clock_error_ms = random.choice((0, 0, 2 * HOUR_MS, 30 * 24 * HOUR_MS, -2 * HOUR_MS))
        changed = at("lab", "orders", random.randrange(1, 4))
        write = unregister if changed.instance_id in registered else register
        write(member, changed, after_ms=random.choice((1_000, 3 * MINUTE_MS, HOUR_MS)))
        registered ^= {changed.instance_id}
        since, member.clock_error_ms = format_time(member.now_ms()), 0
        member.cluster.advance(random.choice((2 * MINUTE_MS, HOUR_MS)))
        member.node.catch_up()

        levels = await last_levels(member)
        assert max(levels.values(), key=lambda level: -1 if level is None else level) <= len(registered)
        # A change with a wrong time is in the interval of that time, which may be the last.
        minute = member.now_ms() // MINUTE_MS
        if all(row.at // MINUTE_MS != minute for row in await member.rows("orders")):
            assert levels["1h"] == len(registered)
        cause = f"None has served since {since}, when the last one, '{changed.instance_id}', was unregistered"
        assert (cause in await why(member)) == (not registered)


@pytest.mark.parametrize("name", PERIODS)
async def test_an_interval_in_which_an_outage_was_missed_never_claims_a_minimum(member, name):
    period, instances = PERIODS[name], [at("lab", "orders", number) for number in (1, 2, 3)]
    register(member, *instances)
    member.cluster.advance(period.step_s * 5_500)
    register(member, at("lab", "other"))
    await member.sync()

    def whole_outage():
        unregister(member, *instances)
        register(member, *instances)

    await missed(member, whole_outage)
    missed_ms = member.now_ms() - 10
    member.cluster.advance(period.step_s * 3_000)
    member.node.catch_up()

    chart = await member.charts.chart("orders", period)
    found = {"since": chart.since_ms, "step_ms": chart.step_ms, "actions": [], "truncated": False}
    found["serving"] = [-1 if count is None else count for count in chart.serving]
    found["gaps"] = [{"since": gap.since_ms, "until": gap.until_ms} for gap in chart.gaps]
    columns = chart_of("orders", found).columns
    (marked,) = [column for column in columns if column.style == "incomplete"]
    assert marked.since_ms <= missed_ms < marked.until_ms
    assert (marked.serving, marked.text) == (3, "incomplete: 3 serving in the recorded part")
    assert columns[-1].text == "at least 3 serving"

    member.cluster.advance(period.step_s * period.points * 1000)
    assert (await member.charts.chart("orders", period)).gaps == []

"""Stalls of the event loop are measured, on a loop whose time the test turns by hand."""

from __future__ import annotations

import asyncio
import logging
from random import Random
from statistics import median
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from artemis.api.load.meter import INTERVAL_S, QUIET_INTERVAL_S, THRESHOLD_S, CpuShare, StallLog, StallMonitor
from artemis.api.node.metrics import EventLoopMetrics


class ManualLoop:
    """An event loop with one timer, which fires only when the test says so."""

    def __init__(self) -> None:
        self.now = 0.0

    def call_later(self, delay, callback, *arguments):
        self._timer = delay, callback, arguments
        return Mock()

    def fire(self, late_s):
        delay, callback, arguments = self._timer
        self.now += delay + late_s
        callback(*arguments)


def test_a_late_timer_is_reported_and_an_almost_punctual_one_is_not() -> None:
    loop, reported = ManualLoop(), []
    StallMonitor(reported.append, clock=lambda: loop.now).start(loop)
    loop.fire(late_s=THRESHOLD_S / 2)
    assert reported == []
    loop.fire(late_s=THRESHOLD_S + 0.25)
    assert [round(seconds, 3) for seconds in reported] == [THRESHOLD_S + 0.25]


def test_only_a_quiet_and_punctual_loop_is_measured_less_often() -> None:
    loop, worked, intervals = ManualLoop(), 0.0, []
    StallMonitor(lambda seconds: None, clock=lambda: loop.now, worked=lambda: worked).start(loop)
    for late_s, work_s in [(0.0, 0.001), (0.0, 0.02), (0.0, 0.0), (1.0, 0.0)]:
        worked += work_s
        loop.fire(late_s)
        intervals.append(loop._timer[0])
    assert intervals == [QUIET_INTERVAL_S, INTERVAL_S, QUIET_INTERVAL_S, INTERVAL_S]


def test_a_quiet_loop_is_measured_when_it_is_awake_anyway_but_never_instead_of_a_stall() -> None:
    loop, lags = ManualLoop(), []
    monitor = StallMonitor(Mock(), clock=lambda: loop.now, worked=lambda: 0.0, on_lag=lambda late, _: lags.append(late))
    monitor.start(loop, QUIET_INTERVAL_S)
    for _ in range(5):
        for pause_s in (0.001, 0.1):  # the replies of two followers, once per heartbeat
            loop.now += pause_s
            monitor.measure_early()
    assert lags == [0.0] * 5
    loop.now += 5
    monitor.measure_early()
    assert len(lags) == 5, "the sockets have not all been read yet"


@pytest.mark.slow
def test_a_real_loop_that_was_held_up_reports_it() -> None:
    """The blocked time is the subject here, so it has to pass."""
    reported: list[float] = []

    async def story() -> None:
        came = asyncio.Event()

        def report(seconds: float) -> None:
            reported.append(seconds)
            came.set()

        loop = asyncio.get_running_loop()
        monitor = StallMonitor(report)
        monitor.start(loop)
        until = loop.time() + INTERVAL_S + THRESHOLD_S + 0.1
        while loop.time() < until:
            pass
        async with asyncio.timeout(20):
            await came.wait()
        monitor.stop()

    asyncio.run(story())
    assert reported[0] > THRESHOLD_S


def test_stalls_are_counted_for_the_scrape() -> None:
    metrics = EventLoopMetrics(StallLog(logging.getLogger("stalls")))
    registry = CollectorRegistry()
    registry.register(metrics)
    metrics.observe_stall(0.25)
    metrics.observe_stall(0.5)
    text = generate_latest(registry).decode()
    assert "artemis_event_loop_stall_seconds_count 2.0" in text
    assert "artemis_event_loop_stall_seconds_sum 0.75" in text


def test_each_lag_is_told_with_the_part_of_it_that_the_loop_worked() -> None:
    loop, worked, lags = ManualLoop(), 0.0, []
    monitor = StallMonitor(
        lambda seconds: None,
        clock=lambda: loop.now,
        on_lag=lambda late_s, worked_s: lags.append((round(late_s, 3), round(worked_s, 3))),
        worked=lambda: worked,
    )
    monitor.start(loop)
    for late_s, worked_s in ((0.04, 0.01), (0.04, 0.055), (-0.001, 0.01)):
        worked += worked_s
        loop.fire(late_s)
    assert lags == [(0.04, 0.01), (0.04, 0.04), (0.0, 0.0)]


def test_lags_are_histograms_of_the_scrape() -> None:
    metrics = EventLoopMetrics(StallLog(logging.getLogger("stalls")))
    registry = CollectorRegistry()
    registry.register(metrics)
    metrics.observe_lag(0.045, 0.005)
    metrics.observe_lag(0.001, 0.001)
    lines = generate_latest(registry).decode().splitlines()
    assert 'artemis_event_loop_lag_seconds_bucket{le="0.04"} 1.0' in lines
    assert 'artemis_event_loop_lag_seconds_bucket{le="0.05"} 2.0' in lines
    assert 'artemis_event_loop_work_lag_seconds_bucket{le="0.005"} 2.0' in lines
    assert "artemis_event_loop_lag_seconds_count 2.0" in lines


@pytest.mark.parametrize(
    ("lags", "value", "is_scarce"),
    [
        pytest.param([(0.002, 0.0001)] * 20, 1, False, id="idle"),
        pytest.param([(0.05, 0.05)] * 20, 1, False, id="busy"),
        pytest.param([(0.1, 0.05)] * 20, 0.5, False, id="half a core"),
        pytest.param([(0.09, 0.0045)] * 20, 0.05, True, id="a twentieth of a core"),
        pytest.param([(0.09, 0.0045)] * 20 + [(0.0, 0.0)] * 8, 1, False, id="after a limit"),
        pytest.param([(0.001, 0.001)] * 20 + [(3.0, 0.0)], 1, False, id="a pause"),
        pytest.param([(0.02, 0.0)] * 20, 0.015, False, id="idle on a busy machine"),
    ],
)
def test_the_share_of_a_core_follows_repeated_stalls(lags, value, is_scarce):
    share = CpuShare()
    for late_s, worked_s in lags:
        share.on_lag(late_s, worked_s)
    assert (share.value, share.is_scarce) == (pytest.approx(value, rel=0.4), is_scarce)


@pytest.mark.parametrize("cores", [0.03, 0.06, 0.1, 0.15])
@pytest.mark.parametrize("running_s", [0.002, 0.003, 0.005, 0.01])
def test_the_share_of_a_busy_process_is_found_however_long_its_stalls_are(cores, running_s):
    rng, share, estimates = Random(1), CpuShare(), []
    for _ in range(200):
        elapsed_s, worked_s = 0.0, 0.0
        while elapsed_s < INTERVAL_S:  # the timer fires when the process next runs
            run_s = running_s * rng.uniform(0.5, 1.5)
            elapsed_s += run_s / cores
            worked_s += run_s
        late_s = elapsed_s - INTERVAL_S
        share.on_lag(late_s, min(late_s, worked_s))
        estimates.append(share.value)
    assert cores / 2 <= median(estimates) <= 2.5 * cores


def test_stalls_are_logged_at_most_once_per_second(monkeypatch, caplog):
    log = StallLog(logging.getLogger("stalls"))
    for now, seconds in [(0.0, 0.25), (0.5, 0.125), (2.5, 2.0)]:
        monkeypatch.setattr("time.monotonic", lambda now=now: now)
        log.add(seconds)
    assert caplog.messages == ["the event loop stalled for 250 ms", "the event loop stalled for 2000 ms"]

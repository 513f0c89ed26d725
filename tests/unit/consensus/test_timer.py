"""The engine's only timer: when it ticks, and what it takes for a stop."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from artemis.consensus.timer import LATE_S, PERIODS_MAX, STALL_GRACE_S, STALL_S, Timer

PERIOD = 0.02


class Handle:
    def __init__(self, at: float, callback: Callable[[], None]) -> None:
        self.at = at
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class Loop:
    """``world.Scheduler`` that runs timers when told to."""

    def __init__(self) -> None:
        self.now = 100.0
        self.ticks: list[float] = []
        self.steps: list[float] = []
        self.soon: list[Callable[[], None]] = []
        self._timers: list[Handle] = []
        self.timer = Timer(
            self,
            lambda: self.now,
            PERIOD,
            step=lambda: self.steps.append(self.now),
            tick=lambda: self.ticks.append(self.now),
        )

    def call_soon(self, callback: Callable[[], None], /) -> object:
        self.soon.append(callback)
        return None

    def call_later(self, delay: float, callback: Callable[[], None], /) -> Handle:
        timer = Handle(self.now + delay, callback)
        self._timers.append(timer)
        return timer

    @property
    def open(self) -> list[Handle]:
        return [timer for timer in self._timers if timer.callback is not None]

    def run_until(self, at: float) -> None:
        for timer in sorted(self.open, key=lambda each: each.at):
            if timer.at <= at and timer.callback is not None:
                self.now = timer.at
                callback, timer.callback = timer.callback, None
                callback()
        self.now = at


def test_it_ticks_just_behind_the_deadline() -> None:
    loop = Loop()
    loop.timer.set(100.05)
    loop.run_until(100.05)
    assert loop.ticks == []
    loop.run_until(100.1)
    assert loop.ticks == [pytest.approx(100.05 + LATE_S)]
    assert not loop.timer.is_set


def test_without_a_deadline_it_ticks_often_enough_to_notice_a_stop() -> None:
    loop = Loop()
    loop.timer.set(float("inf"))
    loop.run_until(101.0)
    assert loop.ticks == [pytest.approx(100 + PERIOD * PERIODS_MAX)]


@pytest.mark.parametrize(
    ("deadline", "now", "ticks"),
    [(float("inf"), 100.2, [100.2]), (float("inf"), 100.1, []), (100.21, 100.2, []), (float("inf"), 105.0, [])],
    ids=["nearly due", "too early", "a deadline", "a stall"],
)
def test_only_a_tick_that_serves_no_deadline_comes_early(deadline, now, ticks) -> None:
    loop = Loop()
    loop.timer.set(deadline)
    loop.now = now
    loop.timer.tick_early()
    assert (loop.ticks, len(loop.open)) == (ticks, 1 - len(ticks))


def test_what_is_overdue_is_looked_at_once_per_period() -> None:
    loop = Loop()
    loop.timer.set(99.0)
    loop.run_until(100.1)
    assert loop.ticks == [pytest.approx(100 + PERIOD, abs=2 * LATE_S)]


def test_a_nearer_deadline_takes_the_place_of_the_one_that_is_set() -> None:
    loop = Loop()
    loop.timer.set(100.15)
    loop.timer.set_by(100.19)
    assert [timer.at for timer in loop.open] == [pytest.approx(100.15 + LATE_S)]
    loop.timer.set_by(100.03)
    assert [timer.at for timer in loop.open] == [pytest.approx(100.03 + LATE_S)]
    loop.run_until(101.0)
    assert len(loop.ticks) == 1


def test_however_often_it_is_woken_one_step_follows() -> None:
    loop = Loop()
    loop.timer.wake()
    loop.timer.wake()
    (step,) = loop.soon
    step()
    assert loop.steps == [loop.now]
    loop.timer.wake()
    assert len(loop.soon) == 2


def test_a_stopped_timer_is_silent() -> None:
    loop = Loop()
    loop.timer.wake()
    loop.timer.set(100.05)
    loop.timer.stop()
    loop.timer.wake()
    loop.timer.set(100.05)
    (step,) = loop.soon
    step()
    loop.run_until(101.0)
    assert loop.ticks == loop.steps == []


@pytest.mark.parametrize(("late", "listens"), [(STALL_S * 0.9, False), (STALL_S * 1.1, True)])
def test_a_tick_that_is_much_too_late_means_that_the_process_was_stopped(late: float, listens: bool) -> None:
    loop = Loop()
    loop.timer.set(100.05)
    loop.now = 100.05 + LATE_S + late
    assert loop.timer.after_stall() is listens
    loop.now += STALL_GRACE_S * 0.9
    assert loop.timer.after_stall() is listens
    loop.now += STALL_GRACE_S * 0.2
    assert not loop.timer.after_stall(), "it listens for a moment only"


def test_a_stop_that_ends_before_the_tick_is_none() -> None:
    loop = Loop()
    loop.timer.set(100.2)
    loop.now = 100.199
    assert not loop.timer.after_stall()


def test_a_request_has_its_deadline_and_a_tick_at_it() -> None:
    loop = Loop()
    loop.timer.set(float("inf"))
    assert loop.timer.deadline(50).at == pytest.approx(100.05)
    loop.run_until(100.1)
    assert loop.ticks == [pytest.approx(100.05 + LATE_S)]


@pytest.mark.parametrize(
    ("stalls", "pause_s", "is_starved"), [(0, 0, False), (1, 0, False), (2, 0, True), (2, 6, False)]
)
def test_only_a_process_that_keeps_stalling_is_starved(stalls, pause_s, is_starved):
    loop = Loop()
    for _ in range(stalls):
        loop.timer.stalls.ended(loop.now, 2 * STALL_S)
    loop.now += pause_s
    assert loop.timer.is_starved == is_starved


def test_a_step_replaces_those_that_are_scheduled():
    loop = Loop()
    loop.timer.wake()
    loop.timer.wake_within(0.01)
    loop.timer.step_now()
    loop.soon.pop()()
    loop.run_until(loop.now + 0.02)
    assert len(loop.steps) == 1
    loop.timer.wake_within(0.01)
    loop.run_until(loop.now + 0.02)
    assert len(loop.steps) == 2

"""The age of requests after a stall, on a model of the event loop and the kernel's buffers, and on a real loop."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.load.meter import INTERVAL_S, QUIET_INTERVAL_S
from artemis.api.server.request_age import GAP_S, RequestAgeTracker
from artemis.api.service.context import Deadline
from artemis.errors import Unavailable
from tests.support.loopback import LoopbackCluster


@dataclass(eq=False)
class Connection:
    """``unread``: the arrival of each request in the kernel's buffer."""

    unread: list[float] = field(default_factory=list)
    opened_at: float = 0.0
    made_after: float = 0.0


@dataclass
class Loop:
    """An event loop as libuv has it: ready callbacks, one poll, timers. It accepts three connections and opens one."""

    now: float = 0.0
    backlog: list[Connection] = field(default_factory=list)
    waiting: list[Connection] = field(default_factory=list)
    open: list[Connection] = field(default_factory=list)
    ready: list[Callable[[], None]] = field(default_factory=list)
    due: float = 0.0
    interval_s: float = QUIET_INTERVAL_S
    ages: list[tuple[float, float]] = field(default_factory=list)
    """Of each request that was read: its real age, and the one that ``RequestAgeTracker`` names."""

    def __post_init__(self) -> None:
        self.age_tracker = RequestAgeTracker(lambda: self.now)

    def arrive(self, connection: int) -> None:
        """A request comes, on an open connection or on a new one."""
        everybody = self.backlog + self.waiting + self.open
        if connection < len(everybody):
            everybody[connection].unread.append(self.now)
        else:
            self.backlog.append(Connection([self.now]))

    def turn(self, pauses: tuple[float, float, float], arriving: list[int]) -> None:
        """One turn. It stands still before the poll, while it reads, and before the timers."""
        ready, self.ready = self.ready, []
        for callback in ready:
            callback()
        self.now += pauses[0]
        for number in arriving:
            self.arrive(number)
        readable = [connection for connection in self.open if connection.unread]
        accepted, self.backlog = self.backlog[:3], self.backlog[3:]
        self.age_tracker.backlogged = {"listener"} if self.backlog else set()
        for connection in accepted:
            connection.made_after = self.age_tracker.accepted_to
        self.waiting += accepted
        if self.waiting:
            self.open.append(self.waiting.pop())
            self.open[-1].opened_at = self.now
        for connection in readable:
            self.now += pauses[1]
            for sent_at in connection.unread:
                begun = self.age_tracker.start(connection.opened_at, connection.made_after)
                self.ages.append((self.now - sent_at, self.age_tracker.elapsed(begun)()))
            connection.unread = []
        self.now += pauses[2]
        if self.now >= self.due:
            self.age_tracker.tick(lambda callback: self.ready.append(callback))
            self.due = self.now + self.interval_s


pauses = st.one_of(st.just(0.001), st.floats(0.0, 0.05), st.floats(1.0, 30.0))
turns = st.tuples(st.tuples(pauses, pauses, pauses), st.lists(st.integers(0, 12), max_size=6))


@given(st.lists(turns, min_size=5, max_size=30), st.sampled_from((INTERVAL_S, QUIET_INTERVAL_S)))
def test_no_request_is_older_than_its_age(story, interval_s) -> None:
    loop = Loop(interval_s=interval_s)
    for _ in range(100):
        loop.turn((0.0, 0.0, 0.001), [])
    for pause, arriving in story:
        loop.turn(pause, arriving)
    assert all(named >= real - GAP_S - 1e-6 for real, named in loop.ages)


def test_requests_of_a_loop_that_runs_are_new() -> None:
    loop = Loop()
    for turn in range(2_000):
        loop.turn((0.001, 0.0, 0.001), [turn % 7])
    assert len(loop.ages) > 1_000
    assert {named for _, named in loop.ages} == {0.0}


def test_a_backlog_that_takes_many_turns_stays_old_and_later_requests_are_new() -> None:
    loop = Loop()
    for _ in range(100):
        loop.turn((0.0, 0.0, 0.001), [])
    loop.turn((20.0, 0.0, 0.001), [10_000] * 500)
    for _ in range(600):
        loop.turn((0.001, 0.0, 0.001), [])
    assert len(loop.ages) == 500
    assert min(named for _, named in loop.ages) >= 1.0, "the last one was accepted a second after the stall"
    loop.ages.clear()
    for _ in range(200):
        loop.turn((0.001, 0.0, 0.001), [])
    loop.turn((0.001, 0.0, 0.001), [0])
    assert [named for _, named in loop.ages] == [0.0]


@pytest.mark.slow
def test_connections_that_wait_do_not_make_the_requests_on_open_ones_old() -> None:
    """Otherwise a client that connects faster than the loop accepts would have all writes refused."""
    loop = Loop()
    for _ in range(100):
        loop.turn((0.0, 0.0, 0.001), [])
    for _ in range(3_000):
        loop.turn((0.001, 0.0, 0.001), [10_000, 10_000])
        assert loop.age_tracker.elapsed(loop.age_tracker.start(opened_at=0.0))() == 0.0
    assert {named for _, named in loop.ages} == {0.0}, "the newest connections are opened first"
    for _ in range(3_000):
        loop.turn((0.001, 0.0, 0.001), [])
    assert max(named for _, named in loop.ages) > 1.0, "those that waited for admission"


def test_a_request_that_began_before_a_stall_is_as_old_as_the_stall() -> None:
    loop = Loop()
    for _ in range(100):
        loop.turn((0.0, 0.0, 0.001), [])
    gaps = loop.age_tracker.gaps
    loop.turn((20.0, 0.0, 0.001), [])
    for _ in range(200):
        loop.turn((0.0, 0.0, 0.001), [])
    assert loop.age_tracker.elapsed(gaps)() == pytest.approx(20.0, abs=GAP_S)
    assert loop.age_tracker.elapsed(loop.age_tracker.gaps)() == 0.0


def test_a_budget_is_what_the_age_leaves() -> None:
    node = LoopbackCluster()["n1"]
    assert Deadline(1_800).remaining_ms(node) == 1_800
    assert Deadline(1_800, lambda: 0.5).remaining_ms(node) == 1_300
    with pytest.raises(Unavailable, match="1800 ms old") as refused:
        Deadline(1_800, lambda: 1.8).remaining_ms(node)
    assert refused.value.definite

"""The event loop's time, shared among clients. Work takes the time it says: only work and timers move the clock."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context, ContextVar
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from artemis.api.load.limits import ResourceLimits
from artemis.api.load.queue import (
    BURST_S,
    CONTENTION_S,
    FAIR_SHARE,
    ITERATION_S,
    LATE_S,
    MINIMUM_SHARE,
    OVERDUE_S,
    SLICE_S,
    SLICE_STEPS_MAX,
    URGENT_S,
    WEIGHTS,
    Account,
)
from tests.support.cycles import freed_at_once

GREEDY, HONEST, BALANCER = "192.0.2.1", "192.0.2.2", "10.0.0.1"
LONG_S = 0.02
SHORT_S = 0.0001
STEPS = 5
"""Steps of one request: it is parsed, begins, waits for the leader twice, and gets its response."""


class Loop(asyncio.SelectorEventLoop):
    """Waits for timers by moving its clock."""

    class _Selector(selectors.DefaultSelector):
        loop: Loop

        def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
            assert timeout is not None, "nothing is left to wait for"
            self.loop.now += timeout
            return super().select(0)

    def __init__(self) -> None:
        self.now = self.worked = 0.0
        selector = self._Selector()
        selector.loop = self
        super().__init__(selector)

    def time(self) -> float:
        return self.now


class Scene:
    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.cores = 1.0
        """The CPU limit of the process."""
        self.resources = ResourceLimits(exempt=("10.0.0.0/8",))
        self.queue = self.resources.queue
        self.queue.clock = loop.time
        self.queue.worked = lambda: loop.worked

    def share(self, host: str, kind="request") -> Account:
        return self.queue.accounts(self.resources.client_at((host, 1)))[kind]

    def limit_cpu(self, cores):
        self.cores = cores
        for _ in range(10):
            self.queue.cpu_share.on_lag(0.1, 0.1 * cores)

    def work(self, seconds: float) -> None:
        self.loop.now += seconds / self.cores
        self.loop.worked += seconds

    async def steps(self, seconds: float, steps: int) -> None:
        for _ in range(steps):
            self.work(seconds)
            await asyncio.sleep(0)

    def task(self, host: str, seconds: float, steps: int = STEPS) -> asyncio.Task[None]:
        return asyncio.ensure_future(self.share(host).run_coroutine(self.steps(seconds, steps)))

    async def slowest(self, requests: int) -> float:
        """Seconds that the slowest of some honest requests took."""
        took = []
        for _ in range(requests):
            began = self.loop.now
            await self.task(HONEST, SHORT_S)
            took.append(self.loop.now - began)
            await asyncio.sleep(CONTENTION_S / 4)
        return max(took)


def play(story: Callable[[Scene], Awaitable[None]]) -> None:
    loop = Loop()

    async def within() -> None:
        async with asyncio.timeout(1_000):
            await story(Scene(loop))

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(within())


@pytest.mark.parametrize("connections", [1, 10, 3 * SLICE_STEPS_MAX])
def test_a_request_waits_for_one_long_step_of_a_greedy_client_however_many_it_has(connections: int) -> None:
    async def story(scene: Scene) -> None:
        greedy = [scene.task(GREEDY, LONG_S, 100) for _ in range(connections)]
        assert await scene.slowest(50) <= LONG_S + 2 * STEPS * SHORT_S
        assert not any(task.done() for task in greedy)

    play(story)


def test_the_first_steps_of_many_clients_do_not_share_one_iteration():
    async def story(scene):
        clients = [scene.task(f"192.0.2.{number}", LONG_S, 1) for number in range(100)]
        for number in range(100):
            scene.share(f"198.51.100.{number}").run_later(partial(scene.work, LONG_S))
        longest_s = 0.0
        while scene.loop.worked < 199.5 * LONG_S:
            began = scene.loop.now
            await asyncio.sleep(0)
            longest_s = max(longest_s, scene.loop.now - began)
        await asyncio.gather(*clients)
        assert longest_s <= 2 * (ITERATION_S + LONG_S)

    play(story)


def test_many_short_steps_of_a_greedy_client_are_interrupted() -> None:
    async def story(scene: Scene) -> None:
        greedy = [scene.task(GREEDY, SHORT_S, 1000) for _ in range(500)]
        assert await scene.slowest(1) <= BURST_S / (1 - FAIR_SHARE) + SLICE_S + 3 * STEPS * SHORT_S
        assert await scene.slowest(50) <= SLICE_S + 2 * STEPS * SHORT_S
        assert not any(task.done() for task in greedy)

    play(story)


def test_greedy_clients_share_a_part_of_what_the_others_leave() -> None:
    async def story(scene: Scene) -> None:
        await scene.task(HONEST, SHORT_S)
        few, many = scene.task(GREEDY, LONG_S / 2, 20), [scene.task("192.0.2.3", LONG_S / 2, 20) for _ in range(10)]
        while not few.done():
            await scene.slowest(1)
        taken_s = 2 * 20 * LONG_S / 2
        assert FAIR_SHARE <= taken_s / scene.loop.now <= 2 * FAIR_SHARE
        assert not any(task.done() for task in many)

    play(story)


@pytest.mark.slow
def test_greedy_clients_get_a_little_when_the_others_leave_nothing() -> None:
    async def story(scene: Scene) -> None:
        await scene.task(HONEST, SHORT_S)
        greedy = scene.task(GREEDY, LONG_S, 20)
        while not greedy.done():
            await asyncio.gather(*(scene.task(f"192.0.3.{number}", SHORT_S) for number in range(200)))
        assert 20 * LONG_S / scene.loop.now == pytest.approx(MINIMUM_SHARE, rel=0.3)

    play(story)


@pytest.mark.parametrize("seconds", [LONG_S, SHORT_S])
def test_a_client_that_is_alone_loses_no_time(seconds: float) -> None:
    async def story(scene: Scene) -> None:
        await asyncio.gather(*(scene.task(GREEDY, seconds, 50) for _ in range(40)))
        assert scene.loop.now == pytest.approx(40 * 50 * seconds, abs=3 * CONTENTION_S)

    play(story)


@pytest.mark.sample(1)
@pytest.mark.parametrize("connections", [1, 40, 500])
@pytest.mark.parametrize("step_s", [SHORT_S, 0.003, LONG_S])
def test_the_callbacks_of_a_client_that_is_alone_lose_no_time(connections, step_s):
    async def story(scene):
        async def send():
            for _ in range(2_000 // connections):
                sent = asyncio.Event()
                scene.share(GREEDY).run_later(partial(step, sent))
                await sent.wait()

        def step(sent):
            scene.work(step_s)
            sent.set()

        await asyncio.gather(*(send() for _ in range(connections)))
        assert scene.loop.now == pytest.approx(scene.loop.worked, rel=0.02, abs=3 * CONTENTION_S)

    play(story)


@pytest.mark.sample(1)
@pytest.mark.parametrize("connections", [10, 40, 128, 500])
def test_a_client_that_is_alone_waits_at_most_once(connections: int) -> None:
    """Otherwise each throttling pause would reclassify the client as light, which would cause another pause."""

    async def story(scene: Scene) -> None:
        await asyncio.sleep(1.0)
        await asyncio.gather(*(scene.task(GREEDY, SHORT_S, 50) for _ in range(connections)))
        assert scene.loop.now == pytest.approx(1.0 + scene.loop.worked, abs=CONTENTION_S + SLICE_S)

    play(story)


@pytest.mark.sample(3)
@pytest.mark.parametrize("connections", [40, 128, 500])
@pytest.mark.parametrize("after_s", [0.1, 0.103, 0.107, 0.111])
def test_a_newcomer_waits_for_one_turn_of_a_client_that_was_alone(connections: int, after_s: float) -> None:
    async def story(scene: Scene) -> None:
        await asyncio.sleep(1.0)
        greedy = [scene.task(GREEDY, SHORT_S, 1000) for _ in range(connections)]
        await asyncio.sleep(after_s)
        assert await scene.slowest(1) <= ITERATION_S + SLICE_S + 2 * STEPS * SHORT_S
        assert await scene.slowest(50) <= SLICE_S + 2 * STEPS * SHORT_S
        assert not any(task.done() for task in greedy)

    play(story)


@pytest.mark.parametrize("flood_s", [LONG_S, 600])
def test_a_client_that_was_greedy_is_forgiven(flood_s):
    async def story(scene):
        scene.share(GREEDY).run(scene.work, flood_s)
        await asyncio.sleep(2.0)
        scene.share("192.0.2.3").run(scene.work, LONG_S)
        await scene.task(HONEST, SHORT_S)
        assert scene.share("192.0.2.3").must_wait
        assert not scene.share(GREEDY).must_wait

    play(story)


def test_parsing_waits_and_counts_as_well() -> None:
    async def story(scene: Scene) -> None:
        parsed: list[float] = []

        def parse() -> None:
            parsed.append(scene.loop.now)
            scene.work(LONG_S)

        share = scene.share(GREEDY)
        share.run(parse)
        scene.share(HONEST).run(scene.work, SHORT_S)
        assert share.must_wait
        for _ in range(3):
            share.run_later(partial(parse))
        assert await scene.slowest(1) <= STEPS * SHORT_S * 2
        while len(parsed) < 4:
            assert await scene.slowest(1) <= LONG_S + 2 * STEPS * SHORT_S

    play(story)


def test_a_failing_step_holds_up_no_other() -> None:
    async def story(scene: Scene) -> None:
        failed: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failed.append(context["exception"]))
        share, done = scene.share(HONEST), asyncio.Event()
        share.run_later(lambda: 1 / 0)  # type: ignore[arg-type]
        share.run_later(done.set)
        await done.wait()
        assert isinstance(failed[0], ZeroDivisionError)

    play(story)


def test_results_errors_and_cancellation_pass_through() -> None:
    async def story(scene: Scene) -> None:
        share, never = scene.share(HONEST), asyncio.get_running_loop().create_future()

        async def waiting() -> str:
            try:
                await never
            except asyncio.CancelledError:
                return "cancelled"
            return "done"

        async def failing() -> None:
            try:
                await asyncio.wait_for(never, 0.001)
            except TimeoutError:
                raise ValueError("late") from None

        with pytest.raises(ValueError, match="late"):
            await share.run_coroutine(failing())
        never = asyncio.get_running_loop().create_future()
        task = asyncio.ensure_future(share.run_coroutine(waiting()))
        await asyncio.sleep(0)
        task.cancel()
        assert await task == "cancelled"

    play(story)


def test_work_that_is_cancelled_while_it_waits_for_its_turn_is_told() -> None:
    async def story(scene: Scene) -> None:
        told = asyncio.Event()

        async def waiting() -> None:
            try:
                await asyncio.sleep(0)
            finally:
                told.set()

        task = asyncio.ensure_future(scene.share(GREEDY).run_coroutine(waiting()))
        await asyncio.sleep(0)
        scene.share(GREEDY).run(scene.work, LONG_S)
        await scene.task(HONEST, SHORT_S)
        assert not told.is_set()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert told.is_set()

    play(story)


def test_nothing_of_a_request_that_failed_waits_for_a_garbage_collection() -> None:
    class Body:
        """Stands in for a large request body."""

    async def story(scene: Scene) -> None:
        async def failing(body: Body) -> None:
            raise ValueError

        async def disappointed(body: Body) -> None:
            loop = asyncio.get_running_loop()
            awaited = [loop.create_future()]
            loop.call_soon(awaited[0].set_exception, ValueError)
            await awaited.pop()

        async def cancelled(body: Body) -> None:
            await asyncio.get_running_loop().create_future()

        async def run(work: Coroutine[Any, Any, None]) -> None:
            task = asyncio.ensure_future(scene.share(HONEST).run_coroutine(work))
            await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait((task,))

        await run(failing(Body()))
        await run(cancelled(Body()))
        await asyncio.gather(scene.share(HONEST).run_coroutine(disappointed(Body())), return_exceptions=True)

    with freed_at_once(Body):
        play(story)


def test_connections_of_one_address_share_and_those_of_a_balancer_do_not() -> None:
    async def story(scene: Scene) -> None:
        assert scene.share(GREEDY) is scene.share(GREEDY)
        assert scene.share(GREEDY) is not scene.share(HONEST)
        assert scene.share(BALANCER) is not scene.share(BALANCER)
        assert scene.share(GREEDY, "probe") is not scene.share(GREEDY)

    play(story)


@pytest.mark.parametrize("host", [GREEDY, BALANCER], ids=["one client", "one for each"])
@pytest.mark.parametrize("waited_s", [0, LATE_S])
def test_late_work_starts_mostly_with_the_newest_and_none_starves(host, waited_s):
    async def story(scene):
        begun = []
        withdrawals = [scene.share(host).start_later(partial(begun.append, number)) for number in range(100)]
        withdrawals[5]()
        scene.loop.now += waited_s
        await asyncio.sleep(1)
        assert sorted(begun) == [number for number in range(100) if number != 5]
        assert sum(number >= 50 for number in begun[:40]) == (30 if waited_s else 0)

    play(story)


@pytest.mark.parametrize("waited_s", [0, LATE_S])
def test_a_client_with_many_steps_gets_every_other_turn(waited_s):
    async def story(scene):
        begun = []
        for host in [*[GREEDY] * 100, *[BALANCER] * 50, *[GREEDY] * 100]:
            scene.share(host).start_later(partial(begun.append, host))
        scene.loop.now += waited_s
        await asyncio.sleep(1)
        assert begun[:80].count(GREEDY) == pytest.approx(40, abs=2)

    play(story)


@pytest.mark.sample(2)
@pytest.mark.parametrize("other", [kind for kind in WEIGHTS if WEIGHTS[kind] < WEIGHTS["renewal"]])
@pytest.mark.parametrize("urgent", ["renewal", "bookmark", "probe"])
def test_urgent_kinds_get_most_of_the_time_but_not_all(urgent, other):
    async def story(scene):
        done = []

        def step(kind):
            scene.work(SLICE_S)
            done.append(kind)

        for kinds in ([urgent], [other, urgent]):  # a kind earns nothing while it has no work
            done.clear()
            for kind in kinds * 300:
                Account(scene.queue, kind).run_later(partial(step, kind))
            await asyncio.sleep(10)
        assert 2 <= done[:300].count(other) <= 40

    play(story)


def test_work_that_has_begun_goes_before_new_work():
    async def story(scene):
        done = []

        def step(name):
            scene.work(SLICE_S)
            done.append(name)

        for _ in range(100):
            scene.share(BALANCER).start_later(partial(step, "new"))
            scene.share(BALANCER).run_later(partial(step, "begun"))
        await asyncio.sleep(1)
        assert done[:90].count("begun") == pytest.approx(60, abs=2)

    play(story)


@pytest.mark.parametrize("cores", [1.0, 0.3, 0.03])
def test_iterations_stay_short_with_any_share_of_a_core(cores):
    async def story(scene):
        scene.limit_cpu(cores)
        clients = [scene.task(BALANCER, SHORT_S, 1) for _ in range(500)]
        while not all(task.done() for task in clients):
            began = scene.loop.now
            await asyncio.sleep(0)
            assert scene.loop.now - began <= 3 * ITERATION_S

    play(story)


@pytest.mark.sample(2)
@pytest.mark.parametrize("kind", WEIGHTS)
@pytest.mark.parametrize("are_renewals_queued", [False, True])
def test_only_a_few_renewals_and_bookmarks_skip_the_queue(kind, are_renewals_queued):
    async def story(scene):
        for _ in range(2):  # each iteration has its own limit
            scene.queue.spend(ITERATION_S)
            if are_renewals_queued:
                scene.share(HONEST, "renewal").start_later(lambda: None)
            before_s = scene.loop.worked
            for _ in range(200):
                Account(scene.queue, kind).run_or_queue(partial(scene.work, SHORT_S))
            skips = kind in ("renewal", "bookmark") and not are_renewals_queued
            assert scene.loop.worked - before_s == pytest.approx(URGENT_S if skips else 0, abs=1.5 * SHORT_S)
            await asyncio.sleep(1)

    play(story)


@pytest.mark.sample(4)
@pytest.mark.parametrize("kind", WEIGHTS)
@pytest.mark.parametrize(("cores", "has_spare"), [(0.03, False), (0.03, True), (0.3, False)])
def test_an_exhausted_quota_defers_closes_and_changes_but_does_not_stop_them(kind, cores, has_spare):
    async def story(scene):
        scene.limit_cpu(cores)
        if has_spare:
            scene.queue.cpu_share.on_lag(0.0, 0.0)
        done = []
        for number in range(20):
            Account(scene.queue, kind).run_or_queue(partial(done.append, number))
        await asyncio.sleep(4 * LATE_S)
        is_deferred = cores < 0.1 and not has_spare and kind in ("close", "change")
        assert len(done) == (pytest.approx(4, abs=1) if is_deferred else 20)
        assert not scene.share(HONEST).must_wait, "deferred steps delay no others"
        await asyncio.sleep(40 * LATE_S)
        assert len(done) == 20

    play(story)


@pytest.mark.parametrize("kind", ["renewal", "probe", "registration", "handshake"])
def test_a_flood_of_reads_does_not_delay_other_work_of_its_address(kind):
    async def story(scene):
        flood = [scene.task(GREEDY, LONG_S, 1000) for _ in range(100)]
        await scene.slowest(10)
        other = asyncio.ensure_future(scene.share(GREEDY, kind).run_coroutine(scene.steps(SHORT_S, STEPS)))
        await scene.slowest(10)
        assert other.done()
        assert not any(task.done() for task in flood)

    play(story)


def test_a_client_is_not_throttled_for_the_sake_of_its_own_heartbeats():
    async def story(scene):
        flood = scene.task(GREEDY, SLICE_S, 1000)
        while not flood.done():
            scene.share(GREEDY, "renewal").run(scene.work, SHORT_S)
            await asyncio.sleep(CONTENTION_S / 4)
        assert scene.loop.now == pytest.approx(scene.loop.worked, rel=0.05)

    play(story)


@pytest.mark.parametrize("kind", ["renewal", "registration", "handshake", "request", "probe"])
@pytest.mark.parametrize("is_heavy", [False, True])
def test_only_work_that_may_renew_counts_as_overdue(kind, is_heavy):
    async def story(scene):
        account = scene.share(HONEST, kind)
        account.run(scene.work, LONG_S if is_heavy else 0)
        account.start_later(lambda: None)
        assert list(scene.queue.overdue_clients()) == []
        scene.loop.now += OVERDUE_S
        (load,) = await scene.resources.rebalance_and_measure(None)
        is_harmless = kind in ("request", "probe") or (kind == "registration" and is_heavy)
        assert load.pressure.turned_away == ([] if is_harmless else [account.client])

    play(story)


def test_a_client_is_not_charged_for_the_time_in_which_the_process_was_stopped():
    async def story(scene):
        def interrupted():
            scene.work(SHORT_S)
            scene.loop.now += 1.0

        scene.share(HONEST).run(interrupted)
        scene.share(GREEDY).run(scene.work, LONG_S)
        await scene.task("192.0.2.3", SHORT_S, 1)
        assert await scene.slowest(1) <= 2 * STEPS * SHORT_S

    play(story)


@pytest.mark.slow
def test_a_long_backlog_costs_a_few_wakeups_per_step_and_does_not_delay_a_probe():
    async def story(scene):
        with patch.object(scene.loop, "call_soon", wraps=scene.loop.call_soon) as call_soon:
            waiting = [scene.task(BALANCER, ITERATION_S / 20, 1) for _ in range(1_000)]
            await asyncio.sleep(4 * ITERATION_S)
            await scene.share(HONEST, "probe").turn(is_new=True)
            assert sum(task.done() for task in waiting) < 500
            await asyncio.gather(*waiting)
        assert call_soon.call_count < 8 * len(waiting)

    play(story)


@pytest.mark.sample(1)
@pytest.mark.parametrize("connections", [1, 3 * SLICE_STEPS_MAX])
def test_probes_get_a_fair_share_and_no_more_while_heavy_clients_fill_the_queue(connections):
    """A scrape takes long enough to count as heavy, and is needed most when the node is overloaded."""
    step_s, steps = 0.004, 10

    async def story(scene):
        async def keep_contending():
            while True:
                await scene.slowest(1)

        load = [scene.task(f"198.51.100.{number}", LONG_S, 1000) for number in range(50)]
        load.append(asyncio.ensure_future(keep_contending()))
        await asyncio.sleep(2)
        probes = scene.share(GREEDY, "probe")
        began = scene.loop.now
        await asyncio.gather(*(probes.run_coroutine(scene.steps(step_s, steps)) for _ in range(connections)))
        at_fair_share_s = connections * steps * step_s / FAIR_SHARE
        assert scene.loop.now - began >= at_fair_share_s / 2
        if connections == 1:
            assert scene.loop.now - began <= 5 * at_fair_share_s  # the iterations of a busy loop are long
        assert not any(task.done() for task in load)

    play(story)


@pytest.mark.sample(3)
@pytest.mark.parametrize("cores", [0.12, 0.2, 0.3, 0.5, 1.0])
@pytest.mark.parametrize("connections", [10, 300])
def test_a_heavy_client_cannot_keep_light_ones_in_the_backlog_under_a_cpu_limit(cores, connections):
    step_s = 0.003

    async def story(scene):
        async def flood():
            while True:
                await scene.task(GREEDY, step_s)

        scene.limit_cpu(cores)
        load = [asyncio.ensure_future(flood()) for _ in range(connections)]
        for _ in range(5):
            await asyncio.sleep(0.5)  # the flood is alone again
            async with asyncio.timeout(STEPS * SLICE_STEPS_MAX * step_s / cores):  # each step may wait for one batch
                await scene.task(HONEST, SHORT_S)
        assert not any(task.done() for task in load)

    play(story)


def test_a_request_that_waited_for_its_first_step_keeps_its_context():
    """Its deadline and its memory accounting are in a context variable."""
    variable = ContextVar("variable", default=None)

    async def request(account):
        await account.turn(is_new=True)
        variable.set("limits")
        await asyncio.sleep(0)
        return variable.get()

    async def story(scene):
        assert await scene.loop.create_task(request(scene.share(HONEST)), context=Context()) == "limits"

    play(story)


def test_a_heavy_client_has_its_newest_work_started_before_it_gives_up():
    async def story(scene):
        account = scene.share(GREEDY)
        account.run(scene.work, 10 * LONG_S)
        begun = []
        for number in range(100):
            account.start_later(partial(begun.append, number))
        scene.loop.now += 2 * LATE_S
        await asyncio.sleep(1)
        assert 99 in begun[:4]

    play(story)

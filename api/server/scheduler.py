"""Fair turns: no client keeps the event loop from the others.

The work for a client runs in steps: its bytes are parsed, and its handlers run from one ``await`` to the next. Clients
that take more than ``FAIR_SHARE`` of the time are greedy. Together they get ``THROTTLED_SHARE`` of the time that all other
work leaves: after their steps, the loop must be idle for a while before the next ones. For a request of another client
needs several turns of the loop, and must not meet a greedy step in each of them.

Without other clients there are no such pauses, and greedy ones get all the time. Only a turn of the loop that takes
longer than ``UNCONTENDED_SLICE_SECONDS`` is interrupted then, to see whether another client has come.

Handlers run in one of two ways. ``ClientAccount.steps`` runs inside a task, for those that use timeouts or are cancelled.
``ClientAccount.step`` saves the frequent requests that task, and the turn of the loop in which it would begin.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from functools import lru_cache, partial
from types import coroutine
from typing import Any, Final, ParamSpec, TypeVar

from artemis.api.server.limits import Budgets

FAIR_SHARE: Final = 0.1
"""Of the time: hundreds of ordinary requests a second."""
BURST_SECONDS: Final = 0.01
"""At once, for a client that was quiet before."""
THROTTLED_SHARE: Final = 0.1
"""With more, the others would queue on a node that is half busy with them."""
MINIMUM_SHARE: Final = 0.02
"""Of all the time, for greedy clients while the others leave none."""
SLICE_SECONDS: Final = 0.002
"""Time that the greedy clients take together before a pause. They exceed it by one step."""
DEBT_SECONDS_MAX: Final = 0.02
"""On a busy machine a step may take long without much work. The next pause is one second at most."""
UNCONTENDED_SECONDS: Final = 0.02
"""Greedy clients are alone if no other one used the loop when it was free for so long."""
UNCONTENDED_SLICE_SECONDS: Final = 0.016
"""In place of ``SLICE_SECONDS`` while they are alone. In shorter turns fewer writes would share a commit."""
RESUMED_MAX: Final = 16
"""Waiting steps that are resumed together. Those for which no time is left wait again."""
PAUSE_SECONDS: Final = 0.0005
"""Time after which pauses are measured again. Asking how long the loop was busy takes a microsecond."""
CLIENTS_KEPT: Final = 4096
"""Clients whose time is remembered."""

P = ParamSpec("P")
T = TypeVar("T")


class ClientAccount:
    """The time of the event loop that one client takes. All its connections have the same ``ClientAccount``."""

    __slots__ = ("_at", "_clock", "_scheduler", "_spent_s")

    def __init__(self, scheduler: FairScheduler, clock: Callable[[], float]) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._spent_s = 0.0
        """At ``_at``, after the last step. ``FAIR_SHARE`` seconds are forgotten each second."""
        self._at = 0.0

    @property
    def is_throttled(self) -> bool:
        """Whether it is the turn of others."""
        return self._spent_s >= BURST_SECONDS and self._must_wait(self._clock())

    def _must_wait(self, now: float) -> bool:
        left_s = self._spent_s - FAIR_SHARE * (now - self._at)
        return left_s >= BURST_SECONDS and self._scheduler.are_of_others(now)

    def run(self, step: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call ``step`` now, and count its time."""
        began = self._clock()
        try:
            step(*args, **kwargs)
        finally:
            self._spend(began)

    def run_later(self, step: Callable[[], None], *, first: bool = False) -> None:
        """Call ``step`` soon, when it is the client's turn. ``first``: before its steps that wait already."""
        if self.is_throttled:
            self._scheduler.wait(self, partial(self.run, step), first=first)
        else:
            asyncio.get_running_loop().call_soon(self.run, step)

    def step(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` up to its next ``await``, and the rest in turns of the client. Call this inside ``run``.

        There is no task: ``work`` cannot be cancelled or use ``asyncio.timeout``, and must handle its own errors.
        """
        try:
            awaited = work.send(None)
        except StopIteration:
            return
        if awaited is None:  # asyncio.sleep(0)
            asyncio.get_running_loop().call_soon(self.resume, work)
        else:
            awaited._asyncio_future_blocking = False  # as a task does: else nobody else could await it
            awaited.add_done_callback(partial(self.resume, work))

    def resume(self, work: Coroutine[Any, Any, None], _awaited: object = None) -> None:
        """Take the next ``step`` of ``work`` now, or when it is the client's turn."""
        began = self._clock()
        if self._spent_s >= BURST_SECONDS and self._must_wait(began):
            self._scheduler.wait(self, partial(self.run, self.step, work))
        else:
            self.step(work)
            self._spend(began)

    @coroutine
    def run_coroutine(self, work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Await ``work`` in a task. Each of its steps waits for a turn of the client."""
        awaited, began = None, None
        try:
            while True:
                try:
                    if began is not None:
                        yield awaited
                    began = self._clock()
                    if self._spent_s >= BURST_SECONDS and self._must_wait(began):
                        began = yield from self._turn()
                except BaseException as exc:  # noqa: BLE001 - passed on, as a task does
                    # No variable may keep it: its traceback refers to this frame.
                    began = self._clock()
                    awaited = work.throw(exc)
                else:
                    awaited = work.send(None)
                self._spend(began)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            awaited = None  # its exception may refer to this frame
            if began is not None:
                self._spend(began)

    def _turn(self) -> Generator[Any, None, float]:
        """Wait until the client may go on. Returns that time."""
        again = False
        while True:
            resumed = asyncio.get_running_loop().create_future()
            self._scheduler.wait(self, partial(_resume, resumed), first=again)
            yield from resumed
            now = self._clock()
            if not self._must_wait(now):
                return now
            again = True

    def _spend(self, began: float) -> None:
        now = self._clock()
        left_s = self._spent_s - FAIR_SHARE * (began - self._at)
        self._spent_s = now - began + (left_s if left_s > 0.0 else 0.0)
        self._at = now
        self._scheduler.spent(self, began, now, greedy=self._spent_s >= BURST_SECONDS)


def _resume(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


class FairScheduler:
    """Who has the event loop: the greedy clients of a server, or the others."""

    def __init__(self, budgets: Budgets, clock: Callable[[], float], worked: Callable[[], float]) -> None:
        """``clock``: seconds. With one that stands still, nobody waits. ``worked``: those that the loop was busy."""
        self.budgets = budgets
        self._clock = clock
        self._worked = worked
        self._share_of = lru_cache(CLIENTS_KEPT)(lambda _client, _probes: ClientAccount(self, clock))
        self._greedy_s = 0.0
        """Time that greedy clients took, without what was paid until ``_looked_at``."""
        self._paid_s = 0.0
        """Seconds of work for which there were pauses until then, since the clocks began."""
        self._looked_at = -PAUSE_SECONDS
        self._modest_at = 0.0
        """The last step of another client."""
        self._modest: ClientAccount | None = None
        self._modest_before = 0.0
        """That client, and ``_modest_at`` without its steps: if it turns greedy, it must not wait for itself."""
        self._waiting: dict[ClientAccount, deque[Callable[[], None]]] = {}
        """Steps of greedy clients. The first client is next."""
        self._resumes = False
        """``_resume_some`` will be called."""

    def account(self, peer: tuple[str, int] | None, *, probes: bool = False) -> ClientAccount:
        """The share of the client at ``peer``. Connections from an exempt address have one each.

        ``probes`` have a share of their own. They may come from the address of a greedy client, and a platform restarts
        a node that does not answer them.
        """
        client = self.budgets.client_at(peer)
        return ClientAccount(self, self._clock) if client is None else self._share_of(client, probes)

    def are_of_others(self, now: float) -> bool:
        """Whether greedy clients must wait."""
        return self._debt(now) >= (
            UNCONTENDED_SLICE_SECONDS if now - self._modest_at >= UNCONTENDED_SECONDS else SLICE_SECONDS
        )

    def _debt(self, now: float) -> float:
        if now - self._looked_at >= PAUSE_SECONDS:
            paid_s = THROTTLED_SHARE / (1 - THROTTLED_SHARE) * (now - self._worked()) + MINIMUM_SHARE * now
            self._greedy_s = max(0.0, self._greedy_s - (paid_s - self._paid_s))
            self._paid_s, self._looked_at = paid_s, now
        return self._greedy_s

    def spent(self, share: ClientAccount, began: float, now: float, *, greedy: bool) -> None:
        """A client had a step."""
        if greedy:
            if share is self._modest:
                self._modest, self._modest_at = None, self._modest_before
            debt_s = self._debt(now) + now - began
            self._greedy_s = debt_s if debt_s < DEBT_SECONDS_MAX else DEBT_SECONDS_MAX
            self._modest_at += now - began  # in this time no other could have a step
            if debt_s >= SLICE_SECONDS and not self._resumes:
                self._resume_soon()  # if they are still alone in the next turn, that ends the debt
        else:
            if share is not self._modest:
                self._modest, self._modest_before = share, self._modest_at
            self._modest_at = now

    def wait(self, share: ClientAccount, step: Callable[[], None], *, first: bool = False) -> None:
        """Call ``step`` when greedy clients have a turn. ``first``: before other steps of the same client."""
        self.budgets.waits += 1
        steps = self._waiting.setdefault(share, deque())
        if first:
            steps.appendleft(step)
        else:
            steps.append(step)
        if not self._resumes:
            self._resume_soon()

    def _resume_soon(self) -> None:
        self._resumes = True
        asyncio.get_running_loop().call_soon(self._resume_some)

    def _resume_some(self) -> None:
        now = self._clock()
        if now - self._modest_at >= UNCONTENDED_SECONDS:
            self._greedy_s = 0.0
        if self.are_of_others(now):
            asyncio.get_running_loop().call_later(self._greedy_s, self._resume_some)
            return
        self._resumes = False
        try:
            for _ in range(RESUMED_MAX):
                if not self._waiting or self.are_of_others(self._clock()):
                    break
                share, steps = next(iter(self._waiting.items()))
                del self._waiting[share]
                step = steps.popleft()
                if steps:
                    self._waiting[share] = steps
                step()
        finally:
            if self._waiting and not self._resumes:
                self._resume_soon()

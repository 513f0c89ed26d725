"""Campaigns: a registered instance competes, for as long as it runs, to be the primary of its service.

The primary is the holder of the lock ``primary/SERVICE``. A *term* is one period as the primary, not a Raft term.
"""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.keeper import SessionKeeper
from artemis.client.coordination.locks import AsyncLock, LockHandle, contender_of
from artemis.client.registration.registrations import RegistrationView
from artemis.client.runtime.base import Event
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import InstanceKey, canonical

logger = logging.getLogger("artemis.client")

Callback = Callable[..., object] | None
LockT = TypeVar("LockT", bound=LockHandle)

DEPOSE_DELAY_S_MAX = 1.0
"""How long ``on_deposed`` waits for an ``on_elected`` that is still running when the term ends."""


class CampaignHandle(Generic[LockT]):
    """The candidacy of one instance. After it is deposed, it joins the end of the queue."""

    _lock_type: type[LockT]

    def __init__(
        self,
        client: Coordinator,
        registration: RegistrationView,
        callbacks: tuple[Callback, Callback],
        *,
        ttl_ms: int,
        standby: bool,
    ) -> None:
        """``callbacks`` are ``on_elected`` and ``on_deposed``."""
        if not isinstance(registration, RegistrationView):
            raise InvalidInput("registration", f"must be the result of register, not {type(registration).__name__}")
        for field, callback in zip(("on_elected", "on_deposed"), callbacks, strict=True):
            if callback is not None and not callable(callback):
                raise InvalidInput(field, f"must be callable, not {type(callback).__name__}")
        if registration.state == "closed":
            raise InvalidInput("registration", "is closed")
        instance = registration.instance
        # Send "" rather than no region. Otherwise, while the instance is not registered, a node would substitute its
        # own region.
        region_id = instance.region_id or ""
        key = {"service_id": instance.service_id, "instance_id": instance.instance_id, "region_id": region_id}
        fields = {"name": f"primary/{canonical(instance.service_id)}", "instance": key, "standby": standby}
        self.instance_key: InstanceKey | None = instance.key
        self._client = client
        self._pid = os.getpid()
        self._new_lock = partial(self._lock_type, client, fields, ttl_ms=ttl_ms, timeout_s=None, owner=None)
        self._lock = self._next_lock()
        self._on_elected, self._on_deposed = callbacks
        self._resigned = client.runtime.new_event()
        self._finished = client.runtime.new_event()
        self._runners = set[object]()
        """The threads or tasks that are running a callback."""
        self._deposing_early: Event | None = None
        """Exists if ``on_deposed`` was called beside this term's ``on_elected``, and is set when that call returns."""
        self.last_error: ArtemisError | None = None
        """Why the campaign could not join the queue at its last attempt, or None. It keeps trying."""
        client.track(self)
        try:
            client.runtime.start("campaign", self._run)
        except RuntimeError:
            client.forget(self)
            raise

    @property
    def is_primary(self) -> bool:
        """Whether the instance is the primary. Turns False before another can be, without needing the network."""
        return self._lock.held

    @property
    def lock(self) -> LockT:
        """The lock of the current or last term, with its fencing ``token``, its ``deadline`` and its ``lost_reason``.

        Each term has its own lock handle, so code that keeps an old handle cannot write in a later term. Before the
        first election, this is the lock of the first term.
        """
        return self._lock

    @property
    def token(self) -> int | None:
        """The fencing token while the instance is the primary, otherwise None."""
        lock = self._lock
        return lock.token if lock.held else None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._lock.name!r} {'primary' if self.is_primary else 'not primary'}>"

    def give_up(self) -> None:
        """Resign, without waiting for the end of the term."""
        if os.getpid() == self._pid:  # a forked child leaves the campaign to its parent
            self._resigned.set()
            self._contender.abandon("it resigned")

    async def wait_released(self, budget_s: float | None) -> None:
        """Wait up to ``budget_s`` seconds until ``on_deposed`` has returned and the lock is released."""
        # A forked child would wait for ever, and so would a callback that resigns.
        if os.getpid() == self._pid and self._client.runtime.current_task() not in self._runners:
            await self._client.runtime.wait(self._finished, budget_s)

    def _next_lock(self) -> LockT:
        """Create the lock of the next term, and compete with it from now on."""
        lock = self._new_lock()
        self._contender = contender_of(lock)
        self._contender.is_campaign = True
        return lock

    async def _run(self) -> None:
        client = self._client
        lock = self._lock
        failures = client.connection.failure_log(f"the campaign for {self._lock.name!r}")
        try:
            while not (self._resigned.is_set() or client.runtime.is_closed):
                outcome = await client.runtime.attempt(self._contender.acquire())
                if isinstance(outcome, BaseException):
                    if client.runtime.stopping.is_set():
                        return
                    failures.failed(outcome)
                    if isinstance(outcome, ArtemisError):
                        self.last_error = outcome
                    await client.runtime.wait(self._resigned, client.factory.pause_s())
                    continue
                failures.succeeded()
                self.last_error = None
                if outcome:
                    self._lock = lock
                    await self._serve()
                    lock = self._next_lock()
        finally:
            client.forget(self)
            self._finished.set()

    async def _serve(self) -> None:
        """Run one term. The lock is released only after ``on_deposed``, so that the successor starts after it."""
        client = self._client
        tenure = self._contender.tenure
        assert tenure is not None
        # Untrack the lock's session. Otherwise closing the client would release the lock while ``on_deposed`` still
        # runs.
        with client.runtime.lock:
            client.forget(tenure)
            is_wanted = self._lock.held and not client.runtime.is_closed
        if not is_wanted:
            await self._contender.free()
            return
        elected = client.runtime.new_event()
        if self._on_elected is not None and self._on_deposed is not None:
            with suppress(RuntimeError):  # without another thread, the callbacks still run one after the other
                client.runtime.start("campaign", partial(self._depose_early, tenure, elected))
        startup = await client.runtime.start_callback(partial(self._elect, elected))
        try:
            await tenure.wait_ended(None)
            logger.info("no longer the primary of %r: %s", self._lock.name, self._lock.lost_reason)
        finally:
            if startup is not None:
                await startup.stop()
            with client.runtime.lock:
                elected.set()  # its task may have been cancelled before it began
            if self._deposing_early is not None:
                await client.runtime.wait(self._deposing_early, None)
                self._deposing_early = None
            # Also after an early call: a slow ``on_elected`` may have started its work only after that.
            await self._notify("on_deposed", self._on_deposed)
            await self._contender.free()

    async def _elect(self, elected: Event) -> None:
        """Run ``on_elected``, and set ``elected`` when it has returned."""
        try:
            has_succeeded = await self._notify("on_elected", self._on_elected)
        finally:
            elected.set()
        if not has_succeeded:
            # An instance that failed to start must not stay the primary. The delay keeps it from spinning.
            await self._client.runtime.wait(self._resigned, self._client.factory.pause_s())
            self._contender.abandon("on_elected raised an exception")

    async def _depose_early(self, tenure: SessionKeeper, elected: Event) -> None:
        """Call ``on_deposed`` if the term ends and ``on_elected`` does not return, as it may be waiting for that."""
        runtime = self._client.runtime
        while not await tenure.wait_ended(DEPOSE_DELAY_S_MAX):
            if elected.is_set():
                return
        # Leave half of the time until a successor may start for stopping. A cancelled task always gets a moment.
        await runtime.wait(elected, min(DEPOSE_DELAY_S_MAX, max(0.1, (tenure.deadline - runtime.clock()) / 2)))
        with runtime.lock:
            if elected.is_set():
                return
            self._deposing_early = returned = runtime.new_event()
        try:
            logger.warning("on_elected of %r is still running after its term, so on_deposed runs now", self._lock.name)
            await self._notify("on_deposed", self._on_deposed)
        finally:
            returned.set()

    async def _notify(self, name: str, callback: Callback) -> bool:
        """Run a callback. Return False if it has raised an exception."""
        if callback is None:
            return True
        runtime = self._client.runtime
        if _takes_an_argument(callback):
            callback = partial(callback, self)
        runner = runtime.current_task()
        self._runners.add(runner)
        try:
            error = await runtime.attempt(runtime.run_callback(callback))
        finally:
            self._runners.discard(runner)
        if error is not None:
            logger.error("%s raised an exception", name, exc_info=error)
        return error is None


class AsyncCampaign(CampaignHandle[AsyncLock]):
    """A campaign of an ``AsyncArtemisClient``."""

    _lock_type = AsyncLock

    async def resign(self) -> None:
        """End the campaign. If the instance is the primary, ``on_deposed`` runs and then the next one is elected."""
        self.give_up()
        await self.wait_released(None)


async def detach_instance(campaign: CampaignHandle[Any]) -> None:
    """Give up the role of primary but keep its lock, so that unregistering the instance does not end the term.

    Raises ``ArtemisError``.
    """
    tenure = contender_of(campaign.lock).tenure
    assert tenure is not None
    await tenure.detach(campaign.lock.name)
    campaign.instance_key = None


def _takes_an_argument(callback: Callable[..., Any]) -> bool:
    """Whether a callback requires the campaign as its argument. ``server.start`` does not, for example."""
    try:
        inspect.signature(callback).bind()
    except TypeError:
        return True
    except ValueError:  # some built-in functions have no signature
        return False
    return False

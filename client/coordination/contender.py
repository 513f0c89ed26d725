"""One contender for a lock: it waits in the queue with a session of its own, and then holds the lock with it.

A *tenure* is one period of holding the lock, represented by its session. A *job* is an asyncio task, or the function
that a thread (possibly of a pool) is running.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from weakref import WeakSet

from artemis.client.connection.factory import checked_ttl
from artemis.client.connection.tokens import REFUSAL_CODES, using_file_token
from artemis.client.coordination import calls
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.keeper import CANCEL_S, RELEASED, SessionKeeper, process_name
from artemis.client.errors import ClientClosed, Refused
from artemis.errors import InvalidInput

logger = logging.getLogger("artemis.client")

_enclosing_blocks = ContextVar[tuple["Contender", ...]]("artemis_enclosing_blocks", default=())
"""The contenders whose ``with`` statements enclose the running code. An asyncio task inherits its creator's."""


class Contender:
    """The state behind a lock handle. It may acquire the lock again after each release."""

    def __init__(
        self,
        client: Coordinator,
        fields: Mapping[str, object],
        *,
        ttl_ms: int,
        timeout_s: float | None,
        owner: str | None,
    ) -> None:
        """``fields`` are the body fields of the request that acquires the lock."""
        calls.require_text("name", fields["name"])
        checked_ttl("ttl_ms", ttl_ms)
        if timeout_s is not None and not (isinstance(timeout_s, int | float) and timeout_s >= 0):
            raise InvalidInput("timeout_s", f"must be None, or 0 or more seconds, not {timeout_s!r}")
        self._client = client
        self._fields = fields
        self._ttl_ms = ttl_ms
        self.timeout_s = math.inf if timeout_s is None else timeout_s
        self._owner = owner
        self._keeper: SessionKeeper | None = None
        """The session of the current acquisition, also while it waits."""
        self.tenure: SessionKeeper | None = None
        """The session that holds the lock, or last held it."""
        self.is_campaign = False
        """Whether a campaign frees the lock, after ``on_deposed``. ``release`` then only ends the tenure."""
        self._is_acquired = False
        """Whether ``acquire`` has begun and ``release`` has not followed."""
        self._is_abandoned = False
        self._open_blocks = 0
        self._helpers: dict[object, Callable[[], bool]] = {}
        """The threads or tasks that may have acquired the lock for the body of an open ``with`` statement, each with a
        function that tells whether its job has ended."""
        self._callers = WeakSet[object]()
        """The threads or tasks that have called ``acquire``."""
        self._refused = WeakSet[object]()
        """Threads or tasks refused during the current acquisition. They may call ``release`` in a ``finally``."""
        self._refusals = WeakSet[BaseException]()
        """The errors raised by refused acquisitions.

        A ``release`` during the handling of one of them is ignored. This covers an ``acquire`` that ran in a different
        task than its ``finally`` clause, as with ``asyncio.wait_for``.
        """

    @property
    def name(self) -> str:
        return str(self._fields["name"])

    def _state_lock(self) -> AbstractContextManager[object]:
        """Return the runtime's lock.

        A forked child needs a new one, since a thread of its parent may have held the old lock at the fork.
        """
        with suppress(ClientClosed):  # a child may still leave a ``with`` statement
            self._client.runtime.check_context()
        return self._client.runtime.lock

    async def acquire(self, *, is_in_block: bool = False) -> bool:
        """Wait for the lock. Return False after the timeout, or after ``abandon``."""
        runtime = self._client.runtime
        caller = runtime.current_task()
        with self._state_lock():
            self._callers.add(caller)
            if self._is_acquired:
                self._refused.add(caller)
                refusal = InvalidInput("lock", f"{self.name!r} is already acquired; release it first")
                self._refusals.add(refusal)
                raise refusal
            self._is_acquired = True
            self._refused.clear()
        give_up_at = runtime.clock() + self.timeout_s
        try:
            # A waiter whose session ends, for example because its process was paused, joins the queue again.
            while not self._is_abandoned and await self._wait_in_queue(give_up_at):
                keeper = self._keeper
                assert keeper is not None
                with runtime.lock:
                    # Fail if the client is closing: it releases its locks, which may have granted this lock to one of
                    # its own waiters.
                    runtime.check_usable()
                    if keeper.token is not None and keeper.is_alive:
                        keeper.holder = caller
                        keeper.is_in_block = is_in_block
                        self._note_holder(caller, is_in_block=is_in_block)
                        self.tenure = keeper
                        return True
                await keeper.close()
                if runtime.clock() >= give_up_at:
                    break
        except BaseException:
            await self.free(CANCEL_S)
            raise
        await self.free(CANCEL_S)
        return False

    def _note_holder(self, holder: object, *, is_in_block: bool) -> None:
        """Record what ``leave_block`` has to know about a new tenure."""
        runtime = self._client.runtime
        self._forget_ended_helpers()
        self._callers.add(holder)
        self._helpers.pop(holder, None)
        enclosing = [each for each in _enclosing_blocks.get() if each._open_blocks]
        if is_in_block:
            self._open_blocks += 1
            _enclosing_blocks.set((*enclosing, self))
        # Pool threads do not inherit ``_enclosing_blocks``, so any thread may be a helper.
        elif self._open_blocks and (runtime.is_blocking or self in enclosing):
            self._helpers[holder] = runtime.watch_job()

    def _forget_ended_helpers(self) -> list[object]:
        """Remove and return the helpers whose jobs have ended.

        They no longer count as competing callers, so a later job on the same thread may release the lock.
        """
        ended = [helper for helper, has_ended in self._helpers.items() if has_ended()]
        for helper in ended:
            del self._helpers[helper]
            self._callers.discard(helper)
        return ended

    async def _wait_in_queue(self, give_up_at: float) -> bool:
        """Wait with a new session until it holds the lock or ends. Return False after a timeout."""
        client = self._client
        self._keeper = keeper = await SessionKeeper.create(client, self._owner or process_name(), self._ttl_ms)
        if self._is_abandoned:  # ``abandon`` ran while the session was being created, so it could not end it
            return False
        try:
            if not await keeper.claim({**self._fields, "queue": self.timeout_s > 0}):
                return False
        except Refused as exc:
            if exc.code in REFUSAL_CODES and keeper.token_headers != client.factory.token.file_headers():
                # A session belongs to its token, so the file's new token needs a session of its own.
                await keeper.close(CANCEL_S)
                with using_file_token():
                    return await self._wait_in_queue(give_up_at)
            if exc.code != calls.SESSION_NOT_FOUND:
                raise
            return True
        keeper.start()
        while not keeper.settled.is_set():
            remaining_s = give_up_at - client.runtime.clock()
            if remaining_s <= 0 or self._is_abandoned:
                return False
            await client.runtime.wait(keeper.settled, min(remaining_s, 3600.0))
        return True

    def abandon(self, reason: str) -> None:
        """Stop waiting or holding, from another thread or task. The owner still has to release the lock."""
        self._is_abandoned = True
        if (keeper := self._keeper) is not None:
            keeper.end(reason)

    async def release(self, tenure: SessionKeeper | None) -> None:
        """Release ``tenure`` for the calling thread or task, which may have been handed the lock by another."""
        runtime = self._client.runtime
        caller = runtime.current_task()
        with self._state_lock():
            was_refused = caller in self._refused
            self._refused.discard(caller)
            if tenure is None or tenure is not self._keeper:
                return
            if self.is_campaign:
                tenure.end(RELEASED)
                return
            # Ignore a release by a caller whose own ``acquire`` was refused. If a ``with`` statement holds the lock,
            # also ignore any other caller of ``acquire``: the statement releases the lock anyway.
            is_rival = was_refused or (tenure.is_in_block and caller in self._callers)
            if caller is not tenure.holder and (is_rival or sys.exception() in self._refusals):
                logger.warning("the lock %r was not released: another thread or task holds it", self.name)
                return
            self._keeper = None
            self._is_acquired = False
        await tenure.close()

    async def leave_block(self) -> str | None:
        """End a ``with`` statement, and return why its body has lost the lock, or None if it has not.

        If the body has released the lock, another thread or task may hold it by now. If a job acquired the lock and has
        ended, as with ``asyncio.wait_for`` or a pool, it acted for the body, so the lock is released here. A job that
        is still running may be working under the lock, and keeps it.
        """
        runtime = self._client.runtime
        with self._state_lock():
            tenure = self.tenure
            assert tenure is not None
            self._open_blocks -= 1
            _enclosing_blocks.set(tuple(each for each in _enclosing_blocks.get() if each is not self))
            is_own = tenure.holder is runtime.current_task()
            if not self._open_blocks:
                ended_helpers = self._forget_ended_helpers()
                self._helpers.clear()
                # ``ExitStack`` can end a block in another thread or task than the one that began it.
                is_own = is_own or tenure.is_in_block or tenure.holder in ended_helpers
            lost_reason = None
            # A forked child loses nothing: the lock has always been its parent's.
            if is_own and not (tenure.is_inherited or tenure.is_alive or tenure.was_released):
                lost_reason = tenure.end_reason
            if tenure is not self._keeper:
                return lost_reason
            if not is_own:
                if not tenure.is_in_block:
                    logger.warning("the lock %r was not released: another thread or task holds it", self.name)
                return None
            self._keeper = None
            self._is_acquired = False
        await tenure.close()
        return lost_reason

    async def free(self, budget_s: float = math.inf) -> None:
        """Close the session of the caller's own acquisition, which frees the lock or leaves its queue."""
        with self._client.runtime.lock:
            keeper = self._keeper
            self._keeper = None
            self._is_acquired = False
        if keeper is not None:
            await keeper.close(budget_s)

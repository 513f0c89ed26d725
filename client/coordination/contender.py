"""One contender for a lock: it waits in the queue with a session of its own, and then holds the lock with it."""

from __future__ import annotations

import math
from collections.abc import Mapping

from artemis.client.connection.factory import checked_ttl
from artemis.client.coordination import calls
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.keeper import CANCEL_S, SessionKeeper, process_name
from artemis.client.errors import Refused
from artemis.errors import InvalidInput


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
        """``fields`` are those of the request that acquires the lock."""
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
        """The current or last session, also while it waits."""
        self.is_acquired = False
        """Whether ``acquire`` has begun and ``release`` has not followed."""
        self._is_abandoned = False

    @property
    def name(self) -> str:
        return str(self._fields["name"])

    @property
    def held(self) -> bool:
        """Whether the lock is held. Turns False before anyone else can hold it, without needing the network."""
        keeper = self._keeper
        return keeper is not None and keeper.token is not None and keeper.is_alive

    @property
    def lost_reason(self) -> str | None:
        """Why the lock is no longer held; None while it is."""
        if self.held or self._keeper is None:
            return None
        return "it belongs to the parent process" if self._keeper.is_inherited else self._keeper.end_reason

    def granted(self) -> SessionKeeper:
        """Return the session that holds the lock, or last held it. Raises ``InvalidInput`` if there is none."""
        if self._keeper is None or self._keeper.token is None:
            raise InvalidInput("lock", f"{self.name!r} has not been acquired")
        return self._keeper

    async def acquire(self) -> bool:
        """Wait for the lock. Return False after the timeout, or after ``abandon``."""
        if self.is_acquired:
            raise InvalidInput("lock", f"{self.name!r} is already acquired; release it first")
        self.is_acquired = True
        clock = self._client.runtime.clock
        give_up_at = clock() + self.timeout_s
        try:
            # A waiter whose session ends, for example because its process was paused, joins the queue again.
            while not self._is_abandoned and await self._wait_in_queue(give_up_at):
                # A closing client releases its locks one by one, and may thereby grant one to its own waiter.
                self._client.runtime.check_usable()
                if self.held:
                    return True
                await self._close_session()
                if clock() >= give_up_at:
                    break
        except BaseException:
            await self.release(CANCEL_S)
            raise
        await self.release(CANCEL_S)
        return False

    async def _wait_in_queue(self, give_up_at: float) -> bool:
        """Wait with a new session until it holds the lock or ends. Return False after a timeout."""
        client = self._client
        self._keeper = keeper = await SessionKeeper.create(client, self._owner or process_name(), self._ttl_ms)
        if self._is_abandoned:  # during the request, when there was no session to end yet
            return False
        try:
            if not await keeper.claim({**self._fields, "queue": self.timeout_s > 0}):
                return False
        except Refused as exc:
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
        if self._keeper is not None:
            self._keeper.end(reason)

    async def _close_session(self, budget_s: float = math.inf) -> None:
        if self._keeper is not None:
            await self._keeper.close(budget_s)

    async def release(self, budget_s: float = math.inf) -> None:
        """Close the session, which frees the lock or leaves its queue."""
        try:
            await self._close_session(budget_s)
        finally:
            self.is_acquired = False

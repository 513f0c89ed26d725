"""Keeps one session alive, and knows without the network until when it is safe to rely on it.

The cluster ends a session no earlier than one TTL after the client *sent* its last acknowledged renewal. So that time,
on a clock that counts suspend, is a deadline before which nobody else can hold the session's lock. Only a renewal whose
response still lists the session's *claim* (its hold on the lock, or its entry in the queue) extends the deadline: once
a lock is revoked, renewals no longer delay the successor.

Each lock has a session of its own. So closing the session cancels an acquisition even if its outcome is unknown. If the
close request fails, the session expires, because nothing renews it.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Mapping
from typing import TypeVar

from artemis.client.connection.cursor import REQUEST_INTERVAL_S_MIN
from artemis.client.coordination import calls
from artemis.client.coordination.calls import ClaimStatus, SessionState
from artemis.client.coordination.coordinator import Coordinator, Release
from artemis.client.errors import Refused
from artemis.client.runtime.clock import WAKE_CHECK_S, to_monotonic
from artemis.errors import ArtemisError, Unavailable
from artemis.model import InstanceKey

logger = logging.getLogger("artemis.client")

T = TypeVar("T")

DEFAULT_TTL_MS = 10_000
RENEW_AFTER = 1 / 3
"""Part of the TTL after which a session is renewed."""
MARGIN = 1 / 10
"""Fraction of the TTL by which a loss is reported before the deadline.

It gives the holder time to stop, and allows for clock drift.
"""
STOP_S_MAX = 2.0
"""The longest time that a holder gets to stop its work once the cluster may have given the lock away.

After a restore, the cluster grants no lock for ``RESTORE_GRACE_MS_MIN``, which has to cover this and the time to
reconnect.
"""
POLL_S_MAX = 30.0
CANCEL_S = 1.0
"""How long an operation that gives up tries to close its session."""
RETRY_S = 0.1
"""Delay after a failed request. The request itself has already backed off."""

RELEASED = "it was released"
_NOT_RENEWED = "no renewal was acknowledged in time"
_EXPIRED = "its session has expired"
_FORCED = "it was taken away by force"
_TOKEN_REFUSED = ("http-401", "http-403")
_REVOCATIONS = {
    "operator": "an operator revoked it",
    "moved": "an operator moved the primary",
    "unavailable": "its instance no longer serves",
}


def process_name() -> str:
    """The default name of a session, by which operators recognize a holder: ``host:pid``."""
    return f"{socket.gethostname()}:{os.getpid()}"


class SessionKeeper:
    """One session with at most one claim. Once it has ended, it stays ended."""

    instance_key: InstanceKey | None = None

    def __init__(
        self,
        client: Coordinator,
        session: SessionState,
        ttl_ms: int,
        created_at: float,
        token_headers: Mapping[str, str],
    ) -> None:
        self._client = client
        self.token_headers = token_headers
        """The access token that opened the session. The token file may since have changed to one that cannot use it."""
        self._pid = os.getpid()
        self._ttl_s = ttl_ms / 1000
        self._revision = session.revision
        self._renewed_at = created_at
        self._subject = f"the session {session.id}"
        """What the log calls the session."""
        self._has_claim = False
        self._is_waiting = False
        """The session is queued for its lock.

        No work depends on it yet, so it does not end at its deadline, and stays queued through an outage.
        """
        self._is_closing = False
        self._closed = client.runtime.new_event()
        self.id = session.id
        self.token: int | None = None
        self.holder: object = None
        """The thread or task that acquired the lock."""
        self.is_in_block = False
        """Whether a ``with`` statement acquired the lock, and will release it."""
        self.end_reason: str | None = None
        self.settled = client.runtime.new_event()
        """Set when the lock is granted or the session ends."""
        self.ended = client.runtime.new_event()

    @classmethod
    async def create(cls, client: Coordinator, name: str, ttl_ms: int) -> SessionKeeper:
        """Create a session. It is not renewed before ``start``."""
        client.runtime.check_usable()
        body = {"name": name, "ttl_ms": ttl_ms}
        what = "creation of a session"
        call = calls.post(client.factory, what, "/sessions/create", body, calls.SessionResponse)
        response = await client.connection.call(call)
        return cls(client, response.session, ttl_ms, call.applied_not_before, call.token_headers)

    @classmethod
    async def open(cls, client: Coordinator, name: str, ttl_ms: int) -> SessionKeeper:
        """Create a session that has no claim, and start renewing it."""
        keeper = await cls.create(client, name, ttl_ms)
        try:
            await keeper._discover_members()
            keeper.start()
        except BaseException:
            await keeper.close(CANCEL_S)
            raise
        return keeper

    @property
    def deadline(self) -> float:
        """The time on the client's clock before which the cluster will not end the session on its own."""
        return self._renewed_at + self._ttl_s

    @property
    def monotonic_deadline(self) -> float:
        """The deadline as a time of ``time.monotonic()``."""
        return to_monotonic(self.deadline, self._client.runtime.clock)

    @property
    def remaining_s(self) -> float:
        """Seconds until the session counts as lost, unless it is renewed."""
        return self.deadline - MARGIN * self._ttl_s - self._client.runtime.clock()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that owns the session."""
        return os.getpid() != self._pid

    @property
    def is_alive(self) -> bool:
        """Whether the session can be relied on. Reads the clock, so it is right even if the keeper was paused."""
        if self.is_inherited:
            return False
        with self._client.runtime.lock:
            if not self._is_waiting and self.remaining_s <= 0:
                self.end(_NOT_RENEWED)
            return self.end_reason is None

    @property
    def was_released(self) -> bool:
        """Whether the session's owner ended it."""
        return self.end_reason == RELEASED

    async def claim(self, fields: Mapping[str, object]) -> bool:
        """Acquire a lock or join its queue. Return False if the lock is taken and ``fields`` forbid queueing."""
        await self._discover_members()  # now, because the only known node may fail as soon as the lock is held
        body = {**fields, "session": self.id, "attempt": 1}
        what = f"acquisition of {fields['name']!r}"
        claim = (await self._post(what, "/locks/acquire", body, calls.ClaimResponse)).claim
        if claim is None:
            return False
        self._subject = f"the lock {fields['name']!r}"
        self._has_claim = self._is_waiting = True
        self._observe_claim(claim)
        return True

    async def detach(self, lock: str) -> None:
        """End an instance's role as primary, but keep its lock. Unregistering the instance then does not revoke it."""
        await self._post(f"detachment of {lock!r}", "/locks/detach", {"name": lock, "session": self.id}, object)

    async def hold(self, lock: str, hold_ms: int, *, dry_run: bool = False) -> bool:
        """End the session here, and let the cluster keep its lock for ``hold_ms``. Return False if it was lost.

        The session is not closed even after an error: the hold may have been set, and otherwise the session expires.
        """
        if not dry_run:
            self._begin_close()
            self._closed.set()
        body = {"name": lock, "session": self.id, "hold_ms": hold_ms, "dry_run": dry_run}
        return (await self._post(f"hold of {lock!r}", "/locks/hold", body, calls.OnHoldResponse)).on_hold

    async def _post(
        self, what: str, path: str, body: Mapping[str, object], response_type: type[T], budget_s: float = float("inf")
    ) -> T:
        """Make an idempotent write with the access token that owns the session."""
        factory = self._client.factory
        call = calls.post(
            factory, what, path, body, response_type, idempotent=True, budget_s=budget_s, headers=self.token_headers
        )
        return await self._client.connection.call(call)

    def start(self) -> None:
        """Renew and watch the session in the background until it ends."""
        client = self._client
        client.track(self)
        client.runtime.start("session", self._run, is_joined=client.connection.can_interrupt)

    def end(self, reason: str) -> None:
        """Stop relying on the session and renewing it. Only the first reason is kept."""
        with self._client.runtime.lock:
            if self.end_reason is None:
                self.end_reason = reason
                self.ended.set()
                self.settled.set()

    async def wait_ended(self, timeout_s: float | None) -> bool:
        """Wait until the session has ended. Return False if that took more than ``timeout_s`` seconds."""
        clock = self._client.runtime.clock
        give_up_at = float("inf") if timeout_s is None else clock() + timeout_s
        while self.is_alive:
            if clock() >= give_up_at:
                return False
            # Wake up by the deadline, so that the loss is noticed even if a renewal hangs.
            wait_s = min(self.remaining_s, give_up_at - clock(), WAKE_CHECK_S)
            await self._client.runtime.wait(self.ended, max(0.0, wait_s))
        return True

    async def close(self, budget_s: float = float("inf")) -> None:
        """End the session here and in the cluster. A failure is only logged, because the session then expires."""
        if self._begin_close():
            await self._send_close(budget_s)

    def _begin_close(self) -> bool:
        """End the session here. Return True if it is up to the caller to end it in the cluster."""
        if self.is_inherited:  # a forked child must not release what its parent holds
            return False
        self.end(RELEASED)
        with self._client.runtime.lock:
            if self._is_closing:
                return False
            self._is_closing = True
            self._client.forget(self)
        return True

    async def _send_close(self, budget_s: float) -> None:
        try:
            await self._post("end of a session", "/sessions/close", {"id": self.id}, calls.Acknowledgement, budget_s)
        except ArtemisError as exc:
            logger.warning("a session could not be closed, so it will expire after its TTL: %s", exc)
        finally:
            self._closed.set()

    def give_up(self) -> Release | None:
        """End the session because the client closes. A lock under which work may be running is left to its holder."""
        self.end("the client was closed")
        runtime = self._client.runtime
        if runtime.is_exiting and self.holder is not None and self.deadline < runtime.clock():
            return None  # the lock has expired, so a request could only delay the exit
        will_leave_block = self.is_in_block and not runtime.is_exiting
        if self.holder is not None and (will_leave_block or runtime.may_be_working(self.holder)):
            return None
        return self._send_close if self._begin_close() else None

    async def wait_released(self, budget_s: float) -> None:
        """Give the holder of the lock time to release it."""
        runtime = self._client.runtime
        if self.holder is None or not runtime.may_be_working(self.holder):
            return
        await runtime.wait(self._closed, budget_s)
        if not self._is_closing:
            logger.warning("%s is still in use, so it will expire unless its holder releases it", self._subject)

    def _end_within(self, stop_s: float, reason: str) -> None:
        """End a session that the cluster may no longer honor, and leave its owner at most ``stop_s`` to stop."""
        with self._client.runtime.lock:
            deadline = self._client.runtime.clock() + min(stop_s, STOP_S_MAX)
            self._renewed_at = min(self._renewed_at, deadline - self._ttl_s)
            self.end(reason)

    async def _run(self) -> None:
        runtime = self._client.runtime
        renewals = self._client.connection.failure_log(f"the renewal of {self._subject}")
        watches = self._client.connection.failure_log(f"the watch of {self._subject}")
        error: BaseException | None = None
        while self.is_alive:
            is_due = self._until_renewal_s <= 0.001
            failures = renewals if is_due else watches
            error = await runtime.attempt(self._renew() if is_due else self._watch())
            if error is None:
                failures.succeeded()
            elif self.is_alive:
                self._end_if_refused(error, is_renewal=is_due)
                if self.is_alive:
                    failures.failed(error)
                    await runtime.wait(self.ended, self._retry_s(error, is_renewal=is_due))
        if self.end_reason in (_NOT_RENEWED, _EXPIRED):
            self._log_loss(f"{self.end_reason} ({error})" if error else self.end_reason)
        await self._watch_while_stopping()

    async def _watch_while_stopping(self) -> None:
        """Keep watching a lost lock while its holder stops its work.

        The holder has until the deadline, which is brought forward if the cluster frees the lock earlier.
        """
        client = self._client
        runtime = client.runtime
        while self.holder is not None and self.deadline > runtime.clock() + STOP_S_MAX:
            if self.was_released or self._is_closing or runtime.is_closed:
                return
            call = calls.session_poll(
                client.factory, self.id, self.token_headers, self._revision, wait_s=STOP_S_MAX, margin_s=STOP_S_MAX
            )
            outcome = await runtime.attempt(client.connection.call(call))
            if isinstance(outcome, BaseException):
                self._end_if_refused(outcome, is_renewal=False)
            elif outcome.session.claims:
                self._revision = max(self._revision, outcome.session.revision)
            else:
                self._end_within(MARGIN * self._ttl_s, _FORCED)
            await runtime.wait(self._closed, RETRY_S)

    def _log_loss(self, reason: object) -> None:
        if not self._is_waiting:  # a waiter has lost nothing: it queues again, and raises if that fails
            logger.warning("lost %s: %s", self._subject, reason)

    @property
    def _until_renewal_s(self) -> float:
        return self._renewed_at + RENEW_AFTER * self._ttl_s - self._client.runtime.clock()

    def _end_if_refused(self, error: BaseException, *, is_renewal: bool) -> None:
        """End the session if ``error`` shows that it cannot be renewed."""
        if not isinstance(error, ArtemisError) or isinstance(error, Unavailable):
            return
        code = error.code if isinstance(error, Refused) else None
        if code == calls.SESSION_NOT_FOUND:
            self._end_within(MARGIN * self._ttl_s, _EXPIRED)
        elif code in _TOKEN_REFUSED and (current := self._client.factory.token.file_headers()) != self.token_headers:
            self.token_headers = current  # a new secret under the same token name still owns the session
        elif code in _TOKEN_REFUSED:
            # This may be a restored cluster, which knows neither the token nor the lock and may soon grant the lock to
            # another client. So shorten the holder's deadline.
            self._log_loss(error)
            self._end_within(STOP_S_MAX, error.message)
        elif is_renewal:
            self._log_loss(error)
            self.end(error.message)

    def _retry_s(self, error: BaseException, *, is_renewal: bool) -> float:
        if is_renewal or isinstance(error, Unavailable):
            return min(RETRY_S, self._ttl_s / 20)
        return max(0.0, self._until_renewal_s)  # without a watch, the renewals report grants and revocations

    async def _discover_members(self) -> None:
        await self._client.connection.discover_members(self._ttl_s / 8)

    async def _watch(self) -> None:
        client = self._client
        await self._discover_members()
        began = client.runtime.clock()
        revision = self._revision
        call = calls.session_poll(
            client.factory,
            self.id,
            self.token_headers,
            revision,
            wait_s=min(max(0.001, self._until_renewal_s), POLL_S_MAX),
            # A node that hangs may delay the next renewal only by this much.
            margin_s=min(self._ttl_s / 8, client.factory.policy.read_timeout_s),
        )
        self._observe((await client.connection.call(call, self.ended)).session)
        # Avoid a busy loop if the node limits long polls to as little as 1 ms.
        pause_s = min(began + REQUEST_INTERVAL_S_MIN - client.runtime.clock(), self._until_renewal_s)
        if pause_s > 0 and self._revision == revision:
            await client.runtime.wait(self.ended, pause_s)

    async def _renew(self) -> None:
        budget_s = self._ttl_s if self._is_waiting else max(0.001, self.remaining_s)
        self.token_headers = self._client.factory.token.renewed(self.token_headers)
        call = calls.renewal(self._client.factory, self.id, self.token_headers, budget_s, lambda _now: self._ttl_s / 20)
        response = await self._client.connection.call(call, self.ended)
        self.token_headers = call.token_headers  # after a rotation, the call has changed to the file's secret
        self._observe(response.session, renewed_at=call.applied_not_before)

    def _observe(self, session: SessionState, renewed_at: float | None = None) -> None:
        """Apply a response. ``renewed_at`` is when the request was sent, if it was a renewal."""
        with self._client.runtime.lock:
            if not self.is_alive:
                return
            self._revision = max(self._revision, session.revision)
            claim = session.claims[0] if session.claims else None
            if self._has_claim and claim is None:
                self._end_within(MARGIN * self._ttl_s, _FORCED)
                return
            if renewed_at is not None and (claim is None or claim.state != "revoked"):
                self._renewed_at = max(self._renewed_at, renewed_at)
            if self._has_claim and claim is not None:
                self._observe_claim(claim)

    def _observe_claim(self, claim: ClaimStatus) -> None:
        if claim.state == "revoked":
            self.end(_REVOCATIONS.get(claim.reason or "", "it was revoked"))
        elif claim.state == "held" and self._is_waiting and self.remaining_s > RENEW_AFTER * self._ttl_s:
            # Accept the grant only with enough of the TTL left. Otherwise a renewal is due, whose response reports the
            # grant again.
            self._is_waiting = False
            self.token = claim.token
            self.settled.set()

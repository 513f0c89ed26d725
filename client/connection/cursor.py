"""The position of a watch, and the request that it needs next. No IO: the caller passes the time.

A watch reads a state, and then polls any healthy node for the changes after the state's revision. So it can fail over
at any time. It reads the state again if those changes have been compacted, or if its revision belongs to another
history because the cluster was rebuilt or restored.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypeVar

from artemis.client.connection.call import Call, is_other_cluster
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.responses import Compacted

EventT = TypeVar("EventT")
RequestT = TypeVar("RequestT", bound="WatchRequest")
ReadReason = Literal["start", "compacted", "rebuilt"]

WAIT_S = 10.0
"""Default duration of a long poll. A hung node is detected after this plus the read timeout."""
REQUEST_INTERVAL_S_MIN = 0.1
"""Limits the load that a watch causes if its polls return at once."""


@dataclass(frozen=True, slots=True)
class WatchRequest:
    """A long poll for changes, or a read of the state."""

    call: Call[Any]
    is_poll: bool


class Cursor(ABC, Generic[RequestT, EventT]):
    """What ``Watch`` drives: wait ``delay_s``, send ``next_request``, then call ``on_response`` or ``on_error``."""

    def __init__(self) -> None:
        self._next_at = -math.inf
        self.last_error: Exception | None = None
        """Why the latest request failed, or None if it succeeded."""

    def delay_s(self, now: float) -> float:
        """Seconds until the next request is due."""
        return max(0.0, self._next_at - now)

    def postpone(self, now: float, seconds: float) -> None:
        """Make no request for ``seconds``."""
        self._next_at = max(self._next_at, now + seconds)

    def restart(self, now: float) -> None:
        """Read the state at once, because the watch has not been running."""
        self._next_at = -math.inf
        self.last_error = None

    @abstractmethod
    def next_request(self, now: float) -> RequestT:
        """Return a read if the cursor needs one, otherwise a long poll."""

    @abstractmethod
    def on_response(self, request: RequestT, result: Any, now: float) -> EventT | None:
        """Advance the cursor. Return None if it needs another request before it is up to date."""

    @abstractmethod
    def on_error(self, request: RequestT, error: Exception, now: float) -> bool:
        """Schedule a retry. Return False if the cursor can work around ``error``."""


class RevisionCursor(Cursor[WatchRequest, EventT]):
    """A cursor at one revision, which delivers every change once and in order. Subclasses say what it watches."""

    def __init__(self, factory: CallFactory, since: int | None, wait_s: float = WAIT_S) -> None:
        """Watch after revision ``since``. With None, begin with the current state."""
        super().__init__()
        self._factory = factory
        self.wait_s = wait_s
        """Duration of each long poll."""
        self.revision = since
        self.cluster_id: str | None = None
        """The cluster that ``revision`` belongs to."""
        self._read_reason: ReadReason | None = "start" if since is None else None
        """Why the state has to be read, or None."""
        self._is_verifying = False
        """The state is read only to see whether the cluster still has the cursor's revision."""
        self._requested_at = -math.inf

    @abstractmethod
    def _read_call(self) -> Call[Any]:
        """Build the next call that reads the state."""

    @abstractmethod
    def _on_read(self, call: Call[Any], result: Any, because: ReadReason) -> tuple[int, EventT] | None:
        """Return the revision of the state and the event that reports it, or None if the read needs another call."""

    @abstractmethod
    def _poll_call(self, revision: int, wait_ms: int) -> Call[Any]:
        """Build a poll. Its result is ``Compacted``, or has ``revision`` and ``changes``."""

    @abstractmethod
    def _changes_event(self, result: Any) -> EventT:
        """Return the event that reports the result of a poll."""

    def restart(self, now: float) -> None:
        super().restart(now)
        self._read_reason = "start"

    def next_request(self, now: float) -> WatchRequest:
        self._requested_at = now
        if self.revision is None or self._read_reason is not None or self._is_verifying:
            return WatchRequest(self._read_call(), is_poll=False)
        # After a failure, poll for only 1 ms, so that the caller learns at once that the watch works again.
        wait_ms = max(1, int(self.wait_s * 1000)) if self.last_error is None else 1
        return WatchRequest(self._poll_call(self.revision, wait_ms), is_poll=True)

    def on_response(self, request: WatchRequest, result: Any, now: float) -> EventT | None:
        event = self._on_poll(request.call, result) if request.is_poll else self._on_state(request.call, result)
        if event is not None:
            self.last_error = None
        return event

    def on_error(self, request: WatchRequest, error: Exception, now: float) -> bool:
        self.last_error = error
        # Pause to avoid a busy loop: once the retry budget is exhausted, a refused connection fails the call at once.
        self.postpone(now, self._factory.pause_s())
        # Without a cluster id, only reading the state reveals whether the cluster was rebuilt during the failure.
        self._is_verifying = not self.cluster_id
        return True

    def _on_poll(self, call: Call[Any], result: Any) -> EventT | None:
        if is_other_cluster(self.cluster_id, call.cluster_id):
            self._read_reason = "rebuilt"
            return None
        if isinstance(result, Compacted):
            self._read_reason = "compacted"
            return None
        self._move_to(result.revision, call)
        if not result.changes:  # avoid a busy loop if the node limits long polls to as little as 1 ms
            self.postpone(self._requested_at, min(self.wait_s, REQUEST_INTERVAL_S_MIN))
        return self._changes_event(result)

    def _on_state(self, call: Call[Any], result: Any) -> EventT | None:
        because = self._read_reason or "rebuilt"
        # Nodes also respond "compacted" to a revision ahead of theirs. A state older than the cursor shows that the
        # real cause is a rebuilt cluster.
        is_behind = False
        if isinstance(self.revision, int) and not isinstance(result, Compacted):
            is_behind = (result.revision or 0) < self.revision
        if is_behind or is_other_cluster(self.cluster_id, call.cluster_id):
            because = self._read_reason = "rebuilt"
        elif self._read_reason is None:  # an ordinary outage: the watch continues from its revision
            self._is_verifying = False
            return None
        state = self._on_read(call, result, because)
        if state is None:
            return None
        revision, event = state
        self._read_reason = None
        self._is_verifying = False
        self._move_to(revision, call)
        return event

    def _move_to(self, revision: int, call: Call[Any]) -> None:
        self.revision = revision
        if call.cluster_id is not None:
            self.cluster_id = call.cluster_id

"""Client errors, which extend the hierarchy in ``artemis.errors``.

::

    ArtemisError
    ├── Unavailable
    │   ├── ClusterUnavailable   no node returned a usable response; lists every attempt
    │   └── NoInstance           no instance of a followed service can be picked
    ├── Refused                  a node understood the request and rejected it
    │   ├── BelowMinimum         a pull-out would leave too few available instances
    │   └── ConditionFailed      the registered instance or the key is not the expected one
    ├── LockTimeout              a lock was not free in time
    ├── LockLost                 a lock was lost while it was needed
    └── ClientClosed             the client was closed before or during the call
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from artemis.client.error_messages import without_state_age
from artemis.common.text import plural
from artemis.errors import ArtemisError, ReasonCode, Unavailable


@dataclass(frozen=True, kw_only=True, slots=True)
class Attempt:
    """One failed request to one node."""

    node: str
    reason: str
    definite: bool
    """True if this attempt changed nothing and never will."""
    took_s: float
    """Duration in seconds."""
    reached: bool = True
    """False if no connection was established."""
    status: int | None = None
    """The HTTP status if the node responded with a retryable error, otherwise None."""
    reason_code: ReasonCode | None = None
    """The cause as a stable identifier, such as ``older-member`` or ``tls-failure``. Most attempts have none."""

    def __str__(self) -> str:
        return f"{self.node} after {self.took_s:.2f} s: {self.reason}" + ("" if self.definite else " (outcome unknown)")


class ClusterUnavailable(Unavailable):
    """Every attempt failed. ``definite`` is True only if no attempt has been or may still be applied.

    Tracebacks show each attempt below the message.
    """

    def __init__(
        self, what: str, stopped_by: str, attempts: tuple[Attempt, ...], *, changes: bool = True, took_s: float = 0.0
    ) -> None:
        """``what`` describes the call, ``stopped_by`` why it gave up, and ``changes`` whether it is a write."""
        definite = all(attempt.definite for attempt in attempts)
        text = f"{what} failed: {_summary(attempts, took_s) or stopped_by}"
        if changes:
            text += "; nothing was changed" if definite else "; the change may still be applied"
        if attempts and not _reached_a_node(attempts):
            text += "; is the registry running?"
        # A node that lacks the route is passed over like one that is down, so its response ends up here.
        lacks_route = any(attempt.reason_code == "unknown-route" for attempt in attempts)
        super().__init__(text, definite=definite, reason_code="unknown-route" if lacks_route else None)
        self.attempts = attempts
        """Each failed ``Attempt``, in order."""
        self.add_note("\n".join([f"Stopped because {stopped_by}. Attempts:", *map(str, attempts)]))


def _reached_a_node(attempts: tuple[Attempt, ...]) -> bool:
    """Whether any node accepted a connection, even if the TLS handshake then failed."""
    return any(attempt.reached or attempt.reason_code == "tls-failure" for attempt in attempts)


def _summary(attempts: tuple[Attempt, ...], took_s: float) -> str:
    """Summarize failed attempts: ``none of 3 nodes accepts connections (refused, 10 attempts in 4.4 s)``."""
    if not attempts:
        return ""
    nodes = {attempt.node for attempt in attempts}
    reasons = Counter(without_state_age(attempt.reason) for attempt in attempts).most_common(3)
    why = reasons[0][0] if len(reasons) == 1 else ", ".join(f"{count} x {reason}" for reason, count in reasons)
    who = f"none of {len(nodes)} nodes" if len(nodes) > 1 else attempts[0].node
    if _reached_a_node(attempts):
        did = "gave a usable response" if len(nodes) > 1 else "gave no usable response"
    else:
        did = "accepts connections" if len(nodes) > 1 else "accepts no connections"
    times = f"{len(attempts)} {plural(len(attempts), 'attempt')}"
    return f"{who} {did} ({why}, {times} in {took_s:.1f} s)"


class NoInstance(Unavailable):
    """No instance of a followed service can be picked. The message says why."""

    def __init__(self, message: str) -> None:
        super().__init__(message, definite=True)


class Refused(ArtemisError):
    """A node understood the request and rejected it. ``code`` is the error code: ``no-permission``, ``http-404``, …."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}" if message else code)
        self.code = code
        """The error code of the HTTP API, or ``http-`` and the status."""
        self.detail = message
        """The message without the code."""


class ServiceDenied(Refused):
    """The token may not read ``service_id``. It may still read other services."""

    def __init__(self, code: str, message: str, *, service_id: str) -> None:
        super().__init__(code, message)
        self.service_id = service_id


class ConditionFailed(Refused):
    """The condition of a registration or of a key's write did not hold, and nothing was changed.

    ``revision`` and ``epoch`` are those of the registered instance, or 0 if there is none. A key has only a revision.
    """

    def __init__(self, code: str, message: str, *, revision: int, epoch: int) -> None:
        super().__init__(code, message)
        self.revision = revision
        """The current revision of the instance or key."""
        self.epoch = epoch
        """The current lease epoch of the instance."""


class BelowMinimum(Refused):
    """A pull-out was refused, because services would keep fewer available instances than ``min_available``."""

    def __init__(self, code: str, message: str, *, remaining: dict[str, int]) -> None:
        super().__init__(code, message)
        self.remaining = remaining
        """At most 100 of those services, each with the number of available instances that it would keep."""


class LockTimeout(ArtemisError):
    """A lock was not free within its ``timeout_s``. The client has left the queue."""


class LockLost(ArtemisError):
    """A lock was lost during its ``with`` or ``async with`` block, or a write that the lock guards was refused."""


class ClientClosed(ArtemisError):
    """The client was closed before the call (definite) or during the call (not definite)."""


def closed_during_call() -> ClientClosed:
    """Build the error for a call whose client another thread or task closed. The request may still be applied."""
    error = ClientClosed("the client was closed during the call")
    error.definite = False
    return error

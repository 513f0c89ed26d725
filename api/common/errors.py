"""Errors of the service layer, in addition to those in ``artemis.errors``. All are definite: nothing was changed.

Errors that clients must tell apart have a ``code``, which protocols pass on.
"""

from __future__ import annotations

from typing import ClassVar

from artemis.common.overrides import with_advice
from artemis.errors import ArtemisError, ReasonCode


class Unauthenticated(ArtemisError):
    """The operation requires a token, and the caller has no valid one."""

    def __init__(self, summary: str, *, advice: str = "") -> None:
        super().__init__(f"{summary}. {advice}" if advice else summary)
        self.summary = summary
        """The message without ``advice``."""


class RenewalDue(Unauthenticated):
    """The JWT of a long-lived call has expired. This is routine: the client repeats the call with a renewed JWT."""


class PermissionDenied(ArtemisError):
    """The caller lacks a permission, or belongs to a region or zone that this node does not serve."""


class ReadDenied(PermissionDenied):
    """The request names a service that the caller may not read."""

    def __init__(self, message: str, service_id: str) -> None:
        super().__init__(message)
        self.service_id = service_id


class NotFound(ArtemisError):
    """The instance, check, token or other object that the request names does not exist."""


class StateConflict(ArtemisError):
    """The request is valid, but the current state does not allow it."""


def overridable(cause: str, reason_code: ReasonCode) -> StateConflict:
    """Like ``guard_refusal``, for a guard whose refusal is a conflict with the state (HTTP 409)."""
    return StateConflict(with_advice(cause, reason_code, "http"), reason_code=reason_code)


class QuotaExceeded(StateConflict):
    """Keys, sessions or locks are at their limit."""

    code: ClassVar[str] = "quota"


class BelowMinimum(StateConflict):
    """A pull-out would leave services with fewer available instances than its request demands."""

    def __init__(self, message: str, remaining: dict[str, int]) -> None:
        super().__init__(message)
        self.remaining = remaining


class PreconditionFailed(ArtemisError):
    """The instance or Consul node does not have the revision that the client expects."""


class Rejected(ArtemisError):
    """The request breaks a rule. Unlike with ``InvalidInput``, the message need not begin with a field name."""


class SessionNotFound(NotFound):
    """The session has ended, or dates from before a restore. It can never become valid again."""

    code: ClassVar[str] = "session-not-found"

    def __init__(self) -> None:
        super().__init__("session: does not exist; it has expired or was closed")


class StaleAttempt(StateConflict):
    """A session numbers its attempts to acquire a lock. This attempt, or a later one, has already ended."""

    code: ClassVar[str] = "stale-attempt"


class ClaimConflict(StateConflict):
    """The request conflicts with a holder or waiter of a lock, or with the election of a service's primary."""

    code: ClassVar[str] = "conflict"


class WatchCompacted(ArtemisError):
    """The changes that a watch asks for are no longer retained."""

    code: ClassVar[str] = "compacted"


class NotRetained(ArtemisError):
    """An earlier value of a key is gone, or was never retained."""

    code: ClassVar[str] = "not-retained"


class NothingToPurge(NotFound):
    """A purge has found neither a key nor an earlier value, so what it was meant for may still be readable."""

    code: ClassVar[str] = "not-found"


class Irreversible(StateConflict):
    """A deletion of keys is too large to undo."""

    code: ClassVar[str] = "irreversible"


class UndoConflict(StateConflict):
    """A key has changed since the revision that is to be undone."""

    code: ClassVar[str] = "conflict"


def guard_refusal(cause: str, reason_code: ReasonCode) -> Rejected:
    """A guard's refusal as an invalid request (HTTP 400). Its message ends with the field that overrides it."""
    return Rejected(with_advice(cause, reason_code, "http"), reason_code=reason_code)

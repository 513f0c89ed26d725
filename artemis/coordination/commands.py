"""Commands of sessions, locks and primaries. Sessions are renewed by ``Renew``, together with instances.

A *claim* is a session's request for a lock, waiting or granted. A *tenure* is a granted claim.

A command may be refused with ``no-session`` (the session has ended or was restored from a backup), ``stale-attempt``
(see ``Acquire``), ``conflict`` (it contradicts an existing claim or election), ``quota`` or ``invalid``.
"""

from __future__ import annotations

from artemis.coordination.model import CoordinationQuota, SessionTerms
from artemis.model import InstanceKey
from artemis.part import Command, Precondition


class SetCoordinationQuota(Command, frozen=True, tag=90):
    """Store the quota. Keys, sessions and claims that exist stay, even above it."""

    since_format = 7
    quota: CoordinationQuota


class OpenSession(Command, frozen=True, tag=91):
    """Create a session. The proposer draws its id at random."""

    since_format = 7
    session_id: str
    ttl_ms: int
    name: str = ""
    creator: str | None = None
    terms: SessionTerms | None = None


class CloseSession(Command, frozen=True, tag=92):
    """End a session if it exists: release its claims, and delete or release its keys."""

    since_format = 7
    session_id: str


class Acquire(Command, frozen=True, tag=93):
    """Take a lock or join its queue. A session that already has a claim keeps its position or token.

    A client numbers its acquisitions in ``attempt``. Once it has released attempt N, attempts up to N are refused. So a
    delayed ``Acquire`` cannot take a lock for a client that has given up.
    """

    since_format = 7
    lock: str
    session_id: str
    attempt: int = 0
    limit: int = 1
    value: bytes = b""
    instance: InstanceKey | None = None
    standby: bool = False
    queue: bool = True
    """False: store nothing unless the lock can be granted now."""

    def __repr__(self) -> str:
        """Leaves out the value, which is confidential."""
        return f"Acquire({self.lock!r}, {self.session_id!r}, attempt={self.attempt})"


class Release(Command, frozen=True, tag=94):
    """Give up a lock or a position in its queue, unless the claim belongs to a later attempt. 0 stands for any
    attempt."""

    since_format = 7
    lock: str
    session_id: str
    attempt: int = 0


class Detach(Command, frozen=True, tag=100):
    """Keep a session's lock, but stop tying it to the instance that ``Acquire`` named.

    The instance stops being the primary, and unregistering it no longer revokes the lock. So a holder that has stopped
    serving can finish its work before the successor starts. Ignored if the claim's attempt is later than ``attempt``; 0
    matches any attempt.
    """

    since_format = 9
    lock: str
    session_id: str
    attempt: int = 0


class HoldLock(Command, frozen=True, tag=101):
    """End a session for its client, but keep one of its locks taken for ``hold_ms``, without renewals.

    The holder has finished its work, so a revocation frees the lock at once. Ignored unless the session holds the lock.
    A repetition does not extend the hold.
    """

    since_format = 14
    lock: str
    session_id: str
    hold_ms: int


class Revoke(Command, frozen=True, tag=95):
    """Make a holder lose the lock at its session's current deadline, even if the session is renewed.

    ``token`` is the holder's fencing token. 0 selects all holders.
    """

    since_format = 7
    lock: str
    token: int = 0
    force: bool = False
    """End the tenure now, although the holder may still believe that it holds the lock."""


class SetElection(Command, frozen=True, tag=96):
    """Start or stop letting the cluster choose the primary of a service (canonical id)."""

    since_format = 7
    service_id: str
    enabled: bool


class MovePrimary(Command, frozen=True, tag=97):
    """Make the instance ``to`` (canonical id) the primary of a service. None selects the next candidate."""

    since_format = 7
    service_id: str
    to: str | None = None


class HoldsLock(Precondition, frozen=True, tag=90):
    """The tenure with this fencing token has not ended. A revoked one lasts until it is released or expires."""

    lock: str
    token: int

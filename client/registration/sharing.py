"""Detection of other processes that register the same instance at the same address ("workers"). No IO.

The registry stores one registration per instance and does not count its owners, so workers infer each other:

- A worker whose registration or renewal conflicts reads the registration that it conflicts with. If the address is its
  own, it shares that registration. Any other address belongs to a successor or predecessor.
- Workers renew the same lease. One that finds the lease renewed between two of its own heartbeats is not alone. Nodes
  report the renewal times in the heartbeat response. They leave them out for more than 50 instances, and the worker
  then reads the lease before and after each heartbeat instead.
- A worker that exits and may not be alone *releases* the instance instead of unregistering it: it registers it with
  half the TTL. Heartbeats are at most a third of the TTL apart, so a remaining worker sees the short TTL in time and
  restores the full one. Without a remaining worker the instance expires.

A worker registers again only to lengthen the TTL, so workers cannot keep replacing each other.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from artemis.client.connection import wire
from artemis.client.connection.actions import HttpResponse
from artemis.client.connection.responses import make_parser
from artemis.client.results import InstanceVersion
from artemis.model import Instance

INSTANCES_PATH = "/artemis/api/instances"
"""Unlike a lookup, this listing includes lease details and instances that are pulled out."""
PAGE_SIZE = 1_000
RELEASE_TTL_MS_MIN = 1_000
"""The shortest TTL that nodes accept by default."""
RENEWALS_HEADER = "x-artemis-renewals"
"""Asks a node for the times of each lease's previous and current renewal. The response uses the same header."""
_RENEWAL = re.compile(r"([0-9]{1,20}):([1-9][0-9]{0,19}):(-?[0-9]{1,20}):(-?[0-9]{1,20})")


class StoredRegistration(wire.WireInstance, rename="camel"):
    """The registration of an instance as the registry has it now, whichever process made it."""

    lease_ttl_ms: int = 0
    revision: int = 0
    lease_epoch: int = 0
    registered_at: int = 0
    renewed_at: int = 0
    permanent: bool = False

    def __post_init__(self) -> None:
        if self.permanent:  # use the longest TTL, so that no worker mistakes the registration for a released one
            self.lease_ttl_ms = 2**63 - 1

    @property
    def version(self) -> InstanceVersion:
        return InstanceVersion(self.revision, self.lease_epoch)

    def has_address_of(self, instance: Instance) -> bool:
        return (self.url, self.ip or "", self.port or 0) == (instance.url, instance.ip or "", instance.port)


class InstancePage(wire.BaseResponse, rename="camel"):
    """One page of the instance listing. ``next`` is the cursor of the following page."""

    instances: list[StoredRegistration] | None = None
    next: str | None = None


parse_instance_page = make_parser(InstancePage, lambda page, *_: page)


def decode_renewals(raw: HttpResponse, count: int) -> list[tuple[StoredRegistration, StoredRegistration] | None] | None:
    """Return each of the ``count`` leases of a heartbeat as it was before and after, or None if it was not renewed.

    Returns None if the node does not report renewal times.
    """
    text = raw.headers.get(RENEWALS_HEADER)
    if text is None or text.count(",") != count - 1:
        return None
    renewals: list[tuple[StoredRegistration, StoredRegistration] | None] = []
    for entry in text.split(","):
        if (found := _RENEWAL.fullmatch(entry.strip())) is None:
            renewals.append(None)
            continue
        epoch, ttl_ms, *times = map(int, found.groups())
        before, after = (StoredRegistration(lease_epoch=epoch, lease_ttl_ms=ttl_ms, renewed_at=at) for at in times)
        renewals.append((before, after))
    return renewals


@dataclass(slots=True)
class WorkerDetector:
    """Tells from the renewals of a lease whether other workers still keep it alive."""

    _baseline: tuple[int, int] | None = None
    """Epoch and last renewal of the lease after this process last renewed it."""
    _baseline_at: float = 0.0
    _quiet_ttls: float = 0.0
    """How long no other worker has renewed the lease, as a multiple of its TTL."""

    @property
    def is_alone(self) -> bool:
        """True if every other worker has missed a heartbeat."""
        return self._quiet_ttls >= 0.5

    @property
    def is_done(self) -> bool:
        """True if the client can stop looking for other workers. The threshold is higher than for ``is_alone`` because
        this decision is final, and another worker's renewal goes unnoticed if it coincides with ours."""
        return self._quiet_ttls >= 3

    def set_baseline(self, stored: StoredRegistration, now: float) -> None:
        """Record the lease as it is right after this process renewed it."""
        self._baseline, self._baseline_at = _last_renewal(stored), now

    def observe(self, stored: StoredRegistration, now: float) -> None:
        """Compare the lease with the baseline, before this process renews it again."""
        if self._baseline == _last_renewal(stored):
            # Capped at one heartbeat interval: during an outage the other workers cannot renew either.
            self._quiet_ttls += min(1 / 3, (now - self._baseline_at) * 1000 / stored.lease_ttl_ms)
        elif self._baseline is not None:
            self._quiet_ttls = 0.0
        self._baseline = None


def _last_renewal(stored: StoredRegistration) -> tuple[int, int]:
    # The difference is the same on every node, and in the header of a heartbeat's response.
    return stored.lease_epoch, stored.renewed_at - stored.registered_at

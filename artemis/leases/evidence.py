"""What a member knows about the heartbeats that it has missed, and which leases and checks that concerns.

Evidence names instances by key, because a member that lags may not know an instance, or know an outdated lease id. The
leader translates the keys into lease and check ids, the *subjects* of an overload report (``leases/overload.py``),
which are then kept from expiring. Unknown instances therefore never reach the log.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from artemis.checks.table import NODES
from artemis.leases.overload import ALL, Cause, Subject
from artemis.model import CheckStatus, InstanceKey
from artemis.state import RegistryState


class Renewal(NamedTuple):
    """The lease and TTL checks that a missed heartbeat would have renewed, for one instance or Consul node."""

    key: InstanceKey
    lease: bool = True
    checks: bool = False
    check_name: str | None = None
    """Limits ``checks`` to the TTL check with this name."""

    def subjects(self, registry: RegistryState) -> Iterator[Subject]:
        """Yield a subject for each lease and TTL check that this renewal covers and that still exists."""
        statuses: list[CheckStatus] = []
        if (record := registry.find(self.key)) is not None:
            if self.lease and not record.permanent:
                yield "lease", record.lease_id
            if record.health is not None:
                statuses += record.health.checks
        elif self.key.service_id == NODES and (node := registry.consul_nodes.get(self.key.instance_id)) is not None:
            statuses += [check.status for check in node.checks if check.status is not None]
        for status in statuses:
            if self.checks and status.type == "ttl" and self.check_name in (None, status.name):
                yield "check", status.id


class Evidence(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The heartbeats that one member may have missed in the last few seconds."""

    cause: Cause
    renewals: tuple[Renewal, ...] = ()
    origins: tuple[int, ...] = ()
    """Client addresses (``origin_of``) from which the member may have missed any heartbeat."""
    everything: bool = False

    def subjects(self, registry: RegistryState) -> Iterator[Subject]:
        """Yield the subjects that must be kept from expiring."""
        if self.everything:
            yield ALL
        for origin in self.origins:
            yield "origin", origin
        # Instances whose client address is unknown could belong to any of these origins, so include them. The exception
        # is throttling: otherwise a client could keep those instances from expiring by flooding a healthy member.
        if self.origins and self.cause != "throttled":
            yield "origin", None
        for renewal in self.renewals:
            yield from renewal.subjects(registry)

"""The parts of the replicated state."""

from __future__ import annotations

from artemis.access.issuers import Issuers
from artemis.access.tokens import Access
from artemis.apply.ownership import Ownership
from artemis.catalog.part import Catalog
from artemis.catalog.tombstones import Tombstones
from artemis.changes import ChangeHistory
from artemis.checks.part import HealthChecks
from artemis.cluster.members import Members
from artemis.consul.part import ConsulNodes
from artemis.coordination.locks import Locks
from artemis.coordination.primaries import Primaries
from artemis.coordination.sessions import Sessions
from artemis.deduplication import Deduplication
from artemis.keys.part import Keys
from artemis.keys.versions import KeyVersions
from artemis.leases.overload import Overload
from artemis.leases.part import Leases
from artemis.leases.wall_times import WallTimes
from artemis.outages.interruptions import Interruptions
from artemis.outages.lifetimes import Lifetimes
from artemis.outages.losses import Losses
from artemis.part import Part
from artemis.regions.failover import Failover
from artemis.regions.imports import Imports
from artemis.teams.part import Teams
from artemis.traffic.part import Traffic
from artemis.traffic.sweep import Sweep

PARTS: tuple[type[Part], ...] = (
    Traffic,
    Tombstones,
    Access,
    Sweep,
    Overload,
    Leases,
    Catalog,
    ChangeHistory,
    Deduplication,
    Members,
    HealthChecks,
    ConsulNodes,  # before Failover and Primaries, which depend on the health of Consul nodes
    Imports,
    Failover,
    Sessions,
    Keys,
    Locks,
    Primaries,
    Ownership,
    Lifetimes,  # before Interruptions and Losses, which read the lifetime of a removed instance's service
    Interruptions,  # before Losses, which dismisses them
    Losses,
    Issuers,
    KeyVersions,
    Teams,
    WallTimes,
)
"""The order in which ``Part.advance`` is called and snapshot sections are written. Released parts must keep their
order."""

"""The parts of the replicated state."""

from __future__ import annotations

from artemis.auth.issuers import Issuers
from artemis.auth.tokens import Auth
from artemis.catalog.part import Catalog
from artemis.catalog.tombstones import Tombstones
from artemis.changes import ChangeHistory
from artemis.coordination.locks import Locks
from artemis.coordination.primaries import Primaries
from artemis.coordination.sessions import Sessions
from artemis.deduplication import Deduplication
from artemis.health.part import Health
from artemis.interruptions import Interruptions
from artemis.key_versions import KeyVersions
from artemis.keys.part import Keys
from artemis.leases.overload import Overload
from artemis.leases.part import Leases
from artemis.losses import Losses
from artemis.management.part import Management
from artemis.management.sweep import Sweep
from artemis.members import Members
from artemis.nodes.part import Nodes
from artemis.ownership import Ownership
from artemis.part import Part
from artemis.regions.failover import Failover
from artemis.regions.imports import Imports
from artemis.teams.part import Teams
from artemis.wall_times import WallTimes

PARTS: tuple[type[Part], ...] = (
    Management,
    Tombstones,
    Auth,
    Sweep,
    Overload,
    Leases,
    Catalog,
    ChangeHistory,
    Deduplication,
    Members,
    Health,
    Nodes,  # before Failover and Primaries, which depend on the health of Consul nodes
    Imports,
    Failover,
    Sessions,
    Keys,
    Locks,
    Primaries,
    Ownership,
    Interruptions,  # before Losses, which dismisses them
    Losses,
    Issuers,
    KeyVersions,
    Teams,
    WallTimes,
)
"""The order in which ``Part.advance`` is called and snapshot sections are written. Released parts must keep their
order."""

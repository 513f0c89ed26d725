"""The history of the log format. Each constant is the first format in which one rule applies.

A leader uses the newest format only when all members read it. The first entry in a new format changes the rules on
every node at the same index (``State.log_format``), so two versions can run side by side. Old entries must replay as
their release applied them, so code keeps both the old and the new behaviour: ``if state.log_format >= formats.QUOTA``.

A snapshot has the log format of its state. New commands and parts have no constant here: they declare their
``since_format``. ``commands.LOG_FORMAT`` is the newest format.

A *pull-out* is an operator's drain: it hides instances from lookups. A *held* lease or check has timed out, but
self-preservation (*protection*) or an overload keeps its instance listed.
"""

from typing import Final

# Formats 1 and 2: instances and conditions. Version 0.1.0 writes 2.

# Format 3

QUOTA: Final = 3
"""Registrations are checked against the quota, which a second header row of the snapshot stores."""
PROTECTION_NEEDS_RENEWAL: Final = 3
"""Only leases that were renewed at least once count towards the threshold of protection."""
BOUNDED_OUTCOMES: Final = 3
"""The cached outcomes of requests are bounded in size, not only in number."""

# Format 4 adds tokens, tombstones, the management plane, membership changes, and the client's address in a proposal.

WALL_CLOCK: Final = 4
"""An entry carries the wall clock of the leader."""
CHANGE_DETAILS: Final = 4
"""A change has a cause. Snapshots store it, with the change's client address, visibility and time."""
HIDDEN_IN_DIGEST: Final = 4
"""The digest covers the number of hidden records."""

# Format 5 spreads a pull-out of very many instances over several entries (``traffic.sweep``).

HIDDEN_IN_SNAPSHOT: Final = 5
"""A snapshot stores which records are hidden. Earlier formats recompute this from the pull-outs on load."""
BATCHED_PULL_OUT_EXPIRY: Final = 5
"""One entry ends a limited number of expired pull-outs."""

# Format 6, written by version 0.3.0, adds health checks, permanent instances, foreign registrations, imports,
# failover, and the cluster id.

QUOTA_OF_RESULT: Final = 6
"""The quota applies to the result of a command. Before, duplicates and items that fail their condition counted too."""
MANAGEMENT_LIMIT_OF_RESULT: Final = 6
"""The size limit of the management plane includes what a command may add. Earlier formats checked only the existing
size."""
WIDE_TARGETS: Final = 6
"""A pull-out may cover a zone of all services, or a machine by the host of a URL (``traffic.model``)."""
MACHINE_IN_TOMBSTONE: Final = 6
"""The tombstone of an instance without an IP address names its machine instead."""
RING_PER_SOURCE: Final = 6
"""A snapshot has two more rings of changes, for failover records and for imports."""
RESTORED_FLAG: Final = 6
"""A snapshot stores whether its state was just restored. The next entry then advances revisions and lease ids to an
unused range."""
NAMED_SECTIONS: Final = 6
"""Each section of a snapshot starts with a row that has its name."""

# Format 7, written by version 0.4.0, adds:
# - transactions and ``RenewGroups``;
# - sessions, locks, primaries and keys, with Consul's verbs on keys, lock-delay, and sessions that depend on checks;
# - Consul's nodes, which impose their verdict on their instances, and the node metadata of members;
# - the marks ``held`` and ``warning`` that imported instances get from their exporter;
# - the objects that each set of ``artemis apply`` owns.

TARGET_ALIASES: Final = 7
"""In a pull-out, an empty region is equivalent to the members' region, and an instance id also covers its worker
processes (``catalog.worker_ids``)."""
SEPARATE_FOREIGN_QUOTA: Final = 7
"""The per-instance quota applies separately to an instance and to its Consul or Eureka registration, not to their
sum."""
REGISTRATION_DELAYS_REMOVAL: Final = 7
"""A registration restarts the time until a failing check removes its instance."""
FAILOVER_WITHOUT_ROLE: Final = 7
"""A failover record does not keep the role that its instance has in the election of another region."""
REVISIONS_WITHOUT_CHANGES: Final = 7
"""Events of sessions, locks, primaries and keys consume revisions that belong to no service."""

# Format 8, written by version 0.5.0, adds:
# - reports of overloaded members, during which leases and TTL checks are held. A session ends when its TTL check
#   expires, even if the check is held;
# - ``UpdateSet``: the objects that sets of ``artemis apply`` share, and the fields that came from variables.

HELD_PRIMARY_REPLACED: Final = 8
"""A live instance replaces a held primary."""
RESTORE_GRACE_MIN: Final = 8
"""After a restore, locks are blocked for a minimum time, even if the backup has no session."""
COPIES_REWRITTEN: Final = 8
"""Writing a key that ``artemis bridge`` copied from Consul gets a new revision even if the value is unchanged
(``keys.model.RECEIPTS``)."""

# Format 9, written by version 0.6.0, adds:
# - ``Detach``: a lock holder can keep its lock after its instance unregisters;
# - ``ExtendedToken``, and the issuers of JWTs;
# - the versions of keys, with their undo and purge;
# - the dismissal of lost services, also by unregistering the last instance;
# - ``ReportMissed``: the report of an overloaded member names its cause, and what is to be held.

LOSSES: Final = 9
"""The state records the lost services, and the lifetimes of services (``outages.losses``)."""
EXPIRY_GRACE: Final = 9
"""An entry may carry a grace period, which delays the expiry of leases, sessions and TTL checks
(``State.expiry_clock_ms``)."""
LOCKS_NEVER_HELD: Final = 9
"""For sessions, locks and primaries, a held lease has expired and a held check has failed (``coordination.holds``)."""
ORIGINS: Final = 9
"""A record keeps the address from which it was registered."""
ACTORS: Final = 9
"""A proposal may carry its authenticated actor, which the histories store (``access.attribution``)."""
REVISION_IN_TOMBSTONE: Final = 9
"""A tombstone has the revision of its removal."""

# Format 10, written by version 0.7.0, adds ``ManageWithMinimum`` and ``RestoreKeys``.

SUCCESSOR_PASSES_TEST: Final = 10
"""A held lock holder or primary is replaced only by a successor that passes a liveness test which the held instance
failed (``coordination.holds``)."""
RETENTION_ON_LEASE_CLOCK: Final = 10
"""Versions of keys and losses age on the lease clock, not on the wall clock. Snapshots store their lease times."""
VERSIONS_BY_CONTENT: Final = 10
"""A put that changes nothing does not count towards a key's ten retained versions, and does not block an undo. A
version can refer to a later write for its value instead of storing a copy. Snapshots store these references, and keep
separate records of the dropped versions of session-owned keys and of such puts."""

# Format 11, written by version 0.8.0, adds ``EditTeams``.

TEAMS: Final = 11
"""Teams own names, and their shares of the quotas limit writes (``teams``)."""
FAILURE_ORDER: Final = 11
"""The state tells which instances registered after a Consul node began to hide them."""

# Format 12, written by version 0.9.0.

DECLARED_HOSTS: Final = 12
"""A Consul node may be declared to be the host with its address (``consul.hosts``)."""
FORGETTING: Final = 12
"""Unused groups and deleted route rules are forgotten, with their empty services (``traffic.retention``)."""
RESERVED_MOVES: Final = 12
"""A new address of a Consul node reserves the bytes that its services will gain, in the shares of their teams
(``consul.sweep``)."""
CRASHES: Final = 12
"""An unregistration may report a crash, which its change and its tombstone store (``UnregisterCrashed``)."""
INTERRUPTIONS: Final = 12
"""The state records the services whose last serving instance has failed. A dismissal ends that too
(``outages.interruptions``)."""

# Format 13, written by version 0.10.0, adds ``RenewService`` and ``RestoreUnchangedKeys``.

BACKUP_MEMBERS: Final = 13
"""A backup names the members of its cluster (``cluster.backup``)."""
KEY_GRANTS: Final = 13
"""The state records the revision at which each token last gained key prefixes (``Access.key_grants``)."""
MINIMUM_OF_ADDRESSES: Final = 13
"""The minimum of a pull-out counts distinct addresses with a weight and a share, not instances
(``traffic.minimum``)."""
PULL_OUTS_BY_AUTHOR: Final = 13
"""A target has one pull-out for each author, and a bring-back ends that of its author first (``traffic.part``)."""
ACCESS_IN_SETS: Final = 13
"""A set of ``artemis apply`` may own tokens and issuers, and a transaction may change issuers
(``apply.ownership``)."""
HOST_COVERS_ADDRESS: Final = 13
"""The checks and the maintenance mode of a declared host also apply to the instances on the node that is named after
its address (``ConsulNodes.effective``)."""
OUTAGES: Final = 13
"""Any outage can be dismissed (``outages.dismissals``), but not by the report of a crash. A failover suspends a loss or
an interruption for as long as it lasts, and no longer prevents or ends an interruption. An instance that served last
stays the last one while its status is not ``up``."""
WALL_TIMES: Final = 13
"""The state records the pauses of the lease clock, so that past times on it can be reported
(``leases.wall_times``)."""
AFFECTED_LOCKS: Final = 13
"""A change of an instance queues the locks that it can affect for review, not all locks of its service. Snapshots and
digests contain that queue (``coordination.locks``)."""

# Format 14, written by version 0.11.0, adds ``HoldLock``.

GUARDED_KEYS: Final = 14
"""A transaction may refuse to delete a prefix beyond undo (``WriteUndoableKeys``)."""
GUARDED_REGISTRATIONS: Final = 14
"""A transaction may require that an instance is not permanent, or not at another address (``IsNotPermanent``,
``HasNoOtherAddress``)."""
GUARDED_BRING_BACKS: Final = 14
"""A transaction may require that the pull-outs of a target have certain authors (``OperationsAre``)."""
WEIGHTED_FAILOVER: Final = 14
"""An instance without a weight does not count towards the minimum of a failover, and an instance that a failover adds
never has the tag of the primary (``regions.failover``). An import may have the mark ``no-share`` (``MarkImported``)."""
RULE_MEMORY: Final = 14
"""A route rule remembers its past, and whether its weights apply to a group in all zones (``RuleMemory``)."""
WHOLE_GROUPS: Final = 14
"""A pull-out can name a group in all zones (``Target``)."""
REVOKED_SECRETS: Final = 14
"""The state remembers the hashes of the secrets that were revoked last (``Access.revoked``)."""
SERVICE_AGES: Final = 14
"""A loss or an interruption is reported for as long as its service had existed (``outages.retention``), and a lifetime
outlasts the service's last instance (``outages.lifetimes``)."""
EARLY_CRASHES: Final = 14
"""The crash of an instance that does not serve yet, or is not registered yet, can interrupt its service
(``Losses.on_crash_report``)."""
OPERATOR_EVENTS: Final = 14
"""Dismissals and forced releases of Consul locks (``ForceRelease``) are events of the history."""
LATEST_REASONS: Final = 14
"""A probe result can change why a check is failing or warning, without changing its verdict (``checks.verdicts``)."""

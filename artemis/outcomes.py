"""Outcomes of proposals: ``Registry.apply`` returns one for each. A refusal is an outcome, not an exception."""

from __future__ import annotations

from typing import Literal

import msgspec


class Conflict(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The instance at ``position`` of the command did not meet its condition and was left unchanged.

    ``revision`` and ``epoch`` are the actual ones, both 0 if the instance does not exist.
    """

    position: int
    revision: int
    epoch: int


class Registered(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    """Outcome of ``Register``: the cluster revision after it, and a lease id and ``created`` flag for each instance.

    Ids and flags are in the order of the command. They are 0 and False for an instance in ``refused``.
    """

    revision: int
    lease_ids: tuple[int, ...]
    created: tuple[bool, ...]
    refused: tuple[Conflict, ...] = ()


class Renewed(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    """Outcome of ``Renew``: positions of the leases and keys that do not exist. All others were renewed, except for
    the keys in ``refused``."""

    revision: int
    missing_leases: tuple[int, ...] = ()
    missing_keys: tuple[int, ...] = ()
    refused: tuple[Conflict, ...] = ()


class Unregistered(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=3):
    """Outcome of ``Unregister``: whether each instance existed, in the order of the command."""

    revision: int
    existed: tuple[bool, ...]
    refused: tuple[Conflict, ...] = ()


class Announced(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=4):
    """Outcome of ``Announce``."""

    revision: int


class Configured(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=6):
    """Outcome of the commands that return only the revision, such as those that store a cluster setting."""

    revision: int


class Managed(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=7):
    """Outcome of ``Manage``."""

    revision: int


class Reported(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=8):
    """Outcome of a command that reports check results: positions of the results whose check is gone or has changed.

    For ``DismissLosses``, the positions of the services that had no report to end.
    """

    revision: int
    skipped: tuple[int, ...] = ()


class Imported(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=9):
    """Outcome of ``PutImport``, ``ImportBatch`` and ``MarkImported``.

    ``step``: the sequence number that the next batch must carry.
    """

    revision: int
    step: int


class SessionOpened(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=90):
    """Outcome of ``OpenSession``.

    A retry proposes a new random id, but gets the first attempt's ``session_id`` back.
    """

    revision: int
    session_id: str


class Coordinated(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=91):
    """Outcome of ``CloseSession`` and of the commands on locks and primaries."""

    revision: int
    took_effect: bool
    """False if there was nothing to do, or if an ``Acquire`` that may not queue found the lock taken."""
    tokens: tuple[int, ...] = ()
    """For ``Revoke``, the fencing tokens of the revoked holders."""


class KeysWritten(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=92):
    """Outcome of ``WriteKeys``, with the number of keys that it deleted."""

    revision: int
    deleted: int


class KeysReverted(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=180):
    """Outcome of ``UndoKeys``, with the numbers of keys that it wrote, deleted, and could not revert."""

    revision: int
    restored: int
    deleted: int
    skipped: int


class KeysRestored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=182):
    """Outcome of ``RestoreKeys``, with the numbers of keys that it wrote, deleted, and skipped as session-owned."""

    revision: int
    to_revision: int
    restored: int
    deleted: int
    skipped: int
    session_keys: tuple[str, ...]
    """The names of the skipped keys, truncated to ``SESSION_KEYS_NAMED``."""


class KeyPurged(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=181):
    """Outcome of ``PurgeKey``: the number of erased values, and whether a purged key still has a current value."""

    revision: int
    purged: int
    exists: bool


class KeyVersion(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The metadata of a key."""

    flags: int
    session_id: str | None
    lock_index: int
    create_revision: int
    revision: int


class VerbsApplied(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=120):
    """Outcome of ``ApplyVerbs``, with the metadata of each operation's key right after that operation."""

    revision: int
    versions: tuple[KeyVersion | None, ...]


class Stored(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=60):
    """Outcome of a transaction step that puts or deletes a token, an import, a failover policy or teams."""

    revision: int
    existed: bool
    """Whether an object with this name existed before the step."""


QuotaName = Literal["instances", "bytes", "nodes", "checks", "probes", "keys", "key_bytes"]
"""The quotas that a team has a share of. ``nodes`` are Consul's, of which there may be as many as instances."""


class FullShare(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    """The reason for refusing a write that would exceed a team's ``share`` of ``quota``, which is ``limit``."""

    team: str
    quota: QuotaName
    share: int
    limit: int


class Overlap(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    """The reason for refusing teams of which two would own the same service or key: ``outer`` covers ``inner``."""

    namespace: Literal["service", "key"]
    outer_team: str
    outer: str
    inner_team: str
    inner: str


_PlainReason = Literal[
    "expired",
    "request-id-reused",
    "superseded",
    "quota",
    "instance-size",
    "check-quota",
    "reserved",
    "conflict",
    "in-use",
    "unknown-region",
    "invalid",
    "too-large",
    "management-quota",
    "no-session",
    "stale-attempt",
    "key-quota",
    "key-locked",
    "unmet",
    "ownership-quota",
    "team-quota",
    "declared-host",
    "irreversible",
]
RefusalReason = _PlainReason | FullShare | Overlap


class Refused(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=5):
    """Outcome of a proposal that was not executed and never will be.

    ``expired``: the deadline of the request passed before the proposal was in the log. ``request-id-reused``: the id
    belongs to another request. ``superseded``: the node that accepted the proposal has restarted since.
    ``quota``: the registry would exceed its quota, or the management plane its maximum size. ``instance-size``: an
    instance exceeds the quota of one instance. ``check-quota``: the cluster would have too many checks or probes.
    ``reserved``: an id belongs to an imported region. ``too-large``: a command exceeds its bound of work.
    ``management-quota``: a transaction would exceed the size of the management plane.
    ``key-quota``: there would be too many keys, or too large ones. ``key-locked``: another session holds the key.
    ``ownership-quota``: the sets of ``artemis apply`` would own too many objects.
    ``team-quota``: there would be too many teams, or they would have too many names.
    ``declared-host``: a Consul node that is declared to be a host would get another address.
    ``irreversible``: a prefix would be deleted by a write that is too large to undo.
    ``unmet`` is only for ``Part.plan``, and becomes ``Aborted``.
    ``artemis.regions.commands`` and ``artemis.coordination.commands`` explain the other reasons.
    """

    revision: int
    reason: RefusalReason


StepOutcome = (
    Registered
    | Renewed
    | Unregistered
    | Announced
    | Configured
    | Managed
    | Reported
    | Imported
    | Stored
    | SessionOpened
    | Coordinated
    | KeysWritten
    | KeysReverted
    | KeysRestored
    | KeyPurged
    | VerbsApplied
)
"""The outcomes of commands that took effect. Add new ones here."""


class Transacted(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=41):
    """Outcome of a ``Transaction`` that took effect, with the outcome of each step."""

    revision: int
    outcomes: tuple[StepOutcome, ...]


class Aborted(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=42):
    """Outcome of a ``Transaction`` that changed nothing.

    ``condition``: the index of the first failed condition. It equals the number of conditions if a step failed instead,
    such as a Consul check-and-set.
    """

    revision: int
    condition: int


class Shortfall(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=190):
    """Outcome of a ``ManageWithMinimum`` that changed nothing, because services would fall below its minimum."""

    revision: int
    remaining: dict[str, int]
    """The services that would fall below the minimum, with the available instances each would keep. May be
    truncated."""
    service_count: int


Outcome = StepOutcome | Transacted | Aborted | Shortfall | Refused

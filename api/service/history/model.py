"""The events of the history, as they are stored.

The database holds each event as a JSON array, so add fields only at the end, with a default. The numbers of the sources
and of the flags are stored too. A release takes an event that it does not know for damage, so record a new kind only
from the log format that rules out a rollback.
"""

from __future__ import annotations

from enum import IntFlag
from typing import Final, Literal, NamedTuple

from msgspec import Struct

from artemis.access.actor import Actor
from artemis.model import Cause
from artemis.traffic.model import Target

RuleEventName = Literal["rule-changed", "rule-staged", "rule-released", "rule-rolled-back", "rule-deleted"]
PolicyEventName = Literal["policy-set", "policy-deleted"]
InstanceEventName = Literal["registered", "changed", "removed", "crashed", Cause]
KeyEventName = Literal["keys-written", "keys-deleted", "keys-changed", "lock-forced"]
TokenEventName = Literal["token-created", "token-changed", "token-rotated", "token-deleted"]
PrimaryEventName = Literal["election-started", "election-ended", "primary-changed"]
LeaderEventName = Literal["leader-elected", "leader-found", "leader-lost"]
EventName = Literal[
    InstanceEventName,
    "pull-out",
    "bring-back",
    "dismissed",
    RuleEventName,
    PolicyEventName,
    KeyEventName,
    TokenEventName,
    PrimaryEventName,
    LeaderEventName,
]

# The position of an event is (time, source, number). The first three sources are in the cursors of released versions.
# Their order puts an operator's action before its effects within one millisecond.
POSITION_LENGTH: Final = 3
LOG_ROW: Final = 0
"""Numbered by the row of the operation log."""
OLD_TOMBSTONE: Final = 1
"""A removal before log format 9, of which only a tombstone is left. Numbered by a hash of its key."""
REVISION: Final = 2
ENTRY: Final = 3
"""A change without a revision. Numbered by its log entry and its position in it."""
TERM: Final = 4


class Flag(IntFlag):
    """What the database selects events by, without decoding them."""

    # Each event has exactly one of these, which is its category.
    LOCAL_INSTANCES = 1
    IMPORTED_INSTANCES = 2
    ACTIONS = 4
    KEYS = 8
    TOKENS = 16
    PRIMARIES = 32
    LEADERS = 64

    EXPANDED_ONLY = 128
    """An effect or a further row of an action, which a collapsed history leaves out."""
    COLLAPSED_ONLY = 256
    MINOR = 512
    """It neither removed an instance nor altered the number of serving ones, so it is evicted first."""
    OUTAGE = 1_024
    """It took the last serving instance from its service."""
    AFTER_TOKEN_DELETION = 2_048
    """An expiry that has a ``deleted_token``."""
    TOMBSTONE = 4_096
    """Made from a tombstone, which has no zone."""
    DEPARTURE = 65_536
    """A removal or a move that has ``left``, by which it is indexed."""


NO_FLAGS: Final = Flag(0)
OPTIONAL_CATEGORIES: Final = {
    "keys": Flag.KEYS,
    "tokens": Flag.TOKENS,
    "primaries": Flag.PRIMARIES,
    "leaders": Flag.LEADERS,
}
"""The categories that a history has only on request, by their public names."""


class ActionId(NamedTuple):
    """An operator's action: the time and the number of its first row in the operation log."""

    at_ms: int
    number: int


class FieldChange(Struct, frozen=True, array_like=True, gc=False):
    """A field that changed. A value is absent if the field was not set, or if it may be secret."""

    field: str
    before: str | None = None
    after: str | None = None


class DeletedToken(Struct, frozen=True, array_like=True, gc=False):
    """The deletion of a token."""

    name: str
    at_ms: int
    revision: int
    """The latest revision at that moment, which orders it among registrations."""
    actor: Actor | None


class _Event(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """``address`` is always the IP address of the client that made the change."""


class InstanceEvent(_Event, frozen=True, tag=1):
    """A registration, change or removal. ``crashed``: a crash has interrupted the service, but removed no instance."""

    event: InstanceEventName
    region_id: str | None
    zone_id: str | None
    service_id: str
    instance_id: str
    ip: str | None
    address: str | None
    in_traffic: bool
    port: int | None = None
    serving: int | None = None
    """The instances of the service that served at the end of the log entry. None if the event was not recorded live."""
    actor: Actor | None = None
    changes: tuple[FieldChange, ...] = ()
    detail: str | None = None
    """The verdicts of the instance's checks if they caused the event, or how an unregistered program has crashed."""
    url: str | None = None
    """Only if the instance has no ``ip``, or was permanent and is removed."""
    action: ActionId | None = None
    """The operator's action whose effect this is."""
    deleted_token: DeletedToken | None = None
    """For an expiry: the token with which the instance had registered, if it was deleted in between."""
    left: tuple[str, ...] = ()
    """The one or two ``public_addresses`` that an own instance no longer has. Not recorded before version 0.11.0."""


class OperatorEvent(_Event, frozen=True, tag=2):
    """A pull-out or bring-back. ``operation`` is its name, if that is not the default."""

    event: Literal["pull-out", "bring-back"]
    target: Target
    operation: str | None
    by: str
    reason: str | None
    address: str | None
    actor: Actor | None = None


class RuleEvent(_Event, frozen=True, tag=3):
    """A change of a route rule."""

    event: RuleEventName
    service_id: str
    rule: str
    detail: str | None
    by: str
    reason: str | None
    address: str | None
    actor: Actor | None = None


class PolicyEvent(_Event, frozen=True, tag=4):
    """A change of a failover policy. The policy for all services has no ``service_id``."""

    event: PolicyEventName
    service_id: str | None
    detail: str
    by: str
    reason: str | None
    address: str | None
    actor: Actor | None = None


class KeyEvent(_Event, frozen=True, tag=5):
    """One write of keys, or an operator's release of Consul locks. ``key`` is the common prefix of several keys."""

    event: KeyEventName
    key: str
    keys: int
    revision: int
    address: str | None
    actor: Actor | None = None


class TokenEvent(_Event, frozen=True, tag=6):
    """A change of a token."""

    event: TokenEventName
    token: str
    address: str | None
    actor: Actor | None = None
    changes: tuple[FieldChange, ...] = ()


class PrimaryEvent(_Event, frozen=True, tag=7):
    """A change of the election or of the primary of a service."""

    event: PrimaryEventName
    service_id: str
    address: str | None
    actor: Actor | None = None
    changes: tuple[FieldChange, ...] = ()


class LeaderEvent(_Event, frozen=True, tag=8):
    """The member that stores the history has learned of a new leader, or has lost contact with the leader."""

    event: LeaderEventName
    member: str
    term: int
    actor: None = None


class DismissalEvent(_Event, frozen=True, tag=9):
    """An operator has dismissed the outage of a service."""

    event: Literal["dismissed"]
    service_id: str
    address: str | None
    actor: Actor | None = None


Event = (
    InstanceEvent
    | OperatorEvent
    | RuleEvent
    | PolicyEvent
    | KeyEvent
    | TokenEvent
    | PrimaryEvent
    | LeaderEvent
    | DismissalEvent
)


class Row(Struct, frozen=True, array_like=True, gc=False):
    """An event with its position, which is the same on all members, except for a change of leader."""

    at: int
    """Milliseconds since 1970."""
    source: int
    number: int
    flags: Flag
    event: Event
    effects: int = 0
    """For an action that a query has found: how many of the query's instances left or entered lookups."""
    serving: int | None = None
    """For such an action: the serving instances after the last of those effects, if they are all of one service."""

    @property
    def position(self) -> tuple[int, int, int]:
        return self.at, self.source, self.number


class Gap(Struct, frozen=True, array_like=True, gc=False):
    """A period in which this member did not record. Times are in milliseconds since 1970."""

    since_ms: int
    """0 for the time before the database existed."""
    imported_since_ms: int
    """From this time on, the replicated state still had all changes of instances, which were imported without their
    details. 0 if it had all of the period."""
    until_ms: int
    until_revision: int = 0
    """The latest revision at its end. 0 if that is unknown, because version 0.8.0 has stored the gap."""

    def ends_after(self, row: Row) -> bool:
        """Whether the gap ends after the event of an instance. The log decides if it can, because clocks may err."""
        return row.number <= self.until_revision if self.until_revision else row.at < self.until_ms


class Mark(Struct, frozen=True, array_like=True, gc=False):
    """How far the history has followed the log."""

    index: int = 0
    at_ms: int = 0
    revision: int = 0
    operations: int = 0
    """The number of rows that were ever written to the operation log."""
    tokens_digest: int = 0
    clock_ms: int = 0
    """The lease clock. 0 if version 0.8.0 has stored the mark."""

    def has_same_events(self, other: Mark) -> bool:
        """Whether no entry between the two marks can have caused an event."""
        mine = self.revision, self.operations, self.tokens_digest
        return mine == (other.revision, other.operations, other.tokens_digest)

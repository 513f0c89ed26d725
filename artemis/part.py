"""The interface between the state machine and its parts.

A part is one piece of the replicated state, such as the tokens. It owns its commands, its snapshot section and its
share of the digest. ``artemis.parts`` lists all parts.

*Lease time* is the time on the replicated lease clock, which only log entries advance.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import ClassVar, NamedTuple, Never, Protocol, TypeVar

import msgspec

from artemis.access.actor import Actor
from artemis.common.ring import E, Ring
from artemis.model import Cause, Instance, InstanceKey, Record
from artemis.outcomes import Outcome, RefusalReason, StepOutcome
from artemis.regions.ids import ReservedIds
from artemis.teams.accounts import Accounts, Growth

T = TypeVar("T")
P = TypeVar("P", bound="Part")
L = TypeVar("L", bound="Ledger")

LOG_FORMAT_0_1 = 2
"""Log format of version 0.1.0. An empty state follows its rules until it applies an entry of a newer format."""


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base class of commands. Each subclass needs a ``tag`` that no other command has ever had."""

    since_format: ClassVar[int] = 1
    """Log format that introduced the command. It is not proposed until all members read that format."""
    is_renewal: ClassVar[bool] = False
    """Whether the command keeps leases or checks from expiring. It then never waits behind large writes."""

    def required_format(self) -> int:
        """The log format that this command needs: ``since_format``, unless one of its values is newer."""
        return self.since_format

    def fans_out(self) -> bool:
        """Whether a small command may be slow to apply because it affects many objects, as a prefix deletion does."""
        return False

    def work(self) -> int:
        """Roughly how many instances or rows the command writes. It bounds the steps of a transaction."""
        return 1


class Precondition(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base class of the conditions of a transaction. Each subclass needs a ``tag`` that no other one has ever had."""

    since_format: ClassVar[int] = 7
    """The oldest log format in which a transaction may have this condition."""

    def work(self) -> int:
        """As ``Command.work``."""
        return 1


class Ledger:
    """Accumulates what a transaction's steps will store, to check one quota. Subclasses take no arguments."""

    is_shared: ClassVar[bool] = False
    """Whether teams have shares of this quota. The subclass then implements ``has_room`` and ``charge``."""

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        """Why the net result of all steps must be refused, or None. A result that needs no more room must pass."""
        raise NotImplementedError

    def has_room(self, accounts: Accounts) -> bool:
        """Whether the shares of teams certainly have room for this ledger. It is the fast path of ``charge``."""
        return True

    def charge(self, growth: Growth, plan: Plan, state: State) -> None:
        """Add the net result of all steps to ``growth``."""


class Plan:
    """The ledgers of a transaction that has not changed anything yet (``artemis.transactions``)."""

    new_accounts: Callable[[], Accounts] | None = None
    """Set by a step that changes the teams. It counts the accounts that apply to the other steps."""

    def __init__(self) -> None:
        self._ledgers: dict[type[Ledger], Ledger] = {}

    def ledger(self, kind: type[L]) -> L:
        """The ledger of this class, which is empty at first."""
        if kind not in self._ledgers:
            self._ledgers[kind] = kind()
        return self._ledgers[kind]  # type: ignore[return-value]

    def refusal(self, state: State) -> RefusalReason | None:
        """The first refusal of any ledger, or else the first share of a team that would be exceeded."""
        for ledger in list(self._ledgers.values()):
            if reason := ledger.refusal(self, state):
                return reason
        accounts = state.accounts
        if self.new_accounts is not None and any(ledger.is_shared for ledger in self._ledgers.values()):
            accounts = self.new_accounts()
        if accounts is not None:
            for ledger in self._ledgers.values():
                if not ledger.has_room(accounts):
                    return self.growth(accounts, state).refusal()
        return None

    def growth(self, accounts: Accounts, state: State) -> Growth:
        """What the steps add to the accounts of teams."""
        growth = Growth(accounts)
        for ledger in list(self._ledgers.values()):
            ledger.charge(growth, self, state)
        return growth


class StateLimits(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Bounds of the history in the state. Replicated, because all nodes must drop the same things at the same entry."""

    changes_max: int = 10_000
    change_bytes_max: int = 8 * 1024 * 1024
    requests_max: int = 100_000
    request_window_ms: int = 600_000
    evictions_max: int = 5_000
    """Maximum number of overdue leases handled per log entry, at 5 to 10 µs each. The next entry handles the rest."""

    def __post_init__(self) -> None:
        for field in self.__struct_fields__:
            if getattr(self, field) < 0:
                raise ValueError(f"{field}: must not be negative")
        if self.evictions_max == 0:
            raise ValueError("evictions_max: must not be 0, else no lease expires")


class Section(NamedTuple):
    """A part's section of a snapshot. Another thread encodes it while later entries are applied."""

    rows: Iterable[object] = ()
    """Values that msgspec can encode. Many small rows are better than a large one, whose encoding holds the GIL."""
    header: Mapping[str, object] = {}
    """Values that the released formats keep in the snapshot's header. New parts use rows only."""


class Observer(Protocol):
    """Notes changes for a local history (``artemis.history.observations``). No method raises or changes state."""

    def note(self, observation: object) -> None:
        """Note a change. That of an instance must not be in the index yet, so that its former record can be found."""

    def registered(self, record: Record) -> None:
        """Note that the change which was just published is the registration of ``record``."""

    def swept(self, revision: int, instance: Instance, key: InstanceKey) -> None:
        """Note that a pull-out or a bring-back caused the change with this revision, which is one of the latest."""

    def end_entry(self, index: int, at_ms: int, *, is_sweeping: bool) -> None:
        """Note the end of a log entry."""


class SectionReader(Protocol):
    """Access to a snapshot for ``Part.restore``. Both methods raise if the value does not have the type ``kind``."""

    def row(self, kind: type[T]) -> T:
        """Decode the next row of the part's section."""

    def header(self, name: str, kind: type[T]) -> T:
        """Decode a value of ``Section.header``."""


class Part:
    """Base class of parts. A part overrides only the methods that it needs.

    A part must not store the ``State``, or a part that is listed after it. A state with a reference cycle would keep
    its memory until a full garbage collection, which a node hardly ever runs.
    """

    name: ClassVar[str]
    """Name of the snapshot section."""
    since_format: ClassVar[int] = 1
    """Log format that introduced the part. Snapshots and digests of older formats leave the part out."""
    commands: ClassVar[tuple[type[Command], ...]] = ()
    steps: ClassVar[tuple[type[Command], ...]] = ()
    """Commands that a transaction may contain. They need not be in ``commands``."""
    conditions: ClassVar[tuple[type[Precondition], ...]] = ()

    def __init__(self, state: State) -> None:
        """Create the empty part. ``state`` has its limits and the parts that are listed before this one."""

    # Applying the log

    def execute(self, command: Never, state: State) -> Outcome:
        """Execute one of ``commands``. Must not raise, and must change nothing if it returns ``Refused``.

        ``Never`` lets each part annotate ``command`` with its own classes.
        """
        raise NotImplementedError

    def advance(self, state: State) -> None:
        """Do a bounded amount of timed or deferred work. Called after the proposals of every entry."""

    def has_work(self, clock_ms: int) -> bool:
        """Whether ``advance`` may have work at this lease time, so that the leader must append an entry."""
        return False

    def may_expire(self, expiry_clock_ms: int) -> bool:
        """As ``has_work``, for deadlines that clients renew. Those are compared with ``State.expiry_clock_ms``."""
        return False

    def needs_clock(self) -> bool:
        """Whether the leader must keep the lease clock running."""
        return False

    def renew_lease(self, lease_id: int, state: State) -> bool:
        """Renew a lease of this part, whose id came from ``Leases.next_id``. False if the part has no such lease.

        ``Renew`` calls this for each id that belongs to no instance, so all kinds of leases share one command.
        """
        return False

    def on_session_end(self, session_id: str, state: State, *, expired: bool) -> None:
        """Drop what a session owns. Called before the session is removed."""

    def on_node_changed(self, name: str, *, removed: bool) -> None:
        """Called after a change of a Consul node (canonical name). ``removed``: it was deregistered as a whole."""

    def on_keys_written(self, change: Never, replaced: Never, state: State) -> None:
        """Called with each ``KeysChanged``, and the former ``KeyEntry`` or None for each of its writes."""

    # Taking part in transactions

    def holds(self, condition: Never, state: State) -> bool:
        """Whether one of ``conditions`` holds. Must be cheap, and change nothing."""
        raise NotImplementedError

    def plan(self, step: Never, plan: Plan, state: State) -> RefusalReason | None:
        """Refuse one of ``steps``, or note in a ledger what it will store. Must change nothing in the state.

        The state is the one before the transaction: only the ledgers know the earlier steps.
        """
        return None

    def perform(self, step: Never, state: State) -> StepOutcome:
        """Execute a step that was planned. It must succeed whatever the earlier steps did, and checks no quota."""
        raise NotImplementedError

    # Instance lifecycle hooks

    def hides(self, instance: Instance, key: InstanceKey) -> bool:
        """Whether this part keeps an instance out of lookups. Call ``Catalog.refresh`` when the result changes."""
        return False

    def on_register(self, key: InstanceKey) -> None:
        """Called before an instance is stored or replaced."""

    def on_replace_checked(self, record: Record) -> None:
        """Called before a registration replaces a record that has checks. Not called for records without checks."""

    def on_stored(self, former: Record | None, record: Record, instance: Instance | None, state: State) -> None:
        """Called after a locally registered record was stored. ``instance`` is given only for a registration."""

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        """Called before an instance is removed."""

    def on_serving(self, service_id: str) -> None:
        """Called after an own record began to serve (``catalog.serving``), or was registered again."""

    def on_stopped_serving(self, service_id: str, state: State) -> None:
        """Called when an own record that served is hidden, replaced or removed."""

    def on_failover(self, service_id: str, state: State) -> None:
        """Called after a failover record was stored or removed. Such a record always serves."""

    def on_failing(self, record: Record, state: State) -> None:
        """Called before a check or a Consul node hides a listed record, or a registration makes a record not ``up``."""

    def on_unregister_missing(self, key: InstanceKey, state: State) -> None:
        """Called when a client unregisters an instance that does not exist."""

    def on_crash_report(self, key: InstanceKey, state: State) -> None:
        """Called when an unregistration reports a crash (``State.crash``), but removes no instance with this key."""

    # Hooks for instances imported from other regions

    def on_import_changed(self, key: InstanceKey, state: State) -> None:
        """Called after an imported instance was stored, hidden, shown or removed.

        The ``on_*`` lifecycle hooks are not called for imported instances.
        """

    def needs_import(self, region: str) -> bool:
        """Whether the import of a region must not be deleted."""
        return False

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        """Named values that members compare every second. They must be cheap to compute, such as running checksums."""
        return {}

    def freeze(self, state: State) -> Section:
        """Copy the part for a snapshot. Equal states must give equal rows."""
        raise NotImplementedError

    def restore(self, reader: SectionReader, state: State) -> None:
        """Fill the empty part from the section that ``freeze`` made."""
        raise NotImplementedError

    def after_restore(self, state: State) -> None:
        """Rebuild what the part derives from other parts. Called when all sections of a snapshot have been read, even
        if its format is older than the part."""

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        """Drop what belongs to the former cluster. Called when a backup, saved at this wall time, is restored.

        ``State.revision_before_entry`` is the revision of the backup.
        """

    def on_first_entry(self, state: State) -> None:
        """Called before the proposals of the first entry after a restore.

        The revision has jumped, and the lease clock runs again. A part with an event ``Ring`` replaces it here, so that
        watchers resuming from a revision of the original cluster get ``Compacted``.
        """


class State:
    """The values that all parts share, and the parts themselves."""

    def __init__(self, limits: StateLimits, parts: Iterable[type[Part]]) -> None:
        self.limits = limits
        self.applied_index = 0
        """Log index of the last applied entry. Indexes have gaps, because PySyncObj adds entries of its own."""
        self.revision = 0
        self.revision_before_entry = 0
        """The revision before the entry that is being applied. Later events belong to that entry."""
        self.clock_ms = 0
        """The lease clock. It never goes back."""
        self.log_format = LOG_FORMAT_0_1
        """Newest format of any applied entry. It decides which rules apply (``formats``)."""
        self.format_before_entry = self.log_format
        """The log format before the entry that is being applied."""
        self.restored = False
        """Whether the state comes from a backup and no entry has been applied to it yet."""
        self.at_ms = 0
        """Wall clock of the entry that is being applied, or was applied last. Snapshots do not store it."""
        self.grace_ms = 0
        """The expiry grace period of the last applied entry (see ``expiry_clock_ms``). Every entry carries one, so
        snapshots do not store it."""
        self.address: str | None = None
        """IP address of the client whose command is being executed."""
        self.actor: Actor | None = None
        """The authenticated client behind the current changes. None if unknown, or if the cluster initiated them."""
        self.crash: str | None = None
        """``UnregisterCrashed.crash`` of the command that is being executed."""
        self.work = 0
        """Roughly how many instances the last entry searched or expired.

        This measures the cost of applying the entry, which its size in bytes does not show.
        """
        self.observer: Observer | None = None
        """Where parts note their changes for a local history. None if nobody observes. Not a part of the state."""
        self.reserved = ReservedIds()
        """The ids of imported regions. A part may store this object."""
        self.accounts: Accounts | None = None
        """What each team uses of the quotas. None while there are no teams, so that writes then count nothing."""
        self._parts: dict[type[Part], Part] = {}
        for kind in parts:
            self._parts[kind] = kind(self)
        self.hiding_parts = self._overriding("hides")
        self.registering_parts = self._overriding("on_register")
        self.indexing_parts = self._overriding("on_stored")
        self.observing_parts = self._overriding(
            "on_replace_checked", "on_remove", "on_unregister_missing", "on_crash_report"
        )
        self.serving_parts = self._overriding("on_serving", "on_failover", "on_failing")
        self.unserving_parts = self._overriding("on_stopped_serving")
        self.leasing_parts = self._overriding("renew_lease")
        self.session_parts = self._overriding("on_session_end")
        self.key_parts = self._overriding("on_keys_written")
        self.node_parts = self._overriding("on_node_changed")
        self.mirroring_parts = self._overriding("on_import_changed", "needs_import")

    @property
    def expiry_clock_ms(self) -> int:
        """The lease time up to which leases, sessions and TTL checks expire. It goes back when the grace grows.

        A client that waits for each response renews late while commits are slow. The grace makes up for that.
        """
        return max(0, self.clock_ms - self.grace_ms)

    def enters_format(self, log_format: int) -> bool:
        """Whether the entry that is being applied is the first to follow the rules of ``log_format``."""
        return self.format_before_entry < log_format <= self.log_format

    @contextmanager
    def acting_as(self, actor: Actor | None) -> Iterator[None]:
        """Attribute the changes in this block to ``actor``, such as those that an earlier command has deferred."""
        former, self.actor = self.actor, actor
        try:
            yield
        finally:
            self.actor = former

    def part(self, kind: type[P]) -> P:
        """The part of this class."""
        return self._parts[kind]  # type: ignore[return-value]

    def next_revision(self) -> int:
        """Allocate the revision of a new event.

        Any part may call this; service watchers just see a skipped revision.
        """
        self.revision += 1
        return self.revision

    def skip_first_revision(self) -> None:
        """Keep the next event from having revision 1, which is the index that Consul's API shows for an empty store."""
        self.revision = max(self.revision, 1)

    def new_ring(self, oldest: int) -> Ring[E]:
        """An empty ring with the replicated bounds, for the events after revision ``oldest``."""
        return Ring(self.limits.changes_max, self.limits.change_bytes_max, oldest)

    def all_parts(self) -> list[Part]:
        """All parts, in the order of ``PARTS``."""
        return list(self._parts.values())

    def active_parts(self) -> list[Part]:
        """The parts that exist in the current log format, in the order of ``PARTS``."""
        return [part for part in self._parts.values() if part.since_format <= self.log_format]

    def hides(self, instance: Instance, key: InstanceKey) -> bool:
        """Whether any part keeps an instance out of lookups."""
        for part in self.hiding_parts:  # noqa: SIM110 (a generator would double the cost, for every registration)
            if part.hides(instance, key):
                return True
        return False

    def _overriding(self, *methods: str) -> list[Part]:
        """The parts that override one of these methods. Hot paths call only those."""
        return [
            part
            for kind, part in self._parts.items()
            if any(getattr(kind, method) is not getattr(Part, method) for method in methods)
        ]

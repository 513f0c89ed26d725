"""The store of keys. Transactions (``artemis.transactions``), the end of a session, undos and restores write it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain
from operator import attrgetter

import msgspec

from artemis import formats
from artemis.access.actor import Actor
from artemis.access.attribution import actor_size, stored_fields
from artemis.common.ring import Compacted, Ring
from artemis.common.sorted_names import SortedNames, common_prefix
from artemis.coordination.commands import CloseSession
from artemis.coordination.locks import Locks
from artemis.coordination.sessions import Sessions
from artemis.keys.delays import LockDelays
from artemis.keys.model import (
    RECEIPTS,
    SESSION_KEYS_MAX,
    ApplyVerbs,
    DeleteKey,
    DeletePrefix,
    KeyEntry,
    KeyHasRevision,
    KeyOperation,
    KeysChanged,
    PrefixesUnchanged,
    PutKey,
    StoreKey,
    WriteKeys,
    entry_checksum,
    event_size,
)
from artemis.keys.tombstones import KeyTombstone, KeyTombstones
from artemis.keys.verbs import Evaluation, version_of
from artemis.outcomes import KeysWritten, Outcome, RefusalReason, VerbsApplied
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.teams.accounts import Accounts, Growth

_OWN_TOMBSTONES_MAX = 128
"""An undo or restore that deletes more keys than this records one tombstone for their common prefix, instead of one per
key. Part of the log format."""

_size_of = attrgetter("size")
_checksum_of = attrgetter("checksum")
_revision_of = attrgetter("revision")
_session_of = attrgetter("session_id")


class ForceRelease(CloseSession, frozen=True, tag=230):
    """Close a session on behalf of somebody other than its client. The history records which Consul locks it held."""

    since_format = formats.OPERATOR_EVENTS


class ForcedReleaseObservation(msgspec.Struct, frozen=True, gc=False):
    """``ForceRelease`` has freed Consul locks."""

    keys: list[str]
    """In order, and not empty."""
    revision: int
    address: str | None
    actor: Actor | None


class Keys(Part):
    """The part that holds the keys and the ring of their changes. Its public attributes are read only."""

    name = "keys"
    since_format = 7
    commands = (ForceRelease,)
    steps = (WriteKeys, ApplyVerbs)
    conditions = (KeyHasRevision, PrefixesUnchanged)

    def __init__(self, state: State) -> None:
        self._sessions = state.part(Sessions)
        self.by_name: dict[str, KeyEntry] = {}
        self.names = SortedNames()
        self.of_session: dict[str, set[str]] = {}
        self._receipts: dict[int, set[str]] = {}
        """The bookkeeping keys of ``artemis bridge``, by revision. Derived, so in neither snapshots nor digests."""
        self.size_bytes = 0
        self.changes: Ring[KeysChanged] = state.new_ring(0)
        self.write_count = 0
        """Keys that this process has stored or deleted, for metrics. Not replicated."""
        self.checksum = 0
        self.tombstones = KeyTombstones()
        self.delays = LockDelays()
        self.restored_revision = 0
        """The revision at which this cluster was restored from a backup, or 0."""

    # Queries

    def entries(self, prefix: str) -> list[KeyEntry]:
        """The keys that start with ``prefix``, in order."""
        return list(map(self.by_name.__getitem__, self.names.with_prefix(prefix)))

    def last_change(self, prefix: str, entries: list[KeyEntry]) -> int:
        """A revision after which nothing below ``prefix`` has changed, given its ``entries``."""
        return max(self.tombstones.last_deletion(prefix), max(map(_revision_of, entries), default=0))

    def evaluation(self, state: State) -> Evaluation:
        """Start an evaluation of Consul KV verbs against the current keys."""
        # After a restore, a client may still hold a lock that the original cluster granted. So key locks are blocked
        # for the same grace period as those of ``Locks``.
        is_blocked = state.clock_ms < state.part(Locks).blocked_until_ms
        return Evaluation(
            self.by_name,
            has_session=lambda session_id: self._sessions.find(session_id) is not None,
            is_delayed=lambda key: is_blocked or self.delays.is_delayed(key, state.clock_ms),
            is_copy=lambda entry: state.log_format >= formats.COPIES_REWRITTEN and self.is_copy(entry),
        )

    def is_copy(self, entry: KeyEntry) -> bool:
        """Whether the bridge has copied a key from Consul, and nobody has written it since."""
        return entry.revision in self._receipts

    def is_deleted_with_session(self, entry: KeyEntry) -> bool:
        """Whether a key is ephemeral. Only a Consul session with the ``release`` behaviour leaves a key behind."""
        if entry.session_id is None:
            return False
        terms = self._sessions.by_id[entry.session_id].terms
        return not (entry.locked and terms is not None and terms.releases_keys)

    def is_earlier_value(self, write: KeyEntry) -> bool:
        """Whether an entry in the ring of changes has a value that a purge of its key would erase."""
        return write != self.by_name.get(write.key) and not write.is_erased

    # Applying the log

    def execute(self, command: ForceRelease, state: State) -> Outcome:
        locked = sorted(key for key in self.of_session.get(command.session_id, ()) if self.by_name[key].locked)
        revision = state.revision + 1  # that of the write which frees them
        outcome = self._sessions.execute(command, state)
        if locked and state.observer is not None:
            state.observer.note(ForcedReleaseObservation(locked, revision, state.address, state.actor))
        return outcome

    def holds(self, condition: KeyHasRevision | PrefixesUnchanged, state: State) -> bool:
        if isinstance(condition, PrefixesUnchanged):
            changes = self.changes.since(condition.revision)
            if isinstance(changes, Compacted):
                return False
            names = (write if isinstance(write, str) else write.key for change in changes for write in change.writes)
            return not any(name.startswith(condition.prefixes) for name in names)
        entry = self.by_name.get(condition.key)
        return condition.revision == (0 if entry is None else entry.revision)

    def plan(self, step: WriteKeys | ApplyVerbs, plan: Plan, state: State) -> RefusalReason | None:
        ledger = plan.ledger(KeyLedger)
        if isinstance(step, ApplyVerbs):
            return self._plan_verbs(step, ledger, state)
        for operation in step.operations:
            if isinstance(operation, PutKey):
                if not operation.key or operation.flags < 0:
                    return "invalid"
                if operation.session_id is not None and self._sessions.find(operation.session_id) is None:
                    return "no-session"
                entry = self.by_name.get(operation.key)
                if entry is not None and entry.locked and operation.session_id not in (None, entry.session_id):
                    return "key-locked"
            ledger.note(operation)
        return None

    def _plan_verbs(self, step: ApplyVerbs, ledger: KeyLedger, state: State) -> RefusalReason | None:
        if not ledger.is_empty or any(each.flags < 0 for each in step.verbs):
            return "invalid"
        evaluation = self.evaluation(state)
        if any(map(evaluation.apply, step.verbs)):
            return "unmet"
        for operation in evaluation.operations:
            ledger.note(operation)
        return None

    def perform(self, step: WriteKeys | ApplyVerbs, state: State) -> KeysWritten | VerbsApplied:
        if isinstance(step, WriteKeys):
            deleted = self._write(step.operations, state)
            return KeysWritten(state.revision, deleted)
        evaluation, entries = self.evaluation(state), []
        for verb in step.verbs:
            evaluation.apply(verb)
            entries.append(evaluation.get(verb.key))
        self._write(evaluation.operations, state)
        versions = [None if each is None else version_of(each, state.revision) for each in entries]
        return VerbsApplied(state.revision, tuple(versions))

    def on_session_end(self, session_id: str, state: State, *, expired: bool) -> None:
        terms = self._sessions.by_id[session_id].terms
        operations: list[KeyOperation] = []
        for entry in map(self.by_name.__getitem__, sorted(self.of_session.get(session_id, ()))):
            if entry.locked and terms is not None:
                self.delays.begin(entry.key, -(-terms.lock_delay_ns // 1_000_000), state.clock_ms)
            if entry.locked and terms is not None and terms.releases_keys:
                operations.append(StoreKey(entry.key, entry.value, entry.flags, None, entry.lock_index))
            else:
                operations.append(DeleteKey(entry.key))
        state.work += len(operations)
        self._write(operations, state)

    def advance(self, state: State) -> None:
        if self.delays.may_be_due(state.clock_ms):
            self.delays.expire(state.clock_ms)

    def has_work(self, clock_ms: int) -> bool:
        return self.delays.may_be_due(clock_ms)

    def needs_clock(self) -> bool:
        return bool(self.delays.until_ms)

    def _write(self, operations: Sequence[KeyOperation], state: State) -> int:
        """Apply operations at one revision. Returns the number of deleted keys."""
        writes: list[KeyEntry | str] = []
        replaced: list[KeyEntry | None] = []
        deleted = 0
        if not state.revision and any(isinstance(operation, PutKey) for operation in operations):
            state.skip_first_revision()
        revision = state.revision + 1
        for operation in operations:
            if isinstance(operation, PutKey):  # several times faster than a class pattern
                former = self.by_name.get(operation.key)
                if former is None:
                    self.names.add(operation.key)
                replaced.append(former)
                writes.append(self._put(operation, former, revision, state.accounts))
                continue
            match operation:
                case DeleteKey(key) if key in self.by_name:
                    self.names.remove(key)
                    replaced += self._remove([key], state.accounts)
                    self.tombstones.add(key, revision)
                    writes.append(key)
                    deleted += 1
                case DeletePrefix(prefix) if names := self.names.remove_prefix(prefix):
                    replaced += self._remove(names, state.accounts)
                    self.tombstones.add(common_prefix(names[0], names[-1]), revision, is_prefix=True)
                    writes += names
                    deleted += len(names)
        self._publish(writes, replaced, state)
        return deleted

    def write_many(self, puts: Sequence[PutKey], deletions: list[str], state: State) -> None:
        """Write thousands of distinct keys at one revision. ``deletions`` must exist and be sorted. Checks no quota."""
        revision = state.revision + 1
        self.names.update([put.key for put in puts if put.key not in self.by_name], deletions)
        replaced = [self.by_name.get(put.key) for put in puts]
        entries = [self._put(put, former, revision, state.accounts) for put, former in zip(puts, replaced, strict=True)]
        replaced += self._remove(deletions, state.accounts)
        if len(deletions) > _OWN_TOMBSTONES_MAX:
            self.tombstones.add(common_prefix(deletions[0], deletions[-1]), revision, is_prefix=True)
        else:
            for key in deletions:
                self.tombstones.add(key, revision)
        self._publish([*entries, *deletions], replaced, state)

    def purge_changes(self, covers: Callable[[str], bool]) -> set[tuple[str, int]]:
        """Erase the earlier values of some keys from the ring of changes. Returns the key and revision of each."""
        erased = set()
        purged: dict[int, KeysChanged] = {}
        for change in self.changes.copy():
            writes = None
            for position, write in enumerate(change.writes):
                if not isinstance(write, str) and covers(write.key) and self.is_earlier_value(write):
                    writes = writes or list(change.writes)
                    writes[position] = write.without_value()
                    erased.add((write.key, write.revision))
            if writes:
                purged[change.revision] = msgspec.structs.replace(change, writes=tuple(writes))
        self.changes.replace(purged)
        return erased

    def _put(self, put: PutKey, replaced: KeyEntry | None, revision: int, accounts: Accounts | None) -> KeyEntry:
        """Store a key in place of its entry ``replaced``. The caller updates ``names``."""
        session_id, lock = put.session_id, (0, False)
        if replaced is None:
            key, create_revision = put.key, revision
        else:
            key, create_revision = replaced.key, replaced.create_revision  # shares the string with the containers
            self._discount_one(replaced)
            lock = replaced.lock_index, replaced.locked
            if replaced.locked:  # a plain put must not release a Consul lock without its holder knowing
                session_id = replaced.session_id
        if isinstance(put, StoreKey):
            session_id, lock = put.session_id, (put.lock_index, put.locked)
        checksum = entry_checksum(put.value, (key, put.flags, session_id, create_revision, revision, lock))
        entry = KeyEntry(key, put.value, put.flags, session_id, create_revision, revision, put.size, checksum, *lock)
        self._store(entry)
        if accounts is not None:
            if replaced is None:
                used = accounts.of_key(key).used
                used["keys"] += 1
                used["key_bytes"] += entry.size
            elif entry.size != replaced.size:
                accounts.of_key(key).used["key_bytes"] += entry.size - replaced.size
        return entry

    def _store(self, entry: KeyEntry) -> None:
        self.by_name[entry.key] = entry
        self.size_bytes += entry.size
        self.checksum += entry.checksum
        if entry.key.startswith(RECEIPTS):
            self._receipts.setdefault(entry.revision, set()).add(entry.key)
        if entry.session_id is not None:
            self.of_session.setdefault(entry.session_id, set()).add(entry.key)

    def _remove(self, keys: list[str], accounts: Accounts | None) -> list[KeyEntry]:
        """Remove sorted keys, and return their entries. The caller updates ``names``."""
        entries = list(map(self.by_name.pop, keys))
        self._discount(entries)
        if accounts is not None:
            for account, run in accounts.split_keys(keys):
                account.used["keys"] -= run.stop - run.start
                account.used["key_bytes"] -= sum(map(_size_of, entries[run]))
        return entries

    def _discount_one(self, entry: KeyEntry) -> None:
        """Subtract one entry from the totals. Fast path of ``_discount`` for entries that are in no secondary index."""
        if entry.session_id is None and entry.revision not in self._receipts:
            self.size_bytes -= entry.size
            self.checksum -= entry.checksum
        else:
            self._discount([entry])

    def _discount(self, entries: list[KeyEntry]) -> None:
        """Remove entries from the totals and indexes.

        Uses ``map`` and ``filter`` for speed: this may be the whole store.
        """
        self.size_bytes -= sum(map(_size_of, entries))
        self.checksum -= sum(map(_checksum_of, entries))
        for entry in filter(_session_of, entries):
            session_id = _session_of(entry)
            self.of_session[session_id].remove(entry.key)
            if not self.of_session[session_id]:
                del self.of_session[session_id]
        if not self._receipts:
            return
        for entry in entries:
            if entry.key.startswith(RECEIPTS):
                self._receipts[entry.revision].remove(entry.key)
                if not self._receipts[entry.revision]:
                    del self._receipts[entry.revision]

    def _publish(self, writes: list[KeyEntry | str], replaced: list[KeyEntry | None], state: State) -> None:
        if writes:
            size = event_size(writes) + actor_size(state.actor)
            change = KeysChanged(state.next_revision(), state.at_ms, state.address, tuple(writes), size, state.actor)
            self.changes.add(change, change.size)
            self.write_count += len(writes)
            if state.observer is not None:
                state.observer.note(change)
            for part in state.key_parts:
                part.on_keys_written(change, replaced, state)  # type: ignore[arg-type]

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {"keys": (self.checksum, self.tombstones.checksum, self.delays.checksum, self.restored_revision)}

    def freeze(self, state: State) -> Section:
        tombstones, delays = list(self.tombstones.by_name.values()), list(self.delays.until_ms.items())
        counts = len(self.by_name), len(self.changes), len(tombstones), len(delays)
        head = *counts, self.changes.oldest, self.restored_revision
        changes = map(stored_fields, self.changes.copy())
        return Section(chain([head], list(self.by_name.values()), changes, tombstones, delays))

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(tuple[int, int, int, int, int, int])
        count, change_count, tombstone_count, delay_count, oldest, self.restored_revision = head
        for _ in range(count):
            self._store(reader.row(KeyEntry))
        self.names = SortedNames(self.by_name)
        self.changes = state.new_ring(oldest)
        for _ in range(change_count):
            change = reader.row(KeysChanged)
            self.changes.add(change, change.size)
        self.tombstones = KeyTombstones([reader.row(KeyTombstone) for _ in range(tombstone_count)])
        self.delays = LockDelays([reader.row(tuple[str, int]) for _ in range(delay_count)])

    def on_first_entry(self, state: State) -> None:
        self.changes = state.new_ring(state.revision)
        self.restored_revision = state.revision


class KeyLedger(Ledger):
    """The net result of a transaction's operations on keys."""

    is_shared = True

    def __init__(self) -> None:
        self._puts: dict[str, PutKey] = {}
        self._deleted: set[str] = set()
        self._prefixes: list[str] = []
        """Deleted prefixes. No prefix starts with another, so that no key is visited twice."""

    @property
    def is_empty(self) -> bool:
        return not (self._puts or self._deleted or self._prefixes)

    def note(self, operation: KeyOperation) -> None:
        if isinstance(operation, PutKey):  # several times faster than a class pattern
            self._puts[operation.key] = operation
            return
        match operation:
            case DeleteKey(key):
                self._puts.pop(key, None)
                self._deleted.add(key)
            case DeletePrefix(prefix):
                self._puts = {key: put for key, put in self._puts.items() if not key.startswith(prefix)}
                if not prefix.startswith(tuple(self._prefixes)):
                    self._prefixes = [prefix, *(other for other in self._prefixes if not other.startswith(prefix))]

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        keys, puts = state.part(Keys), self._puts.values()
        # Fast path: if the puts fit even as pure additions, skip looking up the keys that they replace.
        if self.fits(list(puts), [], state):
            return None
        return None if self.fits(list(puts), self._removed(keys), state) else "key-quota"

    def _removed(self, keys: Keys) -> list[KeyEntry]:
        """The stored keys that are replaced or deleted. Those below a prefix are in order, which is cheap to sort."""
        names = dict.fromkeys(chain(*map(keys.names.with_prefix, self._prefixes), self._puts, self._deleted))
        return list(filter(None, map(keys.by_name.get, names)))

    def has_room(self, accounts: Accounts) -> bool:
        size = 0
        for put in self._puts.values():
            size += put.size
        return accounts.have_room_for_keys(self._puts, len(self._puts), size)

    def charge(self, growth: Growth, plan: Plan, state: State) -> None:
        charge_keys(growth, self._puts.values(), self._removed(state.part(Keys)))

    @staticmethod
    def fits(added: list[PutKey], removed: list[KeyEntry], state: State) -> bool:
        """Whether every total stays within its limit, or does not grow."""
        keys, quota = state.part(Keys), state.part(Sessions).quota
        more_keys = len(added) - len(removed)
        more_bytes = sum(map(_size_of, added)) - sum(map(_size_of, removed))
        too_many = more_keys > 0 and len(keys.by_name) + more_keys > quota.keys
        too_large = more_bytes > 0 and keys.size_bytes + more_bytes > quota.key_bytes
        if too_many or too_large:
            return False
        if not any(map(_session_of, added)):
            return True
        owned = Counter(filter(None, map(_session_of, added)))
        owned.subtract(filter(None, map(_session_of, removed)))
        return all(len(keys.of_session.get(owner, ())) + more <= SESSION_KEYS_MAX for owner, more in owned.items())


def charge_keys(growth: Growth, added: Collection[PutKey], removed: Iterable[KeyEntry]) -> None:
    """Add to ``growth`` what it takes to store ``added`` instead of ``removed``.

    The bridge writes one receipt with each batch of copies. That receipt is not charged, because the copies of every
    team would otherwise depend on the share of one.
    """
    accounts = growth.accounts
    copies = [put for put in added if not put.key.startswith(RECEIPTS)]
    if copies and len(copies) == len(added) - 1:
        added = copies
    for put in added:
        account = accounts.of_key(put.key)
        growth.add(account, "keys", 1)
        growth.add(account, "key_bytes", put.size)
    sizes = {entry.key: entry.size for entry in removed}
    names = sorted(sizes)
    for account, run in accounts.split_keys(names):
        growth.add(account, "keys", run.start - run.stop)
        growth.add(account, "key_bytes", -sum(map(sizes.__getitem__, names[run])))

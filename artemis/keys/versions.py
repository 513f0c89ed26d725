"""Retains what each write of keys has replaced, so that it can be read and restored.

The bounded change history is not enough: it lacks a value that was written long ago and deleted today, and any writer
can flush it. Here every write leaves a ``Version`` for each of its keys. ``keys.version_table`` stores them,
``keys.past`` reads them, and ``keys.reversals`` plans undos and restores.

Versions cause a write to be refused only if it asks for that (``WriteUndoableKeys``). Versions beyond the memory budget
are dropped at the end of the log entry. Each write's versions are charged to an *account*, usually the writer's token,
and the versions of the largest account are evicted first.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from artemis import formats
from artemis.access.actor import Actor
from artemis.access.attribution import actor_size
from artemis.apply.ownership import ObjectRef, Ownership
from artemis.common.sorted_names import common_prefix
from artemis.keys import version_rows
from artemis.keys.model import RECEIPTS, DeletePrefix, KeyEntry, KeyOperation, KeysChanged, PutKey, WriteKeys
from artemis.keys.part import Keys
from artemis.keys.past import PastKeys, Unknown
from artemis.keys.reversals import Restore, Reversal, Undo
from artemis.keys.version_table import (
    SESSIONS_ACCOUNT,
    VERSION_BYTES,
    Version,
    VersionTable,
    Withheld,
    Write,
    low_watermark,
)
from artemis.outcomes import (
    Configured,
    KeyPurged,
    KeysRestored,
    KeysReverted,
    Outcome,
    RefusalReason,
    Refused,
    StepOutcome,
)
from artemis.part import Command, Part, Plan, Section, SectionReader, State

# These bounds are part of the log format.
UNDO_KEYS_MAX = 20_000
"""A write of more keys gets no versions, because an undo has to fit into one iteration of the event loop."""
ENTRY_VERSIONS_MAX = 60_000
"""Maximum number of versions per log entry, which bounds the work of several large deletions. The default budget holds
about this many."""
_SMALL_WRITE_KEYS = 128
"""Writes of at most this many keys are exempt from ``ENTRY_VERSIONS_MAX``."""
PURGE_VERSIONS_MAX = 80_000
"""Maximum number of versions that one purge may visit. The default memory budget holds fewer than this."""
SESSION_KEYS_NAMED = 100
"""The outcome of a restore names this many of the keys that it has skipped."""
_WRITE_BYTES = 750
"""The memory that a ``Write`` takes, plus ``_SLOT_BYTES`` for each version that it ever had."""
_SLOT_BYTES = 32
_SHARED_BYTES_MIN = 2 * VERSION_BYTES
"""When a value is restored, a version above this size drops its copy and refers to the new write instead. For smaller
versions the saving is negligible."""
_RESTORES_MAX = 100

Missing = Literal[Unknown, "restored"]
"""Why a past value is unknown. ``restored``: the revision came after the backup from which the cluster was restored."""


class KeyVersionSettings(
    msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """The retention of versions. Replicated, and a setting of the node as well."""

    key_versions_bytes: Annotated[
        int,
        Meta(ge=0, le=1 << 28),
        "Memory for the earlier values of keys. 0 drops them all. This setting is cluster-wide.",
    ] = 32 << 20


class SetKeyVersions(Command, frozen=True, tag=180):
    """Store the retention of versions."""

    since_format = 9
    settings: KeyVersionSettings


class UndoKeys(Command, frozen=True, tag=181):
    """Restore what ``revision`` has replaced in the keys that start with ``prefix``.

    Refused with ``key-quota``, or with ``conflict`` if a key cannot be reverted. ``partial`` skips such keys instead.
    """

    since_format = 9
    revision: int
    prefix: str = ""
    partial: bool = False

    def fans_out(self) -> bool:
        return True

    def covers(self, key: str) -> bool:
        """Whether the undo applies to a key.

        It never touches ``RECEIPTS``, the bookkeeping keys of ``artemis bridge``.
        """
        return key.startswith(self.prefix) and not key.startswith(RECEIPTS)


class RestoreKeys(Command, frozen=True, tag=183):
    """Return the keys that start with ``prefix`` to their content at ``revision``, except session-owned keys.

    Refused with ``conflict`` if a version is missing, with ``too-large`` if the restore would be too large to undo, or
    ``key-quota``.
    """

    since_format = 10
    prefix: str
    revision: int

    def fans_out(self) -> bool:
        return True


class RestoreUnchangedKeys(RestoreKeys, frozen=True, tag=184):
    """A restore that is also refused with ``conflict`` if a key that it would write has changed since a revision."""

    since_format = 13
    unchanged_since: int


class PurgeKey(Command, frozen=True, tag=182):
    """Erase all values of a key but the current one, from its versions and from the ring of changes.

    Refused with ``too-large`` beyond ``PURGE_VERSIONS_MAX``.
    """

    since_format = 9
    key: str
    is_prefix: bool = False

    def covers(self, key: str) -> bool:
        return key.startswith(self.key) if self.is_prefix else key == self.key

    def fans_out(self) -> bool:
        return True


class WriteUndoableKeys(WriteKeys, frozen=True, tag=185):
    """A write that is refused with ``irreversible`` if it deletes a prefix, and would be too large to get versions.

    No earlier step of the transaction may write keys.
    """

    since_format = formats.GUARDED_KEYS


class KeyVersions(Part):
    """The part that holds the versions of keys. Its public attributes are read only."""

    name = "key-versions"
    since_format = 9
    commands = (SetKeyVersions, UndoKeys, RestoreKeys, RestoreUnchangedKeys, PurgeKey)
    steps = (WriteUndoableKeys,)

    def __init__(self, state: State) -> None:
        self._keys = state.part(Keys)
        self._ownership = state.part(Ownership)
        self.settings = KeyVersionSettings()
        self.table = VersionTable()
        self._entry_versions = 0
        """Versions that the current entry has made. 0 between entries."""
        self._payer: str | None = None
        """While ``RestoreKeys`` writes its keys, the account to charge for the new versions. Otherwise None."""
        self._has_begun = False
        """Whether an entry was applied in a format that has versions."""
        self._restores: list[tuple[int, int]] = []
        """For each restore from a backup: the backup's last revision, and the new cluster's first revision."""

    # Queries

    @property
    def is_enabled(self) -> bool:
        return self._has_begun and self.settings.key_versions_bytes > 0

    def entry_at(self, key: str, revision: int) -> KeyEntry | Missing | None:
        """The entry that a key had at a revision, None if it did not exist, or why that is unknown."""
        if self.backup_before(revision) is not None:
            return "restored"
        if not self._has_begun:
            entry = self._keys.by_name.get(key)
            return entry if entry is not None and entry.revision <= revision else "dropped"
        return PastKeys(self._keys.by_name, self.table, revision).entry(key)

    def backup_before(self, revision: int) -> int | None:
        """If this cluster has skipped ``revision`` when it was restored from a backup, the revision of that backup."""
        return next((last for last, first in self._restores if last < revision < first), None)

    def undo_of(self, command: UndoKeys, state: State) -> Undo | None:
        """The plan of an undo, on which the caller must run ``prepare``. None if the write is not retained."""
        write = self.table.writes.get(command.revision)
        if write is None:
            return None
        by_content = state.log_format >= formats.VERSIONS_BY_CONTENT
        return Undo(self._keys, self.table, write, command.covers, by_content=by_content)

    def restore_of(self, command: RestoreKeys) -> Restore:
        """The plan of a restore, on which the caller must run ``prepare``."""
        since = command.unchanged_since if isinstance(command, RestoreUnchangedKeys) else None
        return Restore(self._keys, self.table, command.prefix, command.revision, UNDO_KEYS_MAX, since)

    def has_current_value(self, command: PurgeKey) -> bool:
        """Whether a key that a purge covers exists."""
        return any(map(command.covers, self._keys.names.with_prefix(command.key, most=1)))

    def version_of(self, write: KeyEntry | str, replaced: KeyEntry | None, revision: int, position: int) -> Version:
        """Build the version for one element of ``KeysChanged.writes``."""
        key, written_bytes = (write, None) if isinstance(write, str) else (write.key, len(write.value))
        if replaced is None:
            return Version(key, revision, position, written_bytes, None, None, VERSION_BYTES + len(key.encode()))
        size = VERSION_BYTES + replaced.size
        withheld = self._withheld(replaced)
        if withheld is None:
            return Version(key, revision, position, written_bytes, replaced, None, size)
        size -= len(replaced.value)
        return Version(key, revision, position, written_bytes, replaced.without_value(), withheld, size)

    def _withheld(self, entry: KeyEntry) -> Withheld | None:
        """Why the version of a current entry would not keep its value, or None."""
        withheld = _withheld_by_key(entry)
        if withheld is None and self._ownership.origins and self._is_from_variable(entry.key):
            return "variable"
        return withheld

    def _is_from_variable(self, key: str) -> bool:
        # ``artemis apply`` records which values came from environment variables only after writing its keys, so this
        # origin still describes the replaced value.
        origin = self._ownership.origins.get(ObjectRef("key", name=key))
        return origin is not None and bool(origin.variables)

    def would_retain(self, versions: Sequence[Version], actor: Actor | None, address: str | None) -> bool:
        """Whether the budget has room for the versions of one write."""
        size = _write_size(len(versions), actor) + sum([each.size for each in versions])
        return self.table.has_room(_account(actor, address, versions[0].key), size, self.settings.key_versions_bytes)

    def is_irreversible(self, operations: Sequence[KeyOperation], actor: Actor | None, address: str | None) -> bool:
        """Whether ``operations`` delete keys by a prefix, and are together too large to get versions.

        False while versions are turned off, because the operator has then chosen that no write can be undone. The work
        is bounded by ``UNDO_KEYS_MAX``, however many keys the prefixes cover.
        """
        if not self.is_enabled:
            return False
        by_name = self._keys.by_name
        prefixes = _outermost([each.prefix for each in operations if isinstance(each, DeletePrefix)])

        # Collect the keys in the order of their writes. A key that is deleted and put again counts twice.
        unvisited = set(prefixes)
        written: list[str] = []
        deleted_count = 0
        for operation in operations:
            if isinstance(operation, DeletePrefix):
                if operation.prefix in unvisited and deleted_count <= UNDO_KEYS_MAX:
                    unvisited.remove(operation.prefix)
                    names = self._keys.names.with_prefix(operation.prefix, most=UNDO_KEYS_MAX + 1)
                    written += names
                    deleted_count += len(names)
            elif isinstance(operation, PutKey) or (operation.key in by_name and not operation.key.startswith(prefixes)):
                written.append(operation.key)
        if not deleted_count:
            return False
        if len(written) > UNDO_KEYS_MAX or self._is_entry_full(len(written)):
            return True

        # Add up what ``version_of`` would, without the cost of building the versions.
        keys = written if len(written) == deleted_count else list(dict.fromkeys(written))
        replaced = list(filter(None, map(by_name.get, keys)))
        size = _write_size(len(keys), actor) + VERSION_BYTES * len(keys)
        size += sum(map(attrgetter("size"), replaced))
        new_keys = {each.key for each in operations if isinstance(each, PutKey) and each.key not in by_name}
        size += sum([len(key.encode()) for key in new_keys])
        account, budget = _account(actor, address, written[0]), self.settings.key_versions_bytes
        if self.table.has_room(account, size, budget):
            return False
        size -= sum([len(entry.value) for entry in replaced if self._withheld(entry)])
        return not self.table.has_room(account, size, budget)

    def room_bytes(self, actor: Actor | None, address: str | None, key: str) -> int:
        """The largest total size of new versions that the budget retains for a writer of ``key``."""
        if not self.is_enabled:
            return 0
        account, budget = _account(actor, address, key), self.settings.key_versions_bytes
        sizes = range(1, low_watermark(budget) + 1)
        return bisect_left(sizes, True, key=lambda size: not self.table.has_room(account, size, budget))

    def payer_of(self, plan: Restore, actor: Actor | None, address: str | None) -> str | None:
        """The account that has room for the versions of a restore, so that it can be undone. None if there is none."""
        names = plan.changed_keys()
        size = _write_size(len(names), actor) + VERSION_BYTES * len(names)
        size += sum([entry.size if (entry := self._keys.by_name.get(key)) else len(key.encode()) for key in names])
        account = _account(actor, address, names[0])
        if self.table.has_room(account, size, self.settings.key_versions_bytes):
            return account
        # The writes being reverted may have filled the budget themselves. Then charge the restore to the account that
        # made most of them, since the restore supersedes that account's versions.
        paid = Counter[str]()
        for version in plan.sources:
            if write := self.table.writes.get(version.revision):
                paid[write.account] += version.size
        for author, paid_bytes in paid.most_common(1):
            if 2 * paid_bytes >= size and self.table.has_room(author, size, self.settings.key_versions_bytes):
                return author
        return None

    # Recording

    def on_keys_written(self, change: KeysChanged, replaced: Sequence[KeyEntry | None], state: State) -> None:
        if state.log_format < self.since_format:
            return
        table, writes, budget = self.table, change.writes, self.settings.key_versions_bytes
        if not budget:
            table.gaps.add_prefix("", (change.revision, change.at_ms))
            return
        if len(writes) > UNDO_KEYS_MAX or self._is_entry_full(len(writes)):
            self._note_too_large(change, state)
            return
        self._entry_versions += len(writes)

        # A transaction may write a key twice. The net effect counts: what it found first, and what it wrote last.
        found: dict[str, KeyEntry | None] = {}
        versions: dict[str, Version] = {}
        only_sessions = True
        finds_repeats = state.log_format >= formats.VERSIONS_BY_CONTENT
        for position, written in enumerate(writes):
            key, session_id = (written, None) if isinstance(written, str) else (written.key, written.session_id)
            before = found.setdefault(key, replaced[position])
            if before is None and isinstance(written, str):
                del versions[key]
                continue
            if finds_repeats and before is not None and not isinstance(written, str) and written.repeats(before):
                versions[key] = _repeat_of(before, change.revision, position)
            else:
                versions[key] = self.version_of(written, before, change.revision, position)
            if (session_id if before is None else before.session_id) is None:
                only_sessions = False
        if not versions:
            return

        if only_sessions:
            account = SESSIONS_ACCOUNT
        else:
            account = self._payer or _account(change.actor, change.address, next(iter(versions)))
        size = total = _write_size(len(versions), change.actor)
        repeat_count = 0
        for version in versions.values():
            total += version.size
            repeat_count += version.is_repeat
        if not table.has_room(account, total, budget):
            self._note_too_large(change, state)
            return
        write = _new_write(change, account, len(versions), repeat_count, size, state)
        table.add_write(write)
        table.add(write, versions.values())

    def _is_entry_full(self, key_count: int) -> bool:
        return key_count > _SMALL_WRITE_KEYS and self._entry_versions + key_count > ENTRY_VERSIONS_MAX

    def _note_too_large(self, change: KeysChanged, state: State) -> None:
        """Record a write without its versions, so that an undo can say why it fails."""
        names = [each if isinstance(each, str) else each.key for each in change.writes]
        self.table.gaps.add_prefix(common_prefix(min(names), max(names)), (change.revision, change.at_ms))
        account = _account(change.actor, change.address, names[0])
        size = _write_size(0, change.actor)
        self.table.add_write(_new_write(change, account, len(names), 0, size, state))

    def advance(self, state: State) -> None:
        table = self.table
        state.work += self._entry_versions
        self._entry_versions = 0
        if not self._has_begun and state.log_format >= self.since_format:
            self._has_begun = True
            if state.revision_before_entry:
                table.gaps.add_prefix("", (state.revision_before_entry, state.at_ms))
        # Not ``enters_format``, because earlier releases restored backups into a newer format without a log entry.
        if table.aging_since_ms is None and state.log_format >= formats.RETENTION_ON_LEASE_CLOCK:
            table.use_lease_clock(state.clock_ms)
        if table.writes:
            state.work += table.expire(state.clock_ms, state.at_ms)
            if table.size_bytes > self.settings.key_versions_bytes:
                state.work += table.shrink(self.settings.key_versions_bytes)
            table.compact_gaps()

    def has_work(self, clock_ms: int) -> bool:
        return self.table.size_bytes > self.settings.key_versions_bytes

    def needs_clock(self) -> bool:
        # Versions must also expire in an idle cluster.
        return bool(self.table.writes)

    # Transactions

    def plan(self, step: WriteUndoableKeys, plan: Plan, state: State) -> RefusalReason | None:
        if reason := self._keys.plan(step, plan, state):
            return reason
        return "irreversible" if self.is_irreversible(step.operations, state.actor, state.address) else None

    def perform(self, step: WriteUndoableKeys, state: State) -> StepOutcome:
        return self._keys.perform(step, state)

    # Commands

    def execute(self, command: SetKeyVersions | UndoKeys | RestoreKeys | PurgeKey, state: State) -> Outcome:
        match command:
            case SetKeyVersions():
                self.settings = command.settings
                return Configured(state.revision)
            case UndoKeys():
                return self._undo(command, state)
            case RestoreKeys():
                return self._restore_keys(command, state)
            case PurgeKey():
                return self._purge(command, state)

    def _purge(self, command: PurgeKey, state: State) -> KeyPurged | Refused:
        by_key = self.table.by_key
        keys = list(filter(command.covers, by_key)) if command.is_prefix else [command.key]
        if sum([len(by_key.get(key, ())) for key in keys]) > PURGE_VERSIONS_MAX:
            return Refused(state.revision, "too-large")
        state.work += len(keys) + len(self._keys.changes)
        erased = self._keys.purge_changes(command.covers)
        for key in keys:
            erased |= self.table.purge(key)
        if erased:
            state.next_revision()  # so that a read at another member can wait for the purge
        return KeyPurged(state.revision, len(erased), self.has_current_value(command))

    def _undo(self, command: UndoKeys, state: State) -> KeysReverted | Refused:
        plan = self.undo_of(command, state)
        if plan is None:
            return Refused(state.revision, "conflict")
        write = self.table.writes[command.revision]
        state.work += len(write.versions)
        list(plan.prepare())
        skipped = len(plan.skipped) + plan.dropped
        if not plan.operation_count or (skipped and not command.partial):
            return Refused(state.revision, "conflict")
        if reason := plan.refusal(state):
            return Refused(state.revision, reason)
        self._write(plan, state)
        if state.log_format >= formats.VERSIONS_BY_CONTENT and plan.operation_count >= write.key_count:
            state.work += self.table.drop_undone(write, self.settings.key_versions_bytes)
        return KeysReverted(state.revision, len(plan.puts), len(plan.deletions), skipped)

    def _restore_keys(self, command: RestoreKeys, state: State) -> KeysRestored | Refused:
        if not self.is_enabled or command.revision > state.revision or self.backup_before(command.revision) is not None:
            return Refused(state.revision, "conflict")
        plan = self.restore_of(command)
        list(plan.prepare())
        state.work += plan.operation_count + len(plan.skipped)
        if plan.is_too_large:
            return Refused(state.revision, "too-large")
        if not plan.is_complete:
            return Refused(state.revision, "conflict")
        if plan.operation_count:
            if reason := plan.refusal(state):
                return Refused(state.revision, reason)
            payer = self.payer_of(plan, state.actor, state.address)
            if payer is None or self._is_entry_full(plan.operation_count):
                return Refused(state.revision, "too-large")
            self._payer = payer
            self._write(plan, state)
            self._payer = None
        return restore_outcome(plan, state.revision)

    def _write(self, plan: Reversal, state: State) -> None:
        if state.log_format >= formats.VERSIONS_BY_CONTENT:
            # Let the source versions refer to the restored values instead of keeping copies. Otherwise a series of
            # undos would evict the versions that its later undos need. Skip keys set from an environment variable:
            # their next version will not retain the value.
            for version in plan.sources:
                if version.size > _SHARED_BYTES_MIN and not self._is_from_variable(version.key):
                    self.table.share_value(version, state.revision + 1)
        self._keys.write_many(plan.puts, plan.deletions, state)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        table = self.table
        totals = table.checksum, table.size_bytes, table.version_count, len(table.writes), len(table.gaps.by_prefix)
        if state.log_format >= formats.RETENTION_ON_LEASE_CLOCK:
            return {"key-versions": (self.settings, *totals, *version_rows.format_10_head(table))}
        return {"key-versions": (self.settings, *totals)}

    def freeze(self, state: State) -> Section:
        head = self.settings, self._has_begun, self._restores.copy(), *version_rows.counts(self.table)
        is_format_10 = state.log_format >= formats.RETENTION_ON_LEASE_CLOCK
        return Section(chain([head], version_rows.freeze(self.table, is_format_10=is_format_10)))

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(tuple[KeyVersionSettings, bool, list[tuple[int, int]], int, int, int])
        self.settings, self._has_begun, self._restores = head[:3]
        is_format_10 = state.log_format >= formats.RETENTION_ON_LEASE_CLOCK
        self.table = version_rows.restore(reader, *head[3:], is_format_10=is_format_10)

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._restores = [*self._restores, (state.revision_before_entry, state.revision)][-_RESTORES_MAX:]

    def on_first_entry(self, state: State) -> None:
        if self._restores:
            self._restores[-1] = self._restores[-1][0], state.revision


def restore_outcome(plan: Restore, revision: int) -> KeysRestored:
    """Summarize the plan of a possible restore, which is written at ``revision``."""
    named = tuple(plan.skipped)[:SESSION_KEYS_NAMED]
    return KeysRestored(revision, plan.revision, len(plan.puts), len(plan.deletions), len(plan.skipped), named)


def _outermost(prefixes: Sequence[str]) -> tuple[str, ...]:
    """Return ``prefixes`` without those nested in another. The rest cover the same keys, each key once."""
    found: list[str] = []
    for prefix in sorted(prefixes):
        if not found or not prefix.startswith(found[-1]):
            found.append(prefix)
    return tuple(found)


def _repeat_of(before: KeyEntry, revision: int, position: int) -> Version:
    """Build the version for a put that changed nothing. It stores no value, because the key still has the same one."""
    key, withheld = before.key, _withheld_by_key(before)
    value_bytes = len(before.value)
    size = VERSION_BYTES + before.size - value_bytes
    return Version(key, revision, position, value_bytes, before.without_value(), withheld, size, revision, True)


def _withheld_by_key(entry: KeyEntry) -> Withheld | None:
    if entry.session_id is not None:
        return "session"
    return "receipt" if entry.key.startswith(RECEIPTS) else None


def _new_write(change: KeysChanged, account: str, key_count: int, repeat_count: int, size: int, state: State) -> Write:
    # Snapshots of older formats do not store ``clock_ms``. Use 0 there, so that replaying the log and loading a
    # snapshot give the same state.
    clock_ms = state.clock_ms if state.log_format >= formats.RETENTION_ON_LEASE_CLOCK else 0
    origin = change.revision, change.at_ms, change.address, change.actor
    return Write(*origin, account, key_count, size, {}, clock_ms, repeat_count)


def estimate_write_bytes(key_count: int, changed_count: int, content_bytes: int) -> int:
    """The memory that the versions of one write take, not counting its identical puts and the name of its writer.

    ``content_bytes``: the size of the changed keys, and of the values that they had.
    """
    return _write_size(key_count, None) + VERSION_BYTES * changed_count + content_bytes


def _write_size(version_count: int, actor: Actor | None) -> int:
    return _WRITE_BYTES + _SLOT_BYTES * version_count + actor_size(actor)


def _account(actor: Actor | None, address: str | None, key: str) -> str:
    """The account to charge for a write: the token's name, or else the client address plus the key's top folder.

    The folder distinguishes anonymous clients behind one proxy.
    """
    if actor is not None:
        return actor.token
    return f"{address} {key[: key.find('/', 1, 64) + 1]}"

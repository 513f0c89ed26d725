"""Retains what each write of keys has replaced, so that it can be read and restored.

The ring of changes cannot serve for that: it lacks a value that was written long ago and deleted today, and any writer
can flush it. Here every write leaves a ``Version`` for each of its keys. A version names the revisions at which its
value was written and replaced, so it stays correct whichever others are dropped. Only the statement that a key did
*not* exist depends on completeness, which ``keys.gaps`` tracks.

Versions never cause a write to be refused. Those beyond the budget are dropped at the end of the log entry.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from artemis import formats
from artemis.attribution import actor_size
from artemis.auth.actor import Actor
from artemis.keys.gaps import Gaps
from artemis.keys.model import RECEIPTS, DeleteKey, KeyEntry, KeysChanged, StoreKey
from artemis.keys.part import KeyLedger, Keys
from artemis.keys.version_table import VERSION_BYTES, Version, VersionTable, Withheld, Write
from artemis.outcomes import Configured, KeyPurged, KeysReverted, Outcome, Refused
from artemis.ownership import ObjectRef, Ownership
from artemis.part import Command, Part, Section, SectionReader, State
from artemis.sorted_names import common_prefix

# These bounds are part of the log format.
UNDO_KEYS_MAX = 20_000
"""A write of more keys gets no versions, because an undo has to fit into one iteration of the event loop."""
ENTRY_VERSIONS_MAX = 60_000
"""Bounds the work of a log entry with several large deletions. The default budget would hardly hold more."""
_SMALL_WRITE_KEYS = 128
"""Writes up to this size get their versions in any entry."""
PURGE_VERSIONS_MAX = 80_000
"""Versions below a prefix that one purge may visit. The default budget holds fewer."""
_WRITE_BYTES = 750
"""The memory that a ``Write`` takes, plus ``_SLOT_BYTES`` for each version that it ever had."""
_SLOT_BYTES = 32
_RESTORES_MAX = 100

_SESSIONS_ACCOUNT = "/sessions"
"""Pays for the writes of keys that sessions own, so that the turnover of locks displaces no earlier value."""

Missing = Literal[Withheld, "dropped", "restored"]
"""Why a past value is unknown. ``restored``: the revision came after the backup from which the cluster was restored."""
Obstacle = Literal[Withheld, "changed"]
"""Why an undo cannot revert a key."""


class KeyVersionSettings(
    msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """The retention of versions. Replicated, and a setting of the node as well."""

    key_versions_bytes: Annotated[
        int,
        Meta(ge=0, le=1 << 28),
        "Memory for the earlier values of keys. 0 drops them all. A change on one member applies to the whole cluster.",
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
        """Whether the undo concerns a key. Receipts are the bridge's own bookkeeping, and stay as they are."""
        return key.startswith(self.prefix) and not key.startswith(RECEIPTS)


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


def reversal(version: Version) -> StoreKey | DeleteKey:
    """The operation that restores a version."""
    entry = version.replaced
    if entry is None:
        return DeleteKey(version.key)
    return StoreKey(entry.key, entry.value, entry.flags, None, entry.lock_index)


class KeyVersions(Part):
    """The part that holds the versions of keys. Its public attributes are read only."""

    name = "key-versions"
    since_format = 9
    commands = (SetKeyVersions, UndoKeys, PurgeKey)

    def __init__(self, state: State) -> None:
        self._keys = state.part(Keys)
        self._ownership = state.part(Ownership)
        self.settings = KeyVersionSettings()
        self.table = VersionTable()
        self._entry_versions = 0
        """Versions that the current entry has made. 0 between entries."""
        self._has_begun = False
        """Whether an entry was applied in a format that has versions."""
        self._restores: list[tuple[int, int]] = []
        """For each restore, the last revision of the backup and the first of the new cluster."""

    # Queries

    @property
    def is_enabled(self) -> bool:
        return self._has_begun and self.settings.key_versions_bytes > 0

    def entry_at(self, key: str, revision: int) -> KeyEntry | Missing | None:
        """The entry that a key had at a revision, None if it did not exist, or why that is unknown."""
        if any(last < revision < first for last, first in self._restores):
            return "restored"
        # The first later write has replaced the wanted entry, unless one in between is missing.
        entry, withheld = self._keys.by_name.get(key), None
        for version in self.table.by_key.get(key, ()):
            if version.revision == revision and version.written_bytes is None:
                return None
            if version.revision > revision:
                entry, withheld = version.replaced, version.withheld
                if entry is None and version.revision == revision + 1:
                    return None
                break
        if entry is not None and entry.revision <= revision:
            return withheld or entry
        if self._has_begun and self.table.gaps.of_key(key).revision <= revision:
            return None
        return "dropped"

    def obstacle(self, version: Version) -> Obstacle | None:
        """Why a version cannot be restored by an undo now, or None."""
        current = self._keys.by_name.get(version.key)
        if current is None:
            newest = self.table.by_key.get(version.key, (version,))[-1]
            if version.written_bytes is not None or newest.revision != version.revision:
                return "changed"
        elif current.revision != version.revision:
            return "changed"
        elif current.session_id is not None:
            return "session"
        return version.withheld

    def version_of(self, write: KeyEntry | str, replaced: KeyEntry | None, revision: int, position: int) -> Version:
        """The version that an element of ``KeysChanged.writes`` leaves."""
        key, written_bytes = (write, None) if isinstance(write, str) else (write.key, len(write.value))
        size = VERSION_BYTES + len(key.encode())
        if replaced is None:
            return Version(key, revision, position, written_bytes, None, None, size)
        withheld: Withheld
        if replaced.session_id is not None:
            withheld = "session"
        elif key.startswith(RECEIPTS):
            withheld = "receipt"
        elif self._ownership.origins and self._is_from_variable(key):
            withheld = "variable"
        else:
            return Version(key, revision, position, written_bytes, replaced, None, size + len(replaced.value))
        return Version(key, revision, position, written_bytes, replaced.without_value(), withheld, size)

    def _is_from_variable(self, key: str) -> bool:
        # An apply records origins after it has written its keys, so this is the origin of the replaced value.
        origin = self._ownership.origins.get(ObjectRef("key", name=key))
        return origin is not None and bool(origin.variables)

    def would_retain(self, versions: Sequence[Version], actor: Actor | None, address: str | None) -> bool:
        """Whether the budget has room for the versions of one write."""
        size = _write_size(len(versions), actor) + sum([each.size for each in versions])
        return self.table.has_room(_account(actor, address, versions[0].key), size, self.settings.key_versions_bytes)

    # Recording

    def on_keys_written(self, change: KeysChanged, replaced: Sequence[KeyEntry | None], state: State) -> None:
        if state.log_format < self.since_format:
            return
        table, writes, budget = self.table, change.writes, self.settings.key_versions_bytes
        if not budget:
            table.gaps.add_prefix("", (change.revision, change.at_ms))
            return
        is_entry_full = len(writes) > _SMALL_WRITE_KEYS and self._entry_versions + len(writes) > ENTRY_VERSIONS_MAX
        if len(writes) > UNDO_KEYS_MAX or is_entry_full:
            self._note_too_large(change, state)
            return
        self._entry_versions += len(writes)

        # A transaction may write a key twice. The net effect counts: what it found first, and what it wrote last.
        found: dict[str, KeyEntry | None] = {}
        versions: dict[str, Version] = {}
        only_sessions = True
        for position, written in enumerate(writes):
            key, session_id = (written, None) if isinstance(written, str) else (written.key, written.session_id)
            before = found.setdefault(key, replaced[position])
            if before is None and isinstance(written, str):
                del versions[key]
                continue
            versions[key] = self.version_of(written, before, change.revision, position)
            if (session_id if before is None else before.session_id) is None:
                only_sessions = False
        if not versions:
            return

        account = _SESSIONS_ACCOUNT if only_sessions else _account(change.actor, change.address, next(iter(versions)))
        size = total = _write_size(len(versions), change.actor)
        for version in versions.values():
            total += version.size
        if not table.has_room(account, total, budget):
            self._note_too_large(change, state)
            return
        write = _new_write(change, account, len(versions), size, state)
        table.add_write(write)
        for version in versions.values():
            table.add(write, version)

    def _note_too_large(self, change: KeysChanged, state: State) -> None:
        """Record a write without its versions, so that an undo can say why it fails."""
        names = [each if isinstance(each, str) else each.key for each in change.writes]
        self.table.gaps.add_prefix(common_prefix(min(names), max(names)), (change.revision, change.at_ms))
        account = _account(change.actor, change.address, names[0])
        size = _write_size(0, change.actor)
        self.table.add_write(_new_write(change, account, len(names), size, state))

    def advance(self, state: State) -> None:
        table = self.table
        state.work += self._entry_versions
        self._entry_versions = 0
        if not self._has_begun and state.log_format >= self.since_format:
            self._has_begun = True
            if state.revision_before_entry:
                table.gaps.add_prefix("", (state.revision_before_entry, state.at_ms))
        # Not ``enters_format``, because a restore changes the format without an entry.
        if table.aging_since_ms is None and state.log_format >= formats.RETENTION_ON_LEASE_CLOCK:
            table.use_lease_clock(state.clock_ms)
        if table.writes:
            state.work += table.expire(state.clock_ms, state.at_ms)
            if table.size_bytes > self.settings.key_versions_bytes:
                state.work += table.shrink(self.settings.key_versions_bytes)
            table.gaps.compact()

    def has_work(self, clock_ms: int) -> bool:
        return self.table.size_bytes > self.settings.key_versions_bytes

    def needs_clock(self) -> bool:
        # Versions must also expire in an idle cluster.
        return bool(self.table.writes)

    # Commands

    def execute(self, command: SetKeyVersions | UndoKeys | PurgeKey, state: State) -> Outcome:
        match command:
            case SetKeyVersions():
                self.settings = command.settings
                return Configured(state.revision)
            case UndoKeys():
                return self._undo(command, state)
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
        exists = any(map(command.covers, self._keys.names.with_prefix(command.key, most=1)))
        return KeyPurged(state.revision, len(erased), exists)

    def _undo(self, command: UndoKeys, state: State) -> KeysReverted | Refused:
        write = self.table.writes.get(command.revision)
        if write is None:
            return Refused(state.revision, "conflict")
        state.work += len(write.versions)
        versions = [write.versions[key] for key in sorted(write.versions) if command.covers(key)]
        operations = [reversal(each) for each in versions if self.obstacle(each) is None]
        skipped = len(versions) - len(operations) + write.key_count - len(write.versions)
        if not operations or (skipped and not command.partial):
            return Refused(state.revision, "conflict")
        puts = [each for each in operations if isinstance(each, StoreKey)]
        deletions = [each.key for each in operations if isinstance(each, DeleteKey)]
        if exceeds_quota(operations, state):
            return Refused(state.revision, "key-quota")
        self._keys.write_many(puts, deletions, state)
        return KeysReverted(state.revision, len(puts), len(deletions), skipped)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        table = self.table
        totals = table.checksum, table.size_bytes, table.version_count, len(table.writes), len(table.gaps.by_prefix)
        if state.log_format >= formats.RETENTION_ON_LEASE_CLOCK:
            return {"key-versions": (self.settings, *totals, table.aging_since_ms)}
        return {"key-versions": (self.settings, *totals)}

    def freeze(self, state: State) -> Section:
        table = self.table
        counts = len(table.writes), table.version_count, len(table.gaps.by_prefix)
        head = self.settings, self._has_begun, self._restores.copy(), *counts
        has_lease_times = state.log_format >= formats.RETENTION_ON_LEASE_CLOCK
        heads = [head, (table.aging_since_ms,)] if has_lease_times else [head]
        writes = (_write_row(write, with_lease_time=has_lease_times) for write in list(table.writes.values()))
        versions = chain.from_iterable(list(table.by_key.values()))
        return Section(chain(heads, writes, versions, sorted(table.gaps.by_prefix.items())))

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(tuple[KeyVersionSettings, bool, list[tuple[int, int]], int, int, int])
        self.settings, self._has_begun, self._restores, write_count, version_count, gap_count = head
        table = self.table
        has_lease_times = state.log_format >= formats.RETENTION_ON_LEASE_CLOCK
        if has_lease_times:
            (aging_since_ms,) = reader.row(tuple[int | None])
            if aging_since_ms is not None:
                table.use_lease_clock(aging_since_ms)
        for _ in range(write_count):
            if has_lease_times:
                row = reader.row(tuple[int, int, str | None, Actor | None, str, int, int, int])
                table.add_write(Write(*row[:-1], {}, clock_ms=row[-1]))
            else:
                fields = reader.row(tuple[int, int, str | None, Actor | None, str, int, int])
                table.add_write(Write(*fields, {}))
        for _ in range(version_count):
            version = reader.row(Version)
            if version.revision not in table.writes:
                raise ValueError(f"has a version of revision {version.revision} without its write")
            table.add(table.writes[version.revision], version)
        table.gaps = Gaps([reader.row(tuple[str, tuple[int, int]]) for _ in range(gap_count)])

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._restores = [*self._restores, (state.revision_before_entry, state.revision)][-_RESTORES_MAX:]

    def on_first_entry(self, state: State) -> None:
        if self._restores:
            self._restores[-1] = self._restores[-1][0], state.revision


def exceeds_quota(operations: Sequence[StoreKey | DeleteKey], state: State) -> bool:
    """Whether the quota of keys refuses the operations of an undo."""
    stored = state.part(Keys).by_name
    replaced = [stored[each.key] for each in operations if each.key in stored]
    return not KeyLedger.fits([each for each in operations if isinstance(each, StoreKey)], replaced, state)


def _new_write(change: KeysChanged, account: str, key_count: int, size: int, state: State) -> Write:
    # Older snapshots lack the lease time, so a member that replays the log must not know it either.
    clock_ms = state.clock_ms if state.log_format >= formats.RETENTION_ON_LEASE_CLOCK else 0
    return Write(change.revision, change.at_ms, change.address, change.actor, account, key_count, size, {}, clock_ms)


def _write_row(write: Write, *, with_lease_time: bool) -> object:
    fields = write.revision, write.at_ms, write.address, write.actor, write.account, write.key_count, write.size
    return (*fields, write.clock_ms) if with_lease_time else fields


def _write_size(version_count: int, actor: Actor | None) -> int:
    return _WRITE_BYTES + _SLOT_BYTES * version_count + actor_size(actor)


def _account(actor: Actor | None, address: str | None, key: str) -> str:
    """Who pays for a write: its token. Clients without one may share a proxy, so their top folder counts too."""
    if actor is not None:
        return actor.token
    return f"{address} {key[: key.find('/', 1, 64) + 1]}"

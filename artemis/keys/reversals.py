"""Plans the two ways to revert keys: the undo of one write, and the restore of a prefix to one revision.

A plan changes nothing. The state machine builds a plan when it applies the command, and a node makes one for a dry run,
and to explain a refusal.

A *version* records the entry that one write replaced in one key. A *gap* records that a version of a key, or of some
key under a prefix, was not retained.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Literal

from artemis.keys.gaps import BEGINNING, GapIndex, Moment
from artemis.keys.model import RECEIPTS, KeyEntry, StoreKey
from artemis.keys.part import KeyLedger, Keys, charge_keys
from artemis.keys.past import PastKeys, Unknown, same_content
from artemis.keys.version_table import Version, VersionTable, Write
from artemis.outcomes import RefusalReason
from artemis.part import State
from artemis.teams.accounts import Growth

# Part of the log format.
RESTORE_VISITS_MAX = 80_000
"""Maximum number of keys that one restore may compare with their content at the target revision. The default memory
budget holds fewer versions."""
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
"""The flags that Consul clients set on the key that lists a semaphore's holders. Reverting that key would evict
holders."""

_BATCH_SIZE = 500
_SCAN_BATCH_SIZE = 10_000

Obstacle = Literal[Unknown, "changed"]
"""Why a key cannot be reverted."""


class Reversal:
    """The operations that return some keys to their content at an earlier revision. ``prepare`` fills it."""

    def __init__(self, keys: Keys, table: VersionTable, revision: int) -> None:
        self._keys = keys
        self._table = table
        self._target = PastKeys(keys.by_name, table, revision)
        self.puts: list[StoreKey] = []
        self.deletions: list[str] = []
        self.skipped: dict[str, Obstacle] = {}
        self.sources: list[Version] = []
        """The versions from which the puts take their values."""

    def prepare(self) -> Iterator[None]:
        """Visit the keys in order. Yields every few milliseconds, so that a node can do other work in between."""
        raise NotImplementedError

    @property
    def operation_count(self) -> int:
        return len(self.puts) + len(self.deletions)

    def changed_keys(self) -> list[str]:
        return [*(put.key for put in self.puts), *self.deletions]

    def refusal(self, state: State) -> RefusalReason | None:
        """Why the quota or the share of a team refuses the operations, or None."""
        replaced = list(filter(None, map(self._keys.by_name.get, self.changed_keys())))
        if not KeyLedger.fits([*self.puts], replaced, state):
            return "key-quota"
        if state.accounts is None:
            return None
        growth = Growth(state.accounts)
        charge_keys(growth, self.puts, replaced)
        return growth.refusal()

    def _add(self, key: str, target: KeyEntry | Obstacle | None, source: Version | None = None) -> None:
        if isinstance(target, str):
            self.skipped[key] = target
        elif target is None:
            self.deletions.append(key)
        else:
            self.puts.append(StoreKey(target.key, target.value, target.flags, None, target.lock_index))
            if source is not None:
                self.sources.append(source)


class Undo(Reversal):
    """Reverts the keys of one write that ``selects`` accepts.

    ``by_content``: a later write is a conflict only if the key's content now differs from what ``write`` stored.
    """

    def __init__(
        self, keys: Keys, table: VersionTable, write: Write, selects: Callable[[str], bool], *, by_content: bool
    ) -> None:
        super().__init__(keys, table, write.revision - 1)
        self._written = PastKeys(keys.by_name, table, write.revision)
        self._by_content = by_content
        self._versions = write.versions.copy()
        self.selected = sorted(filter(selects, write.versions))
        self.dropped = table.dropped_changes(write)
        """Number of keys that the write changed but whose versions were dropped. Their names are no longer known."""

    def prepare(self) -> Iterator[None]:
        for batch in _batches(self.selected, _BATCH_SIZE):
            for key in batch:
                current = self._keys.by_name.get(key)
                if self._has_changed(self._versions[key], current):
                    self._add(key, "changed")
                elif current is not None and current.session_id is not None:
                    self._add(key, "session")
                else:
                    self._add(key, *self._target.find(key))
            yield

    def _has_changed(self, version: Version, current: KeyEntry | None) -> bool:
        if current is None:
            newest = self._table.by_key.get(version.key, (version,))[-1]
            return version.written_bytes is not None or not (self._by_content or newest.revision == version.revision)
        if current.revision == version.revision:
            return False
        if not self._by_content:
            return True
        written, _ = self._written.find(version.key)
        return isinstance(written, str) or not same_content(written, current)


class Restore(Reversal):
    """Reverts all keys under a prefix to a revision, except the bookkeeping keys of ``artemis bridge``.

    Keys that a session owns now, or owned at that revision, are skipped. If a key is skipped for any other reason, or
    ``gap`` is set, the restore is impossible. One such reason is that the key has changed after ``unchanged_since``.
    """

    def __init__(
        self,
        keys: Keys,
        table: VersionTable,
        prefix: str,
        revision: int,
        operations_max: int,
        unchanged_since: int | None = None,
    ) -> None:
        super().__init__(keys, table, revision)
        self._previewed = None if unchanged_since is None else PastKeys(keys.by_name, table, unchanged_since)
        self._prefix = prefix
        self._operations_max = operations_max
        self._candidates: list[str] = []
        self.revision = revision
        self.is_too_large = False
        """If set, the plan is incomplete."""
        self.gap = BEGINNING
        """The latest gap after the target revision that covers a whole prefix. It is unknown which keys existed under
        that prefix before the gap."""

    @property
    def is_complete(self) -> bool:
        """Whether every version that the restore needs is retained."""
        return self.gap == BEGINNING and all(reason == "session" for reason in self.skipped.values())

    def prepare(self) -> Iterator[None]:
        yield from self._select()
        if self.is_too_large:
            return
        content_gaps = GapIndex([self._table.gaps], self.revision)
        for batch in _batches(self._candidates, _BATCH_SIZE):
            for key in batch:
                current = self._keys.by_name.get(key)
                if _belongs_to_sessions(current):
                    self._add(key, "session")
                    continue
                target, source = self._target.find(key)
                if not isinstance(target, str):
                    if not same_content(target, current):
                        self._add(key, "changed" if self._has_changed(key, current) else target, source)
                elif target != "dropped" or content_gaps.covers(key) or self._may_have_had_value(key):
                    self._add(key, target)
            if self.operation_count > self._operations_max:
                self.is_too_large = True
                return
            yield

    def _has_changed(self, key: str, current: KeyEntry | None) -> bool:
        if self._previewed is None:
            return False
        previewed, _ = self._previewed.find(key)
        return isinstance(previewed, str) or not same_content(previewed, current)

    def _select(self) -> Iterator[None]:
        """Find the keys that sessions hold, and all whose content may differ from that at the revision."""
        prefix, revision, by_key, stored = self._prefix, self.revision, self._table.by_key, self._keys.by_name
        found: set[str] = set()
        for name, is_key, gap in self._table.gaps.overlapping(prefix):
            if gap.revision > revision and not name.startswith(RECEIPTS):
                if is_key:
                    found.add(name)
                else:
                    self.gap = max(self.gap, gap)
        for batch in _batches(self._keys.names.with_prefix(prefix), _SCAN_BATCH_SIZE):
            entries = filter(None, map(stored.get, batch))
            found.update([each.key for each in entries if each.revision > revision or each.session_id is not None])
            yield
        for batch in _batches(list(by_key), _SCAN_BATCH_SIZE):
            below = [key for key in batch if key.startswith(prefix) and key in by_key]
            found.update([key for key in below if by_key[key][-1].revision > revision])
            yield
        self.is_too_large = len(found) > RESTORE_VISITS_MAX
        if not self.is_too_large:
            self._candidates = sorted([key for key in found if not key.startswith(RECEIPTS)])

    def _may_have_had_value(self, key: str) -> bool:
        """Whether a restore may have to write a key whose only dropped versions date from when a session owned it.

        If False, the key was absent or session-owned at the target revision, and is absent now.
        """
        return key in self._keys.by_name or any(
            version.revision > self.revision and version.replaced is not None and version.withheld != "session"
            for version in self._table.by_key.get(key, ())
        )

    def limits(self) -> Iterator[Moment]:
        """Yield ``gap``, and for each candidate key the moment of its latest missing version or value.

        The maximum is the earliest point to which a complete restore is possible.
        """
        table = self._table
        yield self.gap
        session_gaps = list(table.session_gaps.overlapping(self._prefix))
        merged_session_gap = max([gap for _, is_key, gap in session_gaps if not is_key], default=BEGINNING)
        for key in self._candidates:
            if _belongs_to_sessions(self._keys.by_name.get(key)):
                continue
            moments = [table.gaps.of_name(key)]
            if self._may_have_had_value(key):
                moments += merged_session_gap, table.session_gaps.of_name(key)
            for version in table.by_key.get(key, ()):
                if version.withheld in ("variable", "purged"):
                    moments.append(Moment(version.revision, table.writes[version.revision].at_ms))
            yield max(moments)


def _belongs_to_sessions(entry: KeyEntry | None) -> bool:
    return entry is not None and (entry.session_id is not None or entry.flags == SEMAPHORE_FLAGS)


def _batches(names: Sequence[str], size: int) -> Iterator[Sequence[str]]:
    return (names[start : start + size] for start in range(0, len(names), size))

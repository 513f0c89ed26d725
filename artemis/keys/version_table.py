"""The retained versions of keys, indexed by key, by revision and by the account that pays for them.

An *account* identifies a writer, usually by its token. When the memory budget is exceeded, the largest account loses
its oldest writes. An *identical put*, or repeat, stores what the key already had. A *gap* records that a version of a
key, or of some key under a prefix, was not retained.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from heapq import heapify, heappop, heappush
from operator import attrgetter
from typing import Literal

import msgspec

from artemis.access.actor import Actor
from artemis.keys import gaps
from artemis.keys.gaps import Gaps
from artemis.keys.model import KeyEntry

# These bounds are part of the log format.
VERSIONS_PER_KEY = 10
"""Maximum number of content changes retained per key. An identical put is retained only while it is among the key's
last ``VERSIONS_PER_KEY`` writes."""
RETENTION_DAYS = 7
RETENTION_MS = RETENTION_DAYS * 86_400_000
DROPS_MAX = 20_000
"""A log entry stops dropping writes once it has dropped this many rows. The next entry continues."""
SERIES_MS = 3_600_000
"""``drop_undone`` treats writes of one account within this time as parts of one bulk change, such as an import."""
VERSION_BYTES = 400
"""The memory that a version takes in addition to its key and value."""

SESSIONS_ACCOUNT = "/sessions"
"""The account for writes of session-owned keys. It is separate so that lock churn does not evict other versions."""

_is_repeat = attrgetter("is_repeat")

Withheld = Literal["session", "receipt", "variable", "purged"]
"""Why a version lacks its value: a session owned the key, the key is bookkeeping of ``artemis bridge``, ``artemis
apply`` took the value from an environment variable, or the key was purged."""


class Version(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What the write at ``revision`` replaced in one key."""

    key: str
    revision: int
    position: int
    """The index in ``KeysChanged.writes``, which orders the history."""
    written_bytes: int | None
    """Size of the new value. None for a deletion."""
    replaced: KeyEntry | None
    """None if the write created the key."""
    withheld: Withheld | None
    size: int
    """Bytes that count towards the budget."""
    value_at: int = 0
    """A later revision at which the key had the replaced content again. If set, ``replaced`` lacks its value."""
    is_repeat: bool = False
    """Whether the write was an identical put. Like ``value_at``, it exists from log format 10 on."""

    @property
    def is_purgeable(self) -> bool:
        """Whether a purge must erase this version's value.

        False for an identical put, whose value is stored elsewhere.
        """
        return self.replaced is not None and self.withheld is None and not self.is_repeat


class Write(msgspec.Struct, frozen=True, gc=False):
    """One revision that changed keys."""

    revision: int
    at_ms: int
    address: str | None
    actor: Actor | None
    account: str
    key_count: int
    size: int
    """Bytes that count towards the budget, without those of the versions."""
    versions: dict[str, Version]
    """The retained versions by key, in no defined order. Empty only if the write was too large to retain."""
    clock_ms: int = 0
    """Lease-clock time of the write. 0 before log format 10."""
    repeat_count: int = 0
    """How many of its keys got an identical put. 0 before log format 10."""


class _Account:
    __slots__ = ("size_bytes", "writes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.writes = OrderedDict[int, Write]()


def low_watermark(budget: int) -> int:
    """The size to which a full table shrinks. It is below the budget, so that most writes need not run ``shrink``."""
    return budget - budget // 64


class VersionTable:
    """The versions and their totals. The public attributes are read only."""

    def __init__(self) -> None:
        self.by_key: dict[str, tuple[Version, ...]] = {}
        """The oldest first. Tuples, so that a snapshot needs only a shallow copy."""
        self.writes = OrderedDict[int, Write]()
        """By revision, the oldest first."""
        self._accounts: dict[str, _Account] = {}
        self._repeats: dict[int, int] = {}
        """By revision, the number of retained identical puts."""
        self.gaps = Gaps()
        """Gaps for dropped versions, except those in ``session_gaps`` and ``repeat_gaps``. Before log format 10, all
        gaps."""
        self.session_gaps = Gaps()
        """Gaps for session-owned keys. Their versions stored no value, so most of these gaps do not prevent a
        restore."""
        self.repeat_gaps = Gaps()
        """Gaps for identical puts. They make a key's history listing incomplete, but lose no content."""
        self.size_bytes = 0
        self.version_count = 0
        self.checksum = 0
        self.aging_since_ms: int | None = None
        """The lease-clock time at which retention switched from the wall clock to the lease clock, or None. Once it is
        set, gaps also follow the rules of log format 10."""

    def has_room(self, account: str, size: int, budget: int) -> bool:
        """Whether a new write of ``size`` bytes would survive ``shrink``, which evicts from larger accounts first."""
        target = low_watermark(budget)
        if self.size_bytes + size <= budget or size <= budget - target:
            return True
        others = sum([min(each.size_bytes, size) for name, each in self._accounts.items() if name != account])
        return others + size <= target

    def dropped_changes(self, write: Write) -> int:
        """The number of keys that a write has changed, and whose versions are gone."""
        retained = len(write.versions) - self._repeats.get(write.revision, 0)
        return write.key_count - write.repeat_count - retained

    def add_write(self, write: Write) -> None:
        """Add a write that is newer than all others. Its versions are added afterwards."""
        account = self._accounts.get(write.account)
        if account is None:
            account = self._accounts[write.account] = _Account()
        self.writes[write.revision] = account.writes[write.revision] = write
        self.checksum += write.clock_ms % 2**32
        account.size_bytes += write.size
        self.size_bytes += write.size

    def add(self, write: Write, added: Collection[Version]) -> None:
        """Add the newest versions of some keys, and drop those beyond ``VERSIONS_PER_KEY``."""
        size = repeat_count = 0
        for version in added:
            key = version.key
            versions = self.by_key.get(key, ())
            if len(versions) >= VERSIONS_PER_KEY:
                leaving = versions[-VERSIONS_PER_KEY]  # will no longer be among the last writes
                if leaving.is_repeat:
                    self._drop_version(self.writes[leaving.revision], key)
                    later = versions[1 - VERSIONS_PER_KEY :]
                    versions = later if leaving is versions[0] else versions[:-VERSIONS_PER_KEY] + later
                if not version.is_repeat:
                    change_count = len(versions) - sum(map(_is_repeat, versions)) if self._repeats else len(versions)
                    # ``versions[0]`` is a content change: an identical put that old has already been dropped.
                    if change_count >= VERSIONS_PER_KEY:
                        self._drop_version(self.writes[versions[0].revision], key)
                        versions = versions[1:]
            self.by_key[key] = (*versions, version)
            write.versions[key] = version
            size += version.size
            repeat_count += version.is_repeat
            if version.replaced is not None:
                self.checksum += version.replaced.checksum
        # The same bookkeeping as ``_count``, done once for all added versions.
        self._accounts[write.account].size_bytes += size
        self.size_bytes += size
        self.version_count += len(added)
        if repeat_count:
            self._repeats[write.revision] = self._repeats.get(write.revision, 0) + repeat_count

    def purge(self, key: str) -> set[tuple[str, int]]:
        """Erase the values in the versions of a key. Returns the key and revision of each."""
        erased = set()
        for version in self.by_key.get(key, ()):
            if version.replaced is not None and version.is_purgeable:
                erased.add((key, version.replaced.revision))
                self._remove_value(version, "purged", 0)
        return erased

    def share_value(self, version: Version, revision: int) -> None:
        """Free a version's value, and refer instead to the write at ``revision``, which stores the same value again."""
        self._remove_value(version, None, revision)

    def _remove_value(self, version: Version, withheld: Withheld | None, value_at: int) -> None:
        assert version.replaced is not None
        key, write = version.key, self.writes[version.revision]
        size = version.size - len(version.replaced.value)
        replaced = version.replaced.without_value()
        light = msgspec.structs.replace(version, replaced=replaced, withheld=withheld, size=size, value_at=value_at)
        self._count(write, version, -1)
        self._count(write, light, 1)
        write.versions[key] = light
        self.by_key[key] = tuple([light if each is version else each for each in self.by_key[key]])

    def use_lease_clock(self, clock_ms: int) -> None:
        """Measure retention on the lease clock from now on.

        Existing writes have only wall times, so they restart at age 0.
        """
        self.aging_since_ms = clock_ms

    def expire(self, clock_ms: int, at_ms: int) -> int:
        """Drop the writes that are older than ``RETENTION_MS``. Returns the number of dropped rows.

        The wall clock ``at_ms`` counts only until ``use_lease_clock`` is called.
        """
        dropped = 0
        while self.writes and dropped < DROPS_MAX:
            oldest = next(iter(self.writes.values()))
            if self.aging_since_ms is None:
                age_ms = at_ms - oldest.at_ms
            else:
                age_ms = clock_ms - max(oldest.clock_ms, self.aging_since_ms)
            if age_ms < RETENTION_MS:
                break
            dropped += self._drop_write(oldest)
        return dropped

    def shrink(self, budget: int) -> int:
        """Make room: drop identical puts, then the oldest write of the largest account. Returns the rows dropped."""
        target = low_watermark(budget)
        dropped = 0
        for revision in sorted(self._repeats):
            if self.size_bytes <= target or dropped >= DROPS_MAX:
                return dropped
            write = self.writes[revision]
            dropped += 1 + len(write.versions)
            self._drop_versions(write, [key for key, version in write.versions.items() if version.is_repeat])
        largest_first = [(-account.size_bytes, name) for name, account in self._accounts.items()]
        heapify(largest_first)
        while self.size_bytes > target and dropped < DROPS_MAX:
            _, name = heappop(largest_first)
            account = self._accounts[name]
            dropped += self._drop_write(next(iter(account.writes.values())))
            if account.writes:
                heappush(largest_first, (-account.size_bytes, name))
        return dropped

    def drop_undone(self, write: Write, budget: int) -> int:
        """Drop a write that was just undone, if ``shrink`` would otherwise evict a slightly older write of its account.

        The two writes may belong to one faulty bulk change, whose older writes still have to be undone. Returns the
        number of dropped rows.
        """
        if self.size_bytes <= budget or write.revision not in self.writes:
            return 0
        account = self._accounts[write.account]
        is_largest = all(account.size_bytes >= other.size_bytes for other in self._accounts.values())
        is_recent = write.clock_ms - next(iter(account.writes.values())).clock_ms < SERIES_MS
        return self._drop_write(write) if is_largest and is_recent else 0

    def compact_gaps(self) -> None:
        for each in self.gaps, self.session_gaps, self.repeat_gaps:
            if len(each.by_prefix) > gaps.GAPS_MAX:
                each.compact(spare_recent=self.aging_since_ms is not None)

    def _drop_write(self, write: Write) -> int:
        keys = list(write.versions)
        self._drop_versions(write, keys)
        if not keys:
            self._remove_write(write)
        return 1 + len(keys)

    def _drop_versions(self, write: Write, keys: list[str]) -> None:
        for key in keys:
            versions = self.by_key[key]
            if len(versions) == 1:
                del self.by_key[key]
            else:
                self.by_key[key] = tuple([each for each in versions if each.revision != write.revision])
            self._drop_version(write, key)

    def _drop_version(self, write: Write, key: str) -> None:
        """Drop a version and record its gap. Drop the write too if it is now empty. The caller updates ``by_key``."""
        version = write.versions.pop(key)
        self._count(write, version, -1)
        recorded = self.gaps
        if version.is_repeat:
            recorded = self.repeat_gaps
            if remaining := self._repeats[write.revision] - 1:
                self._repeats[write.revision] = remaining
            else:
                del self._repeats[write.revision]
        elif (version.withheld == "session" or write.account == SESSIONS_ACCOUNT) and self.aging_since_ms is not None:
            recorded = self.session_gaps
        recorded.add_key(key, (write.revision, write.at_ms))
        if not write.versions:
            self._remove_write(write)

    def _remove_write(self, write: Write) -> None:
        account = self._accounts[write.account]
        del self.writes[write.revision], account.writes[write.revision]
        self.checksum -= write.clock_ms % 2**32
        account.size_bytes -= write.size
        self.size_bytes -= write.size
        if not account.writes:
            del self._accounts[write.account]

    def _count(self, write: Write, version: Version, sign: int) -> None:
        size = sign * version.size
        self._accounts[write.account].size_bytes += size
        self.size_bytes += size
        self.version_count += sign
        if (replaced := version.replaced) is not None:
            self.checksum += sign * replaced.checksum

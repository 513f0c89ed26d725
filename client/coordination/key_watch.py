"""The cursor that reads a prefix of keys as of one revision, and watches its changes. No IO."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import Struct

from artemis.client.connection.actions import HttpResponse
from artemis.client.connection.call import Call, is_other_cluster
from artemis.client.connection.cursor import ReadReason, RevisionCursor, WatchRequest
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.responses import Accepted, Compacted, ParseResult, make_plain_parser, parse_provenance
from artemis.client.coordination import calls
from artemis.client.errors import Refused
from artemis.client.results import WatchInterrupted
from artemis.errors import Unavailable

SNAPSHOT_ATTEMPTS = 3


class KeyEntry(Struct, frozen=True):
    """A key and its value. ``revision`` is that of the last write, and ``session`` the ID of its owner, if any."""

    key: str
    value: bytes
    revision: int
    create_revision: int
    """Revision of the write that created the key."""
    flags: int = 0
    """A 64-bit number that the writer stored with the key."""
    session: str | None = None

    def __repr__(self) -> str:
        # Values are confidential, and representations end up in logs.
        return f"KeyEntry(key={self.key!r}, value=<{len(self.value)} bytes>, revision={self.revision})"


class KeyChange(Struct, frozen=True):
    """One write of a key. ``entry`` is None if the key was deleted."""

    key: str
    revision: int
    entry: KeyEntry | None = None


class KeyChanges(Struct, frozen=True):
    """The changes up to ``revision``, in order. A transaction is never split. Empty if nothing has changed."""

    revision: int
    changes: tuple[KeyChange, ...] = ()


@dataclass(frozen=True, slots=True)
class KeyState:
    """All keys with a prefix as of ``revision``, sorted by key. It replaces whatever the watcher knew.

    ``because`` is as in ``WatchState``.
    """

    revision: int
    entries: tuple[KeyEntry, ...]
    because: Literal["start", "compacted", "rebuilt"] = field(default="start", compare=False)


KeyEvent = KeyState | KeyChanges | WatchInterrupted


class _Page(Struct):
    revision: int
    entries: list[KeyEntry]
    more: bool = False
    next: str | None = None


_parse_page = make_plain_parser(_Page)
_parse_batch = make_plain_parser(KeyChanges)


def _parse_changes(raw: HttpResponse, node: str) -> ParseResult[KeyChanges | Compacted]:
    result = _parse_batch(raw, node)
    if isinstance(result, Refused) and result.code == calls.COMPACTED:
        return Accepted(Compacted(), parse_provenance(raw, node))
    return result


class _Snapshot:
    """The read of all keys with a prefix, while it is in progress.

    Its pages have different revisions. Replaying what happened since the first page brings them all to one revision.
    """

    def __init__(self, attempt: int = 1) -> None:
        self.attempt = attempt
        self.entries: dict[str, KeyEntry] = {}
        self.cluster_id: str | None = None
        self.last_page: _Page | None = None
        self.revision = 0
        """The revision up to which ``entries`` has every change: the first page's, until changes are replayed."""

    @property
    def has_all_pages(self) -> bool:
        return self.last_page is not None and not self.last_page.more

    @property
    def is_complete(self) -> bool:
        return self.last_page is not None and self.has_all_pages and self.revision >= self.last_page.revision

    def add(self, result: _Page | KeyChanges) -> None:
        if isinstance(result, KeyChanges):
            apply_changes(self.entries, result.changes)
            self.revision = result.revision
            return
        self.entries.update((entry.key, entry) for entry in result.entries)
        if self.last_page is None:
            self.revision = result.revision
        self.last_page = result


class KeyCursor(RevisionCursor[KeyState | KeyChanges]):
    """Watches the keys that begin with a prefix."""

    def __init__(self, factory: CallFactory, prefix: str, since: int | None) -> None:
        """Raises ``InvalidInput``."""
        calls.require_text("prefix", prefix)
        super().__init__(factory, since)
        self._prefix = prefix
        self._snapshot = _Snapshot()

    def restart(self, now: float) -> None:
        super().restart(now)
        self._snapshot = _Snapshot()

    def on_error(self, request: WatchRequest, error: Exception, now: float) -> bool:
        self._snapshot = _Snapshot()
        return super().on_error(request, error, now)

    def _read_call(self) -> Call[Any]:
        snapshot = self._snapshot
        what = f"read of the keys {self._prefix!r}"
        # The first read uses the normal retry budget. After a failure, use the budget of watches, which retry for ever.
        retries = None if self.last_error is None else self._factory.watch_retries
        if snapshot.has_all_pages:
            url = calls.url("/keys/watch", {"prefix": self._prefix, "since": snapshot.revision, "wait_ms": 0})
            return self._factory.new_call(what, url, _parse_changes, retries=retries, interruptible=True)
        after = None if snapshot.last_page is None else snapshot.last_page.next
        url = calls.url("/keys", {"prefix": self._prefix, "after": after})
        return self._factory.new_call(what, url, _parse_page, retries=retries, interruptible=True)

    def _on_read(
        self, call: Call[Any], result: _Page | KeyChanges | Compacted, because: ReadReason
    ) -> tuple[int, KeyState] | None:
        snapshot = self._snapshot
        if isinstance(result, Compacted) or is_other_cluster(snapshot.cluster_id, call.cluster_id):
            if snapshot.attempt == SNAPSHOT_ATTEMPTS:
                reason = "the keys change too fast to be read as of one revision"
                raise Unavailable(f"read of the keys {self._prefix!r} failed: {reason}", definite=True)
            self._snapshot = _Snapshot(snapshot.attempt + 1)
            return None
        snapshot.cluster_id = call.cluster_id
        snapshot.add(result)
        if not snapshot.is_complete:
            return None
        self._snapshot = _Snapshot()
        entries = tuple(snapshot.entries[key] for key in sorted(snapshot.entries))
        return snapshot.revision, KeyState(snapshot.revision, entries, because)

    def _poll_call(self, revision: int, wait_ms: int) -> Call[KeyChanges | Compacted]:
        url = calls.poll_url("/keys/watch", {"prefix": self._prefix, "since": revision})
        return self._factory.poll(f"watch of the keys {self._prefix!r}", url, _parse_changes, wait_ms)

    def _changes_event(self, result: KeyChanges) -> KeyChanges:
        return result


class RebuildFilter:
    """Withholds the empty state of a rebuilt cluster, which means that nobody has written the keys again yet."""

    def __init__(self) -> None:
        self.is_withholding = False

    def filter(self, event: KeyState | KeyChanges, *, had_keys: bool = True) -> KeyState | KeyChanges | None:
        """Return the event to pass on, if any. The first keys of the new cluster are passed on as a state."""
        if isinstance(event, KeyState):
            is_rebuilt = self.is_withholding or event.because == "rebuilt"
            self.is_withholding = is_rebuilt and had_keys and not event.entries
            return None if self.is_withholding else event
        if not self.is_withholding:
            return event
        if not event.changes:
            return None
        self.is_withholding = False
        entries: dict[str, KeyEntry] = {}
        apply_changes(entries, event.changes)
        return KeyState(event.revision, tuple(entries[key] for key in sorted(entries)), "rebuilt")


def apply_changes(entries: dict[str, KeyEntry], changes: Iterable[KeyChange], strip: int = 0) -> None:
    """Apply changes to a mapping whose keys lack their first ``strip`` characters."""
    for change in changes:
        if change.entry is None:
            entries.pop(change.key[strip:], None)
        else:
            entries[change.key[strip:]] = change.entry

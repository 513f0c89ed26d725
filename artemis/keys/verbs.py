"""Consul's verbs on keys: decides whether they succeed, and reduces them to plain puts and deletions.

Each verb sees the effect of the earlier ones. The state machine evaluates them when it applies a transaction. A node
also evaluates them on its local replica, to serve reads and to say why a transaction has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Literal

from artemis.keys.model import DeleteKey, DeletePrefix, KeyEntry, KeyOperation, KeyVerb, StoreKey
from artemis.outcomes import KeyVersion

PENDING = -1
"""Stands for the revision of the transaction itself, which is not known yet. No condition matches it."""

Failure = Literal["no-key", "stale", "missing", "exists", "held", "not-held", "no-session", "lock-delay", "unknown"]


def version_of(entry: KeyEntry, revision: int) -> KeyVersion:
    """The metadata of an entry from an ``Evaluation``, with ``PENDING`` replaced by the actual ``revision``."""
    created, modified = (revision if each == PENDING else each for each in (entry.create_revision, entry.revision))
    return KeyVersion(entry.flags, entry.session_id, entry.lock_index, created, modified)


class Evaluation:
    """Computes the effect of a sequence of verbs in an overlay, without modifying the store."""

    def __init__(
        self,
        stored: Mapping[str, KeyEntry],
        has_session: Callable[[str], bool],
        is_delayed: Callable[[str], bool],
        is_copy: Callable[[KeyEntry], bool],
    ) -> None:
        self._stored = stored
        self._has_session = has_session
        self._is_delayed = is_delayed
        self._is_copy = is_copy
        self._written: dict[str, KeyEntry | None] = {}
        self._deleted_prefixes: tuple[str, ...] = ()
        self.operations: list[KeyOperation] = []
        """The writes of the verbs that have succeeded. Writes that would change nothing are omitted."""

    def get(self, key: str) -> KeyEntry | None:
        """The entry of a key after the verbs applied so far, or None."""
        if key in self._written:
            return self._written[key]
        return None if key.startswith(self._deleted_prefixes) else self._stored.get(key)

    def tree(self, prefix: str, stored_names: Sequence[str]) -> list[KeyEntry]:
        """The keys with a prefix after the verbs so far.

        ``stored_names``: the store's keys with that prefix, sorted.
        """
        added = [key for key in self._written if key.startswith(prefix) and key not in self._stored]
        return list(filter(None, map(self.get, sorted([*stored_names, *added]))))

    def apply(self, verb: KeyVerb) -> Failure | None:
        """Evaluate the next verb. A verb that fails has no effect."""
        entry = self.get(verb.key)
        if failure := self._failure(verb, entry):
            return failure
        holder, lock_index = (None, 0) if entry is None else (entry.session_id, entry.lock_index)
        match verb.verb:
            case "set" | "cas":  # locks are advisory; Consul also resets the lock index here
                self._put(verb, entry, holder, 0, locked=entry is not None and entry.locked)
            case "lock":
                self._put(verb, entry, verb.session_id, lock_index + (holder is None), locked=True)
            case "unlock":
                self._put(verb, entry, None, lock_index, locked=False)
            case "delete" | "delete-cas" if entry is not None:
                self._written[verb.key] = None
                self.operations.append(DeleteKey(verb.key))
            case "delete-tree":
                self._written = {key: each for key, each in self._written.items() if not key.startswith(verb.key)}
                self._deleted_prefixes += (verb.key,)
                self.operations.append(DeletePrefix(verb.key))
        return None

    def _failure(self, verb: KeyVerb, entry: KeyEntry | None) -> Failure | None:
        if not verb.key and verb.verb != "delete-tree":
            return "no-key"
        match verb.verb:
            case "set" | "delete" | "delete-tree" | "get-tree" | "get-or-empty":
                return None
            case "cas":
                return _index_failure(verb, entry)
            case "delete-cas":
                return None if entry is None else _index_failure(verb, entry)
            case "lock":
                return self._lock_failure(verb, entry)
            case "unlock":
                return _holder_failure(verb, entry) if verb.session_id else "no-session"
            case "check-not-exists":
                return None if entry is None else "exists"
            case "get" | "check-index" | "check-session" if entry is None:
                return "missing"
            case "get":
                return None
            case "check-index":
                return _index_failure(verb, entry)
            case "check-session":
                return _holder_failure(verb, entry)
        return "unknown"

    def _lock_failure(self, verb: KeyVerb, entry: KeyEntry | None) -> Failure | None:
        if self._is_delayed(verb.key):
            return "lock-delay"
        if not self._has_session(verb.session_id):
            return "no-session"
        if entry is not None and entry.session_id not in (None, verb.session_id):
            return "held"
        return None

    def _put(
        self, verb: KeyVerb, former: KeyEntry | None, holder: str | None, lock_index: int, *, locked: bool
    ) -> None:
        wanted = verb.flags, holder, lock_index, locked, verb.value
        # An unchanged key keeps its revision, so no watcher wakes. The exception is a key that ``artemis bridge``
        # copied from Consul: a new revision tells the bridge that a client now owns the key.
        is_same = former and wanted == (former.flags, former.session_id, former.lock_index, former.locked, former.value)
        if former and is_same and not self._is_copy(former):
            return
        put = StoreKey(verb.key, verb.value, verb.flags, holder, lock_index, locked)
        created = PENDING if former is None else former.create_revision
        self._written[verb.key] = KeyEntry(
            verb.key, verb.value, verb.flags, holder, created, PENDING, put.size, 0, lock_index, locked
        )
        self.operations.append(put)


def _index_failure(verb: KeyVerb, entry: KeyEntry | None) -> Failure | None:
    """Fail unless the verb's index is the revision of the key. An absent key has revision 0."""
    revision = 0 if entry is None else entry.revision
    return None if verb.index == revision and verb.index != PENDING else "stale"


def _holder_failure(verb: KeyVerb, entry: KeyEntry | None) -> Failure | None:
    """Fail unless the verb's session holds the key. An empty session id matches a key without a holder."""
    is_holder = entry is not None and (entry.session_id or "") == verb.session_id
    return None if is_holder else "not-held"

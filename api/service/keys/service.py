"""Reads, writes and watches keys."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nsmallest
from typing import NamedTuple

import msgspec

from artemis import formats
from artemis.access.tokens import PrefixPermission
from artemis.api.common.coordination import limits
from artemis.api.common.errors import PermissionDenied, WatchCompacted
from artemis.api.common.keys.undoable import Undoable, undoable
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext
from artemis.api.service.coordination.sessions import SessionService
from artemis.api.service.coordination.views import KeyChange, KeyInfo
from artemis.api.service.coordination.wakeups import Topic, Wait, Wakeups
from artemis.api.service.discovery.watches import Since, WatchService
from artemis.api.service.event_filters import EventFilter
from artemis.api.service.keys.history import KeyHistoryPage, read_history
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import Slicer
from artemis.api.service.writes.commit import commit, wait_for_log_format
from artemis.api.service.writes.refusals import irreversible_error
from artemis.api.service.writes.retries import idempotency_key, is_first_attempt
from artemis.common.overrides import with_advice
from artemis.common.ring import Compacted
from artemis.coordination.commands import HoldsLock
from artemis.deduplication import RequestId
from artemis.errors import InvalidInput
from artemis.keys.model import (
    DeleteKey,
    DeletePrefix,
    KeyEntry,
    KeyHasRevision,
    KeyOperation,
    KeysChanged,
    PutKey,
    WriteKeys,
)
from artemis.keys.versions import WriteUndoableKeys
from artemis.outcomes import Aborted, KeysWritten, Transacted
from artemis.transactions import Transaction

SEARCH_S = 0.005
"""Deducted from a watch's wait whenever new writes force another search, so that the watch ends under any write
rate."""

KeyCondition = KeyHasRevision | HoldsLock


class KeyResult(NamedTuple):
    """The result of a transaction."""

    revision: int
    failed_condition: int | None
    """Position of the first condition that did not hold. Nothing was written then."""
    deleted: int = 0
    actual_revision: int = 0
    """The revision that the key of the failed condition has now."""


class KeyPage(NamedTuple):
    entries: list[KeyInfo]
    prefixes: list[str]
    next: str | None
    """The ``after`` of the next page, or None if this is the last."""
    limited_to: list[str] | None = None
    """The prefixes that the caller may read, if they do not cover the requested one."""


class KeyService:
    """The keys of the cluster. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        authorizer: Authorizer,
        sessions: SessionService,
        watches: WatchService,
        wakeups: Wakeups,
    ) -> None:
        self._node = node
        self._authorizer = authorizer
        self._sessions = sessions
        self._watches = watches
        self._wakeups = wakeups

    async def write(
        self,
        call: CallContext,
        conditions: Sequence[KeyCondition],
        operations: Sequence[KeyOperation],
        *,
        name_lists: bool = True,
        force: bool = False,
    ) -> KeyResult:
        """Apply all operations if all conditions hold, else none.

        ``name_lists``: errors name a field as ``operations[2].key`` rather than ``key``. ``force``: delete a prefix
        although it is empty, or although the write is too large to undo.
        """
        call.describe = lambda: audit_fields(operations[: limits.OPERATIONS_MAX])
        for field, items in ("conditions", conditions), ("operations", operations):
            if len(items) > limits.OPERATIONS_MAX:
                raise InvalidInput(field, f"must have at most {limits.OPERATIONS_MAX} elements, not {len(items)}")
        for position, operation in enumerate(operations):
            self.check_operation(call.principal, operation, f"operations[{position}]." if name_lists else "")
        for position, condition in enumerate(conditions):
            self._check_condition(call.principal, condition, f"conditions[{position}]." if name_lists else "")
        transaction = Transaction(tuple(conditions), (WriteKeys(tuple(operations)),))
        if (size := len(msgspec.msgpack.encode(transaction))) > limits.TRANSACTION_BYTES_MAX:
            raise InvalidInput("operations", f"must take at most {limits.TRANSACTION_BYTES_MAX} bytes, not {size}")

        # Check only who owns each session. A missing session is left to the state machine, which first recognizes
        # retries, so that a retry still succeeds after its session has ended.
        for session_id in dict.fromkeys(each.session_id for each in operations if isinstance(each, PutKey)):
            if session_id is not None:
                await self._sessions.find(call, session_id)
        # A refusal is a request's outcome too, so the forced request is another one.
        key = idempotency_key(call.request_id, (transaction, "force") if force else transaction)
        if not force and DeletePrefix in map(type, operations):
            transaction = await self._guarded(call, key, conditions, tuple(operations), name_lists=name_lists)
        outcome: Transacted | Aborted = await commit(self._node, call, transaction, (Transacted, Aborted), key)
        if isinstance(outcome, Aborted):
            call.describe = lambda: {**audit_fields(operations), "applied": "not-applied"}
            failed = conditions[outcome.condition]
            entry = self._node.registry.keys.by_name.get(failed.key) if isinstance(failed, KeyHasRevision) else None
            return KeyResult(outcome.revision, outcome.condition, 0, 0 if entry is None else entry.revision)
        deleted = sum(step.deleted for step in outcome.outcomes if isinstance(step, KeysWritten))
        return KeyResult(outcome.revision, None, deleted)

    async def _guarded(
        self,
        call: CallContext,
        key: RequestId | None,
        conditions: Sequence[KeyCondition],
        operations: tuple[KeyOperation, ...],
        *,
        name_lists: bool,
    ) -> Transaction:
        """The transaction for an unforced write that deletes a prefix. Raises if a guard refuses it already."""
        node = self._node
        if DeletePrefix("") in operations and await is_first_attempt(node, call, key):
            path = f"operations[{operations.index(DeletePrefix(''))}]." if name_lists else ""
            raise empty_prefix_error(path)
        await wait_for_log_format(node, call.deadline)
        if node.registry.log_format >= formats.GUARDED_KEYS:
            return Transaction(tuple(conditions), (WriteUndoableKeys(operations),))

        # The log cannot carry the guard until the upgrade is finalized, so test it just before the write.
        transaction = Transaction(tuple(conditions), (WriteKeys(operations),))
        would_apply = await is_first_attempt(node, call, key) and node.registry.failed_condition(transaction) is None
        if would_apply and node.registry.key_versions.is_irreversible(operations, call.actor, call.address):
            raise irreversible_error()
        return transaction

    def undoable(self, revision: int) -> Undoable:
        """How much of the write that was just committed at ``revision`` an undo can revert."""
        part = self._node.registry.key_versions
        if not part.is_enabled:
            return "disabled"
        write = part.table.writes.get(revision)
        return undoable(write.versions.values()) if write is not None and write.versions else "too-large"

    def check_operation(self, principal: Principal | None, operation: KeyOperation, path: str = "") -> None:
        """Raise unless a write is within the limits and permitted. ``path`` precedes the field in errors."""
        if isinstance(operation, DeletePrefix):
            limits.check_text(f"{path}prefix", operation.prefix)
            self.authorize(principal, "write-keys", operation.prefix)
            return
        limits.check_name(f"{path}key", operation.key)
        self.authorize(principal, "write-keys", operation.key)
        if isinstance(operation, PutKey):
            limits.check_value(f"{path}value", operation.value, limits.KEY_VALUE_BYTES_MAX)
            if not 0 <= operation.flags < 2**64:
                raise InvalidInput(f"{path}flags", f"must be 0 to {2**64 - 1}")

    def _check_condition(self, principal: Principal | None, condition: KeyCondition, path: str) -> None:
        if isinstance(condition, HoldsLock):
            limits.check_name(f"{path}lock", condition.lock)
            self.authorize(principal, "locks", condition.lock)
        else:
            limits.check_name(f"{path}key", condition.key)
            self.authorize(principal, "read-keys", condition.key)

    def authorize(self, principal: Principal | None, permission: PrefixPermission, name: str) -> None:
        """Raise ``PermissionDenied`` unless ``principal`` may use all that starts with ``name``."""
        if denial := self._authorizer.prefix_denial(principal, permission, name):
            raise PermissionDenied(denial)

    def _check_read(self, principal: Principal | None, topic: Topic) -> None:
        (limits.check_text if topic.kind == "prefix" else limits.check_name)(topic.kind, topic.name)
        self.authorize(principal, "read-keys", topic.name)

    def _readable(self, principal: Principal | None, topic: Topic, partial: bool) -> list[str]:
        """The prefixes to read for a topic. Raises unless the caller may read all of it or, with ``partial``, some."""
        if partial and topic.kind == "prefix":
            ranges = self._authorizer.visible_below(principal, "read-keys", topic.name)
            if ranges not in ([], [topic.name]):
                return ranges
        self._check_read(principal, topic)
        return [topic.name]

    # Reads. The caller has waited for the consistency that it needs.

    def get(self, principal: Principal | None, key: str) -> KeyInfo | None:
        self._check_read(principal, Topic("key", key))
        entry = self._node.registry.keys.by_name.get(key)
        return None if entry is None else self._describe(principal, entry, value=True)

    def _describe(self, principal: Principal | None, entry: KeyEntry, *, value: bool) -> KeyInfo:
        """A current key, with what the caller may know about its session."""
        info, registry = KeyInfo.of(entry, value=value), self._node.registry
        if entry.session_id is not None:
            info.deleted_with_session = registry.keys.is_deleted_with_session(entry)
            if entry.locked:
                info.lock_index = entry.lock_index
            session = registry.sessions.by_id[entry.session_id]
            if self._authorizer.owns(principal, session.creator):
                info.session_name = session.name
        return info

    def page(
        self,
        principal: Principal | None,
        prefix: str,
        after: str,
        limit: int,
        *,
        values: bool,
        separator: str = "",
        partial: bool = False,
    ) -> KeyPage:
        """The keys with a prefix, in order. Those with ``separator`` after the prefix are folded into one row.

        ``partial``: list the readable keys instead of denying a prefix that is only partly readable. It is meant for
        interactive use, since a program would mistake the result for a complete list.
        """
        ranges = self._readable(principal, Topic("prefix", prefix), partial)
        keys = self._node.registry.keys
        page = KeyPage([], [], None, None if ranges == [prefix] else ranges)
        size = 0
        for readable in ranges:
            pending = keys.names.with_prefix(readable, after, limit + 1)[::-1]
            while pending:
                if len(page.entries) + len(page.prefixes) == limit or size >= limits.PAGE_BYTES_MAX:
                    return page._replace(next=after)
                after = pending.pop()
                end = after.find(separator, len(prefix)) if separator else -1
                if end < 0:
                    entry = keys.by_name[after]
                    page.entries.append(self._describe(principal, entry, value=values))
                    size += entry.size if values else len(after)
                    continue
                folder = after[: end + len(separator)]
                page.prefixes.append(folder)
                size += end
                # Skip to the folder's last readable key. An unreadable key would leak through the page cursor.
                parts = (
                    [folder] if folder.startswith(readable) else [each for each in ranges if each.startswith(folder)]
                )
                after = max(keys.names.last_with_prefix(each) or after for each in parts)
                pending = keys.names.with_prefix(readable, after, limit + 1)[::-1]
        return page

    async def session_page(
        self,
        principal: Principal | None,
        prefix: str,
        after: str,
        limit: int,
        *,
        values: bool,
        partial: bool,
        locked: bool,
        session_id: str,
    ) -> KeyPage:
        """Like ``page``, for the keys of one session or of all. ``locked``: only those held as Consul locks."""
        ranges = tuple(self._readable(principal, Topic("prefix", prefix), partial))
        keys, slicer = self._node.registry.keys, Slicer()
        first: list[KeyInfo] = []
        session_ids = [session_id] if session_id else list(keys.of_session)
        for each in session_ids:
            names = keys.of_session.get(each, ())
            entries = [keys.by_name[name] for name in names if name > after and name.startswith(ranges)]
            first += [self._describe(principal, entry, value=values) for entry in entries if entry.locked or not locked]
            if len(first) > 2 * limit:
                first = nsmallest(limit + 1, first, key=lambda info: info.key)
            await slicer.spend(1 + len(names))
            keys = self._node.registry.keys  # a snapshot may have replaced the registry
        page, size = KeyPage([], [], None, None if ranges == (prefix,) else list(ranges)), 0
        for info in sorted(first, key=lambda info: info.key):
            if len(page.entries) == limit or size >= limits.PAGE_BYTES_MAX:
                return page._replace(next=page.entries[-1].key)
            page.entries.append(info)
            size += len(info.key) + len(info.value or b"")
        return page

    async def history(
        self, principal: Principal | None, topic: Topic, limit: int, wanted: EventFilter, *, partial: bool = False
    ) -> KeyHistoryPage:
        """The last retained writes of some keys. ``partial``: as for ``page``."""
        ranges = self._readable(principal, topic, partial)
        return await read_history(self._node.registry, topic, tuple(ranges), limit, wanted)

    async def watch(self, call: CallContext, topic: Topic, since: Since, wait: Wait) -> tuple[list[KeyChange], int]:
        """The changes of some keys after revision ``since``, and the revision up to which they are complete.

        Waits for the first change. Raises ``WatchCompacted`` rather than skip one.
        """
        self._check_read(call.principal, topic)
        revision = await self._watches.wait_for_revision(since, call.deadline)
        if revision >= 0 and not self._authorizer.may_watch_from(call.principal, topic.name, revision):
            raise WatchCompacted("since: is from before the token gained its key prefixes; list the keys again")
        while True:
            registry = self._node.registry
            changes = registry.keys.changes.since(revision)
            if isinstance(changes, Compacted):
                raise WatchCompacted("since: the later changes are no longer retained; list the keys again")
            found, revision = await _first_batch(changes, topic, registry.revision)
            if found or wait.is_over:
                break
            if revision == self._node.registry.revision:  # otherwise more was applied during the search
                revision = await self._wakeups.wait(topic, wait)
            else:
                wait.remaining_s -= SEARCH_S
        self._check_read(self._authorizer.refreshed(call.principal), topic)  # the token may have lost the prefix
        self._watches.check_health(idle=not found)
        return found, revision


async def _first_batch(changes: Sequence[KeysChanged], topic: Topic, revision: int) -> tuple[list[KeyChange], int]:
    """The first page of the writes that match ``topic``, and the revision up to which that page is complete.

    ``changes`` must be complete up to ``revision``.
    """
    found: list[KeyChange] = []
    size, slicer = 0, Slicer()
    for change in changes:
        if len(found) >= limits.PAGE_ROWS_MAX or size >= limits.PAGE_BYTES_MAX:
            return found, found[-1].revision
        for write in change.writes:
            if isinstance(write, str):
                if topic.covers(write):
                    found.append(KeyChange("delete", write, change.revision, None))
            elif topic.covers(write.key):
                if write.is_erased:
                    raise WatchCompacted("since: the value of a later change was purged; list the keys again")
                found.append(KeyChange("put", write.key, change.revision, KeyInfo.of(write)))
                size += write.size
            await slicer.spend()
    return found, revision


def empty_prefix_error(path: str = "") -> InvalidInput:
    """The error for a deletion, restore or purge of the empty prefix, which usually comes from an unset variable."""
    rule = with_advice("must not be empty; nothing was changed", "empty-prefix", "http")
    return InvalidInput(f"{path}prefix", rule, reason_code="empty-prefix")


def audit_fields(operations: Sequence[KeyOperation]) -> dict[str, object]:
    """What a write concerns, for the audit log. Never a value."""
    most = limits.NAME_BYTES_MAX
    fields = {
        "keys": [each.key[:most] for each in operations if isinstance(each, PutKey)],
        "deleted_keys": [each.key[:most] for each in operations if isinstance(each, DeleteKey)],
        "deleted_prefixes": [each.prefix[:most] for each in operations if isinstance(each, DeletePrefix)],
    }
    return {name: names for name, names in fields.items() if names}

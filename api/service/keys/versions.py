"""Reads and purges the earlier values of keys. Both require the permission to write those keys."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from heapq import nsmallest
from typing import NamedTuple

from artemis.api.common.coordination import limits
from artemis.api.common.errors import NothingToPurge, NotRetained
from artemis.api.common.keys.undoable import Undoable, undoable
from artemis.api.common.text import shown
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext
from artemis.api.service.coordination.views import KeyInfo, PurgedValue
from artemis.api.service.keys.service import KeyService, empty_prefix_error
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import Slicer, slices
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.refusals import error_for, irreversible_error
from artemis.api.service.writes.retries import idempotency_key, is_first_attempt
from artemis.common.overrides import with_advice
from artemis.errors import InvalidInput, Unavailable
from artemis.keys.model import DeleteKey, DeletePrefix, KeyEntry, KeyHasRevision
from artemis.keys.past import PastKeys
from artemis.keys.version_table import RETENTION_DAYS, VERSIONS_PER_KEY, Version
from artemis.keys.versions import PURGE_VERSIONS_MAX, PurgeKey
from artemis.outcomes import KeyPurged, Refused

REASONS: Mapping[str, str] = {
    "changed": "it has changed since",
    "dropped": "its earlier value is no longer retained",
    "session": "keys of sessions have no versions",
    "receipt": "receipts of the bridge have no versions",
    "variable": "values that artemis apply takes from variables have no versions",
    "purged": "its earlier values were purged",
    "restored": "this cluster was restored from a backup that is older than that revision",
}


class PurgePreview(NamedTuple):
    """What a purge would erase."""

    purged: int
    values: list[PurgedValue]
    """The first page of the values to erase, sorted by key and revision."""
    exists: bool


class KeyVersionService:
    """The versions of the cluster's keys. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer, keys: KeyService) -> None:
        self._node = node
        self._authorizer = authorizer
        self._keys = keys
        self._write_lock = asyncio.Lock()

    # Reads. The caller has waited for the consistency that it needs.

    def get(self, principal: Principal | None, key: str, revision: int) -> KeyInfo | None:
        """A key as it was at ``revision``. None if it did not exist then."""
        self._keys.check_operation(self._authorizer.refreshed(principal), DeleteKey(key))
        self.require_reached(revision)
        found = self._node.registry.key_versions.entry_at(key, revision)
        if isinstance(found, str):
            reason = self.retention() if found == "dropped" else REASONS[found]
            raise NotRetained(f"the state of {shown(key)} at revision {revision} is not retained: {reason}")
        return None if found is None else KeyInfo.of(found)

    async def preview_deletion(
        self, principal: Principal | None, address: str | None, deletion: DeleteKey | DeletePrefix, *, force: bool
    ) -> tuple[int, Undoable]:
        """How many keys a deletion would remove, and how many of them an undo could restore.

        Raises the error with which it would be refused.
        """
        self._keys.check_operation(principal, deletion)
        if deletion == DeletePrefix("") and not force:
            raise empty_prefix_error()
        registry = self._node.registry
        keys, part = registry.keys, registry.key_versions
        actor = None if principal is None else principal.actor
        if isinstance(deletion, DeletePrefix):
            names = keys.names.with_prefix(deletion.prefix)
        else:
            names = [deletion.key] if deletion.key in keys.by_name else []
        if not part.is_enabled:
            return len(names), "disabled"
        if part.is_irreversible([deletion], actor, address):
            if not force:
                raise irreversible_error()
            return len(names), "too-large"
        versions: list[Version] = []
        async for entries in slices([keys.by_name[name] for name in names]):
            versions += [part.version_of(entry.key, entry, 0, 0) for entry in entries]
        # No guard refuses the deletion of a single key, but its value may exceed the budget too.
        if isinstance(deletion, DeleteKey) and versions and not part.would_retain(versions, actor, address):
            return len(names), "too-large"
        return len(names), undoable(versions)

    def conflicting_revision(self, condition: KeyHasRevision) -> int | None:
        """The revision of a key that fails ``condition``, or None if it holds. The caller is authorized."""
        registry = self._node.registry
        if registry.keys.holds(condition, registry):
            return None
        entry = registry.keys.by_name.get(condition.key)
        return 0 if entry is None else entry.revision

    def room_bytes(self, principal: Principal | None, address: str | None, key: str) -> int:
        """How many bytes of versions the caller's next writes near ``key`` can keep. The caller is authorized."""
        return self._node.registry.key_versions.room_bytes(None if principal is None else principal.actor, address, key)

    async def preview_purge(self, principal: Principal | None, command: PurgeKey, *, force: bool) -> PurgePreview:
        """Which values a purge would erase. Raises the error with which it would be refused."""
        self._authorize_purge(principal, command)
        if not command.key and not force:
            raise empty_prefix_error()
        registry = self._node.registry
        keys, table = registry.keys, registry.key_versions.table
        by_key = table.by_key
        found: dict[str, dict[int, KeyEntry]] = {}
        version_count, slicer = 0, Slicer()
        candidates = [command.key]
        if command.is_prefix:
            candidates = list(by_key)
        for key in candidates:
            versions = by_key.get(key, ()) if command.covers(key) else ()
            version_count += len(versions)
            if version_count > PURGE_VERSIONS_MAX:
                raise error_for(Refused(registry.revision, "too-large"), command, registry)
            for version in versions:
                if version.replaced is not None and version.is_purgeable:
                    found.setdefault(key, {})[version.replaced.revision] = version.replaced
            await slicer.spend(1 + len(versions))
        for change in keys.changes.copy():
            for write in change.writes:
                if not isinstance(write, str) and command.covers(write.key) and keys.is_earlier_value(write):
                    found.setdefault(write.key, {})[write.revision] = write
                await slicer.spend()
        values: list[PurgedValue] = []
        for key in nsmallest(limits.PAGE_ROWS_MAX, found):
            entries = sorted(found[key].items())[: limits.PAGE_ROWS_MAX - len(values)]
            for revision, entry in entries:
                past, _ = PastKeys(keys.by_name, table, revision).find(key)
                values.append(PurgedValue(key, revision, entry.size - len(key.encode()), isinstance(past, KeyEntry)))
                await slicer.spend(1 + (len(table.gaps.by_prefix) + len(table.session_gaps.by_prefix)) // 10)
        preview = PurgePreview(sum(map(len, found.values())), values, registry.key_versions.has_current_value(command))
        if not force:
            _require_match(command, preview)
        return preview

    # Writes

    async def purge(self, call: CallContext, command: PurgeKey, *, force: bool = False) -> KeyPurged:
        """Erase the earlier values of a key, or of all keys with a prefix. Current values stay.

        ``force``: accept the empty prefix, and a name under which nothing is retained.
        """
        call.describe = lambda: {"prefixes" if command.is_prefix else "keys": [command.key[: limits.NAME_BYTES_MAX]]}
        self._authorize_purge(call.principal, command)
        key = idempotency_key(call.request_id, command)
        if not command.key and not force and await is_first_attempt(self._node, call, key):
            raise empty_prefix_error()
        async with self.exclusively(call):
            outcome = await commit(self._node, call, command, KeyPurged, key)
        if not force:
            _require_match(command, outcome)
        return outcome

    def _authorize_purge(self, principal: Principal | None, command: PurgeKey) -> None:
        same_permission = DeletePrefix(command.key) if command.is_prefix else DeleteKey(command.key)
        self._keys.check_operation(principal, same_permission)

    # Shared with undos and restores

    @asynccontextmanager
    async def exclusively(self, call: CallContext) -> AsyncIterator[None]:
        """Admit one undo, restore or purge at a time.

        They are slow to apply, so many of them must not be batched into one log entry.
        """
        try:
            async with asyncio.timeout(call.deadline.remaining_ms(self._node) / 1000):
                await self._write_lock.acquire()
        except TimeoutError:
            message = "other undos, restores or purges are in progress; nothing was changed"
            raise Unavailable(message, definite=True) from None
        try:
            yield
        finally:
            self._write_lock.release()

    def require_reached(self, revision: int, field: str = "revision") -> None:
        """Raise ``InvalidInput`` for a revision in the future."""
        if revision > (current := self._node.registry.revision):
            raise InvalidInput(field, f"{revision} is in the future: the cluster is at revision {current}")

    def retention(self) -> str:
        """A clause that says which versions this cluster retains."""
        if not self._node.registry.key_versions.is_enabled:
            return "versions are turned off (key_versions_bytes = 0)"
        return (
            f"versions cover the last {VERSIONS_PER_KEY} changes of a key, for {RETENTION_DAYS} days, within "
            "key_versions_bytes, and none from before they were enabled"
        )


def _require_match(command: PurgeKey, result: KeyPurged | PurgePreview) -> None:
    """Fail if a purge finds no key, because the secret that it was meant for is then still readable."""
    if not (result.purged or result.exists):
        advice = "check its spelling" if command.is_prefix else "check its spelling, or purge a folder as a prefix"
        cause = f"nothing is retained under {shown(command.key)}: {advice}"
        raise NothingToPurge(with_advice(cause, "nothing-retained", "http"), reason_code="nothing-retained")

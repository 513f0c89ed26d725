"""Reads, restores and purges the earlier values of keys. All of it requires the permission to write those keys."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import NamedTuple

from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.coordination import limits
from artemis.api.service.coordination.keys import KeyService, audit_fields
from artemis.api.service.coordination.views import KeyInfo, Undoable, UndoStep, undoable
from artemis.api.service.errors import NotRetained, PermissionDenied, UndoConflict
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.text import counted, shown
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.refusals import error_for
from artemis.api.service.writes.retries import idempotency_key
from artemis.errors import InvalidInput, Unavailable
from artemis.key_versions import UNDO_KEYS_MAX, KeyVersions, PurgeKey, UndoKeys, exceeds_quota, reversal
from artemis.keys.model import DeleteKey, DeletePrefix, StoreKey
from artemis.keys.version_table import RETENTION_DAYS, VERSIONS_PER_KEY, Version
from artemis.outcomes import KeyPurged, KeysReverted, Refused

_REASONS: Mapping[str, str] = {
    "changed": "it has changed since",
    "session": "keys of sessions have no versions",
    "receipt": "receipts of the bridge have no versions",
    "variable": "values that artemis apply takes from variables have no versions",
    "purged": "its earlier values were purged",
    "restored": "this cluster was restored from a backup that is older than that revision",
}


class UndoPlan(NamedTuple):
    """What an undo would do in the applied state."""

    steps: list[UndoStep]
    """One for each retained key, in order."""
    operations: list[StoreKey | DeleteKey]
    dropped: int
    """Keys of the revision whose versions, and therefore also names, are gone."""

    def outcome(self, revision: int) -> KeysReverted:
        restored = len([each for each in self.operations if isinstance(each, StoreKey)])
        skipped = len(self.steps) - len(self.operations) + self.dropped
        return KeysReverted(revision, restored, len(self.operations) - restored, skipped)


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
        self._require_reached(revision)
        found = self._node.registry.key_versions.entry_at(key, revision)
        if isinstance(found, str):
            reason = self._retention() if found == "dropped" else _REASONS[found]
            raise NotRetained(f"the state of {shown(key)} at revision {revision} is not retained: {reason}")
        return None if found is None else KeyInfo.of(found)

    async def preview_deletion(
        self, principal: Principal | None, address: str | None, deletion: DeleteKey | DeletePrefix
    ) -> tuple[int, Undoable]:
        """How many keys a deletion would remove, and how many of them an undo could restore."""
        self._keys.check_operation(principal, deletion)
        registry = self._node.registry
        keys, part = registry.keys, registry.key_versions
        if isinstance(deletion, DeletePrefix):
            names = keys.names.with_prefix(deletion.prefix)
        else:
            names = [deletion.key] if deletion.key in keys.by_name else []
        if not part.is_enabled:
            return len(names), "disabled"
        if len(names) > UNDO_KEYS_MAX:
            return len(names), "too-large"
        versions: list[Version] = []
        async for entries in slices([keys.by_name[name] for name in names]):
            versions += [part.version_of(entry.key, entry, 0, 0) for entry in entries]
        if versions and not part.would_retain(versions, None if principal is None else principal.actor, address):
            return len(names), "too-large"
        return len(names), undoable(versions)

    async def preview_undo(self, principal: Principal | None, command: UndoKeys) -> UndoPlan:
        """What an undo would do. Raises the error with which it would be refused."""
        plan = await self._plan(principal, command)
        self._require_possible(command, plan)
        registry = self._node.registry
        if exceeds_quota(plan.operations, registry):
            raise error_for(Refused(registry.revision, "key-quota"), command, registry)
        return plan

    # Writes

    async def undo(self, call: CallContext, command: UndoKeys) -> KeysReverted:
        """Revert the keys of one revision, with one command."""
        node = self._node
        call.describe = lambda: {"undone_revision": command.revision}
        key = idempotency_key(call.request_id, command)
        async with self._exclusively(call):
            # After the barrier, the retained keys of the revision can only become fewer. So the permissions that are
            # checked here cover whatever the command reverts. Everything else is decided when it is applied.
            await read_barrier(node, call.deadline)
            outcome = None if key is None else node.registry.outcome_of(key)
            if outcome is None:
                named = (await self._plan(call.principal, command)).operations[: limits.OPERATIONS_MAX]
                call.describe = lambda: {"undone_revision": command.revision, **audit_fields(named)}
                outcome = await commit(node, call, command, (KeysReverted, Refused), key)
        if isinstance(outcome, KeysReverted):
            return outcome
        if isinstance(outcome, Refused) and outcome.reason == "conflict":
            self._require_possible(command, await self._plan(call.principal, command))
            raise UndoConflict(f"a key of revision {command.revision} has changed since; nothing was changed")
        raise error_for(outcome, command, node.registry)

    async def purge(self, call: CallContext, command: PurgeKey) -> KeyPurged:
        """Erase all values of some keys but the current ones."""
        call.describe = lambda: {"prefixes" if command.is_prefix else "keys": [command.key[: limits.NAME_BYTES_MAX]]}
        same_permission = DeletePrefix(command.key) if command.is_prefix else DeleteKey(command.key)
        self._keys.check_operation(call.principal, same_permission)
        async with self._exclusively(call):
            return await commit(self._node, call, command, KeyPurged, idempotency_key(call.request_id, command))

    @asynccontextmanager
    async def _exclusively(self, call: CallContext) -> AsyncIterator[None]:
        """Admit one undo or purge at a time. They are small but costly, so one log entry must not collect many."""
        try:
            async with asyncio.timeout(call.deadline.remaining_ms(self._node) / 1000):
                await self._write_lock.acquire()
        except TimeoutError:
            raise Unavailable("other undos or purges are in progress; nothing was changed", definite=True) from None
        try:
            yield
        finally:
            self._write_lock.release()

    async def _plan(self, principal: Principal | None, command: UndoKeys) -> UndoPlan:
        """Raises unless something of the revision is retained, and ``principal`` may write all selected keys."""
        limits.check_text("prefix", command.prefix)
        self._require_reached(command.revision)
        part = self._node.registry.key_versions
        failure = f"revision {command.revision} cannot be undone"
        write = part.table.writes.get(command.revision)
        if write is None:
            raise NotRetained(f"{failure}: it changed no key, or its versions are gone; {self._retention()}")
        if not write.versions:
            raise NotRetained(
                f"{failure}: it was too large to retain; the limits are {UNDO_KEYS_MAX} keys, and a share of "
                f"key_versions_bytes = {part.settings.key_versions_bytes}"
            )
        plan = UndoPlan([], [], write.key_count - len(write.versions))
        async for versions in slices([write.versions[key] for key in sorted(write.versions)], MEDIUM_BATCH_SIZE):
            for version in versions:
                if not command.covers(version.key):
                    continue
                # The denial itself is only logged, because it names a key that the caller may not know.
                if self._authorizer.prefix_denial(principal, "write-keys", version.key):
                    raise PermissionDenied(
                        f"{failure}: it changed a key that your token may not write; select your own keys with --prefix"
                    )
                if obstacle := part.obstacle(version):
                    plan.steps.append(UndoStep(version.key, "skip", obstacle))
                else:
                    plan.steps.append(UndoStep(version.key, "delete" if version.replaced is None else "restore", None))
                    plan.operations.append(reversal(version))
        return plan

    def _require_possible(self, command: UndoKeys, plan: UndoPlan) -> None:
        """If the state refuses an undo with ``conflict``, raise an error that names the cause."""
        skipped = [step for step in plan.steps if step.reason is not None]
        if plan.operations and (command.partial or not (skipped or plan.dropped)):
            return
        kind: type[UndoConflict | NotRetained] = NotRetained
        if skipped:
            first = skipped[0]
            cause = f"{shown(first.key)} cannot be reverted, because {_REASONS[str(first.reason)]}"
            if others := len(skipped) + plan.dropped - 1:
                cause += f"; nor can {counted(others, 'other key')}"
            if first.reason == "changed":
                kind = UndoConflict
        elif plan.dropped:
            cause = f"the versions of {counted(plan.dropped, 'key')} are gone; {self._retention()}"
        else:
            cause = f"it changed no key with the prefix {shown(command.prefix)} that has versions"
        message = f"revision {command.revision} cannot be undone: {cause}; nothing was changed"
        if plan.operations:
            message += (
                f". --partial would revert {counted(len(plan.operations), 'key')}, and its dry run lists the others"
            )
        elif kind is UndoConflict:
            message += f". To overwrite the later change: artemis kv put KEY --from-revision {command.revision - 1}"
        raise kind(message)

    def _require_reached(self, revision: int) -> None:
        if revision > (current := self._node.registry.revision):
            raise InvalidInput("revision", f"{revision} is in the future: the cluster is at revision {current}")

    def _retention(self) -> str:
        """A clause that says which versions this cluster retains."""
        registry = self._node.registry
        if registry.log_format < KeyVersions.since_format:
            if self._node.serving_status().format_cap < KeyVersions.since_format:
                return "versions are retained once upgrade_hold is removed from all members"
            return "versions are retained once all members run 0.6.0"
        if not registry.key_versions.is_enabled:
            return "versions are turned off (key_versions_bytes = 0)"
        return (
            f"versions cover the last {VERSIONS_PER_KEY} writes of a key, for {RETENTION_DAYS} days, within "
            "key_versions_bytes, and none from before they were enabled"
        )

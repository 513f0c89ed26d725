"""Undoes a write of keys, or restores a prefix to an earlier moment. Both require the permission to write the keys."""

from __future__ import annotations

from typing import NamedTuple

from artemis.api.common.coordination import limits
from artemis.api.common.errors import NotRetained, PermissionDenied, UndoConflict
from artemis.api.common.keys.undoable import Undoable, undoable
from artemis.api.common.text import counted, shown
from artemis.api.common.times import iso_time
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.coordination.views import RestoreStep, RevertedWriter, SameSecond, UndoStep
from artemis.api.service.keys.history import revision_at
from artemis.api.service.keys.restore_context import reverted_writers, same_second, with_writers
from artemis.api.service.keys.service import KeyService, audit_fields, empty_prefix_error
from artemis.api.service.keys.versions import REASONS, KeyVersionService
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.api.service.work import pause
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.refusals import error_for
from artemis.api.service.writes.retries import idempotency_key
from artemis.errors import InvalidInput
from artemis.keys.gaps import BEGINNING
from artemis.keys.model import DeleteKey, DeletePrefix, PutKey
from artemis.keys.reversals import RESTORE_VISITS_MAX, Restore, Reversal, Undo
from artemis.keys.version_table import Version
from artemis.keys.versions import UNDO_KEYS_MAX, RestoreKeys, RestoreUnchangedKeys, UndoKeys
from artemis.outcomes import KeysRestored, KeysReverted, Refused

FUTURE_MS_MAX = 60_000
"""A target time may be this far ahead of the node's clock. A later one is probably in the wrong time zone."""


class RestoreRequest(NamedTuple):
    """The prefix of a restore, and its target: either a revision, or a time in Unix milliseconds."""

    prefix: str
    revision: int | None
    at_ms: int | None
    unchanged_since: int | None = None
    """The revision of a preview. The restore is refused if it would overwrite a later change."""
    force: bool = False
    """Accept the empty prefix."""


class RestorePreview(NamedTuple):
    """What a restore would do."""

    plan: Restore
    undoable: Undoable
    same_second: SameSecond | None
    steps: list[RestoreStep]
    writers: list[RevertedWriter]
    writer_count: int


class KeyReversalService:
    """Undos and restores, and their dry runs. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        authorizer: Authorizer,
        clock: WallClock,
        keys: KeyService,
        versions: KeyVersionService,
    ) -> None:
        self._node = node
        self._authorizer = authorizer
        self._clock = clock
        self._keys = keys
        self._versions = versions

    # Undo

    async def preview_undo(self, principal: Principal | None, command: UndoKeys) -> Undo:
        """What an undo would do in the applied state. Raises the error with which it would be refused."""
        self._authorize_undo(principal, command)
        plan = await self._plan_undo(principal, command)
        self._require_undoable(command, plan)
        self._require_quota(command, plan)
        return plan

    async def undo(self, call: CallContext, command: UndoKeys) -> KeysReverted:
        """Revert the keys of one revision, with one command."""
        node = self._node
        call.describe = lambda: {"undone_revision": command.revision}
        self._authorize_undo(call.principal, command)
        key = idempotency_key(call.request_id, command)
        async with self._versions.exclusively(call):
            # After the barrier, the retained keys of the revision can only become fewer. So the permissions that are
            # checked here cover whatever the command reverts. Everything else is decided when it is applied.
            await read_barrier(node, call.deadline)
            outcome = None if key is None else node.registry.outcome_of(key)
            if outcome is None:
                named = _audit_fields(await self._plan_undo(call.principal, command))
                call.describe = lambda: {"undone_revision": command.revision, **named}
                outcome = await commit(node, call, command, (KeysReverted, Refused), key)
        if isinstance(outcome, KeysReverted):
            return outcome
        if isinstance(outcome, Refused) and outcome.reason == "conflict":
            self._require_undoable(command, await self._plan_undo(call.principal, command))
            raise UndoConflict(f"a key of revision {command.revision} has changed since; nothing was changed")
        raise error_for(outcome, command, node.registry)

    def _authorize_undo(self, principal: Principal | None, command: UndoKeys) -> None:
        """Deny an undo if the caller may write nothing under its prefix.

        Such an undo could revert nothing, and its error would reveal whether other users have keys there. A prefix
        wider than the token's passes this check; ``_plan_undo`` then checks the keys that the revision has changed.
        """
        limits.check_text("prefix", command.prefix)
        if command.prefix and not self._authorizer.visible_below(principal, "write-keys", command.prefix):
            self._keys.authorize(principal, "write-keys", command.prefix)

    async def _plan_undo(self, principal: Principal | None, command: UndoKeys) -> Undo:
        """Plan an undo.

        Raises if no version of the revision is retained, or if ``principal`` may not write all selected keys.
        """
        self._versions.require_reached(command.revision)
        registry = self._node.registry
        failure = f"revision {command.revision} cannot be undone"
        plan = registry.key_versions.undo_of(command, registry)
        if plan is None:
            raise NotRetained(f"{failure}: it changed no key, or its versions are gone; {self._versions.retention()}")
        if not registry.key_versions.table.writes[command.revision].versions:
            raise NotRetained(f"{failure}: it was too large to retain; the limits are {self._size_limits()}")
        own = tuple(self._authorizer.visible_below(principal, "write-keys", command.prefix))
        if command.prefix and not any(key.startswith(own) for key in plan.selected):
            # Raise the same error whether or not the revision changed other users' keys, so that it reveals nothing.
            self._keys.authorize(principal, "write-keys", command.prefix)
        async for keys in slices(plan.selected, MEDIUM_BATCH_SIZE):
            # The denial itself is only logged, because it names a key that the caller may not know.
            if any(self._authorizer.prefix_denial(principal, "write-keys", key) for key in keys):
                raise PermissionDenied(
                    f"{failure}: it changed a key that your token may not write; select your own keys with --prefix"
                )
        await _prepare(plan)
        return plan

    def _require_undoable(self, command: UndoKeys, plan: Undo) -> None:
        """If the state refuses an undo with ``conflict``, raise an error that names the cause."""
        if plan.operation_count and (command.partial or not (plan.skipped or plan.dropped)):
            return
        kind: type[UndoConflict | NotRetained] = NotRetained
        if plan.skipped:
            key, reason = next(iter(plan.skipped.items()))
            cause = f"{shown(key)} cannot be reverted, because {REASONS[reason]}"
            if others := len(plan.skipped) + plan.dropped - 1:
                cause += f"; nor can {counted(others, 'other key')}"
            if reason == "changed":
                kind = UndoConflict
        elif plan.dropped:
            cause = f"the versions of {counted(plan.dropped, 'key')} are gone; {self._versions.retention()}"
        else:
            cause = f"it changed no key with the prefix {shown(command.prefix)} that has versions"
        message = f"revision {command.revision} cannot be undone: {cause}; nothing was changed"
        if plan.operation_count:
            count = counted(plan.operation_count, "key")
            message += f". --partial would revert {count}, and its dry run lists the others"
        elif kind is UndoConflict:
            message += f". To overwrite the later change: artemis kv put KEY --from-revision {command.revision - 1}"
        raise kind(message)

    # Restore

    async def preview_restore(
        self, principal: Principal | None, address: str | None, request: RestoreRequest
    ) -> RestorePreview:
        """What a restore would do in the applied state, and how much of it an undo could revert.

        Raises the error with which it would be refused.
        """
        self._keys.check_operation(principal, DeletePrefix(request.prefix))
        plan = await self._plan_restore(principal, address, await self._restore_command(request))
        registry = self._node.registry
        versions: list[Version] = []
        async for keys in slices(plan.changed_keys()):
            versions += [registry.key_versions.version_of(key, registry.keys.by_name.get(key), 0, 0) for key in keys]
        table = registry.key_versions.table
        kept = await same_second(table, request.prefix, request.at_ms)
        steps = await with_writers(table, steps_of(plan), plan.revision)
        return RestorePreview(plan, undoable(versions), kept, steps, *await reverted_writers(table, plan))

    async def restore(
        self, call: CallContext, request: RestoreRequest
    ) -> tuple[KeysRestored, Undoable, SameSecond | None]:
        """Return a prefix to an earlier moment, with one command.

        Also says how much of it an undo can revert, and which changes of the target's second it keeps.
        """
        node = self._node
        described: dict[str, object] = {"prefixes": [request.prefix[: limits.NAME_BYTES_MAX]]}
        call.describe = lambda: described
        self._keys.check_operation(call.principal, DeletePrefix(request.prefix))
        # Without a condition, the fingerprint must stay the one that is stored with earlier outcomes.
        fields = request[:3] if request.unchanged_since is None else request[:4]
        key = idempotency_key(call.request_id, ("restore-keys", *fields))
        command = RestoreKeys(request.prefix, 0)
        async with self._versions.exclusively(call):
            await read_barrier(node, call.deadline)
            # Before the commit, because a deadline that passed afterwards would report a committed restore as failed.
            kept = await same_second(node.registry.key_versions.table, request.prefix, request.at_ms)
            outcome = None if key is None else node.registry.outcome_of(key)
            if outcome is None:
                command = await self._restore_command(request)
                described["to_revision"] = command.revision
                # Planned here first, so that an impossible restore costs the other members nothing.
                described |= _audit_fields(await self._plan_restore(call.principal, call.address, command))
                outcome = await commit(node, call, command, (KeysRestored, Refused), key)
        if isinstance(outcome, KeysRestored):
            has_changes = outcome.restored or outcome.deleted
            return outcome, self._keys.undoable(outcome.revision) if has_changes else "none", kept
        if isinstance(outcome, Refused) and outcome.reason in ("conflict", "too-large"):
            await self._plan_restore(call.principal, call.address, await self._restore_command(request))
            raise UndoConflict("other writes have interfered with the restore; nothing was changed")
        raise error_for(outcome, command, node.registry)

    async def _restore_command(self, request: RestoreRequest) -> RestoreKeys:
        """The command for a request. Raises if the request is invalid, or if restores are unavailable."""
        if not request.prefix and not request.force:
            raise empty_prefix_error()
        if (request.revision is None) == (request.at_ms is None):
            raise InvalidInput("revision", "give either revision or at")
        registry = self._node.registry
        if not registry.key_versions.is_enabled:
            raise NotRetained(f"{shown(request.prefix)} cannot be restored: {self._versions.retention()}")
        if request.revision is not None:
            self._versions.require_reached(request.revision)
            revision = request.revision
        else:
            assert request.at_ms is not None
            if request.at_ms > (now_ms := self._clock.now_ms()) + FUTURE_MS_MAX:
                raise InvalidInput("at", f"is in the future: it is now {iso_time(now_ms)}")
            revision = await revision_at(registry, request.prefix, request.at_ms)
        if request.unchanged_since is None:
            return RestoreKeys(request.prefix, revision)
        self._versions.require_reached(request.unchanged_since, "unchanged_since")
        return RestoreUnchangedKeys(request.prefix, revision, request.unchanged_since)

    async def _plan_restore(self, principal: Principal | None, address: str | None, command: RestoreKeys) -> Restore:
        """Plan a restore. Raises the error with which the applied state would refuse the command."""
        part = self._node.registry.key_versions
        if (backup := part.backup_before(command.revision)) is not None:
            raise NotRetained(
                f"{shown(command.prefix)} cannot be restored to revision {command.revision}: {REASONS['restored']}; "
                f"the backup has revision {backup}; nothing was changed"
            )
        plan = part.restore_of(command)
        await _prepare(plan)
        advice = "restore longer prefixes one by one; nothing was changed"
        if plan.is_too_large:
            rule = f"a restore may change {UNDO_KEYS_MAX} keys, and compare {RESTORE_VISITS_MAX}"
            raise InvalidInput("prefix", f"has too many changed keys: {rule}; {advice}")
        if changed := [key for key, reason in plan.skipped.items() if reason == "changed"]:
            others = f" and {counted(len(changed) - 1, 'other key')}" if changed[1:] else ""
            raise UndoConflict(
                f"the restore would overwrite a change of {shown(changed[0])}{others} that came after its preview; "
                "nothing was changed"
            )
        if not plan.is_complete:
            raise await self._missing_versions(command.prefix, plan)
        self._require_quota(command, plan)
        actor = None if principal is None else principal.actor
        if plan.operation_count and part.payer_of(plan, actor, address) is None:
            rule = f"the limits are {self._size_limits()}"
            raise InvalidInput("prefix", f"its restore would be too large to undo: {rule}; {advice}")
        return plan

    async def _missing_versions(self, prefix: str, plan: Restore) -> NotRetained:
        earliest, slicer = BEGINNING, Slicer(MEDIUM_BATCH_SIZE)
        for moment in plan.limits():
            earliest = max(earliest, moment)
            await slicer.spend()
        missing = [(key, reason) for key, reason in plan.skipped.items() if reason != "session"]
        cause = f"some versions are gone; {self._versions.retention()}"
        if missing and plan.gap == BEGINNING:
            key, reason = missing[0]
            others = f" and {counted(len(missing) - 1, 'other key')}" if missing[1:] else ""
            why = self._versions.retention() if reason == "dropped" else REASONS[reason]
            cause = f"it lacks a version of {shown(key)}{others}; {why}"
        return NotRetained(
            f"{shown(prefix)} cannot be restored that far: {cause}; nothing was changed. "
            f"It can go back to revision {earliest.revision} ({iso_time(earliest.at_ms)})"
        )

    # Shared by undo and restore

    def _require_quota(self, command: UndoKeys | RestoreKeys, plan: Reversal) -> None:
        registry = self._node.registry
        if reason := plan.refusal(registry):
            raise error_for(Refused(registry.revision, reason), command, registry)

    def _size_limits(self) -> str:
        budget = self._node.registry.key_versions.settings.key_versions_bytes
        return f"{UNDO_KEYS_MAX} keys, and a share of key_versions_bytes = {budget}"


def steps_of(plan: Reversal) -> list[UndoStep]:
    """The first page of a dry run: the skipped keys, then the others in order."""
    most = limits.PAGE_ROWS_MAX
    changes = [UndoStep(put.key, "restore", None) for put in plan.puts[:most]]
    changes += [UndoStep(key, "delete", None) for key in plan.deletions[:most]]
    skipped = [UndoStep(key, "skip", plan.skipped[key]) for key in list(plan.skipped)[:most]]
    return [*skipped, *sorted(changes, key=lambda step: step.key)][:most]


async def _prepare(plan: Reversal) -> None:
    for _ in plan.prepare():
        await pause()


def _audit_fields(plan: Reversal) -> dict[str, object]:
    most = limits.OPERATIONS_MAX
    operations: list[PutKey | DeleteKey] = [*plan.puts[:most], *map(DeleteKey, plan.deletions[:most])]
    return audit_fields(sorted(operations, key=lambda each: each.key)[:most])

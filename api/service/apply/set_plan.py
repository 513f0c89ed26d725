"""Plans the operations that make the cluster match all definitions of a set.

At most one set *owns* an object and may prune it. Other sets that define the object *share* it, and one of them
inherits it when the owner drops it. An object's *origin* records which of its fields came from environment variables.

Tokens and issuers are never shared, and a prune deletes them even if a command has changed them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec
from msgspec import UNSET, Struct

from artemis import formats
from artemis.access.tokens import DeleteToken, PutToken
from artemis.api.common.apply.definitions import SECTIONS, Definition, label_of
from artemis.api.common.apply.messages import ApplyRequest, ApplyResult, Change, FieldChange, Problem
from artemis.api.common.coordination.limits import TRANSACTION_BYTES_MAX
from artemis.api.common.errors import PermissionDenied, Rejected, StateConflict
from artemis.api.common.text import counted, shown
from artemis.api.service.apply.describing import Comparison
from artemis.api.service.apply.planning import ObjectPlanner
from artemis.api.service.apply.variables import secret_capable_fields, stored_secrets, unset_variables
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, INSTANCE_BYTES, MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.api.service.teams.usage import gives_names_back, share_warning
from artemis.api.service.traffic.edit_limits import WRITTEN_BYTES_MAX, written_bytes
from artemis.api.service.writes.commit import optimistic
from artemis.api.service.writes.refusals import error_for
from artemis.api.service.writes.token_creation import unchanged
from artemis.apply.ownership import (
    ABSENT,
    ACCESS_KINDS,
    GenerationIs,
    ObjectIs,
    ObjectRef,
    Origin,
    Ownership,
    Role,
    SetEntry,
    UpdateSet,
    version_of,
)
from artemis.common.overrides import with_advice
from artemis.errors import ArtemisError, InvalidInput
from artemis.keys.model import WriteKeys
from artemis.outcomes import RefusalReason, Refused
from artemis.part import Command, Plan, Precondition
from artemis.registry import Registry
from artemis.teams.part import EditTeams
from artemis.traffic.edits import Manage, RoutesAre
from artemis.transactions import WORK_MAX, Transaction

_OVERHEAD_BYTES = 1_024
"""An upper bound on the encoded size of a transaction without its operations."""
_OBSOLETE_ORIGINS_MAX = 100
"""Most origins of deleted objects that one apply removes."""
_TOKENS_PER_WORK = 1_000
"""Each write of a token copies the table of all tokens. Copying this many counts as one unit of work."""
_TOKENS_PER_WORK_BEFORE_UPGRADE = 20
"""Tokens per unit of work while a member may run version 0.10.0, which also encodes all tokens for each write."""


_Holders = tuple[str | None, frozenset[str] | None]


class ObjectOperation(Struct):
    """All that one object adds to the transaction."""

    ref: ObjectRef
    conditions: list[Precondition]
    step: Command | None = None
    role: Role | None = None
    change: Change | None = None
    variables: tuple[tuple[str, str], ...] | None = None
    holders: _Holders = (None, None)
    """The sets that owned and shared the object when the operation was planned."""

    def entry(self) -> SetEntry:
        return SetEntry(self.ref, self.role, self.variables)

    def is_empty(self) -> bool:
        return self.step is None and self.role is None and self.variables is None


class SetPlan:
    """The operations that make the state of one moment match a request."""

    def __init__(self, planner: ObjectPlanner, registry: Registry, request: ApplyRequest, *, is_preview: bool) -> None:
        """``is_preview``: the plan is never committed, so it may have objects that the caller can only read."""
        self._is_preview = is_preview
        self._registry = registry
        self._request = request
        self._ownership = registry.part(Ownership)
        self._planner = planner
        self._access = None if planner.access is None else planner.access.review
        self._slicer = Slicer(HEAVY_BATCH_SIZE // 4)
        self._defined: dict[ObjectRef, str] = {}
        self._generation = self._ownership.generation
        self._tokens = registry.tokens
        self.operations: list[ObjectOperation] = []
        self.result = ApplyResult()

    async def compute(self) -> None:
        for section in SECTIONS:
            for position, definition in enumerate(getattr(self._request.objects, section)):
                path = f"{section}[{position}]"
                errors: list[ArtemisError] = list(definition.errors())
                try:
                    if not errors:
                        await self._define(definition, path)
                except (InvalidInput, PermissionDenied, Rejected, StateConflict) as exc:
                    errors.append(exc)
                self.result.problems += [_problem(path, error) for error in errors]
                await self._slicer.spend(1 + len(msgspec.json.encode(definition)) // (4 * INSTANCE_BYTES))
        if not self.result.problems:
            try:
                await (self._prune() if self._request.prune else self._list_unpruned())
            except (PermissionDenied, Rejected) as exc:
                self.result.problems.append(_problem("", exc))
        if not self.result.problems and self._access is not None:
            deleted = {each.ref for each in self.operations if isinstance(each.step, DeleteToken)}
            self.result.problems += [_problem(self._defined[ref], exc) for ref, exc in self._access.conflicts(deleted)]
        if not self.result.problems:
            await self._remove_obsolete_origins()
            self._sort()
            await self._check_quotas()
        self.result.succeeded = not self.result.problems and not self.result.spared
        if self.result.problems:
            self.result.spared = []
        else:
            self.result.changes = [each.change for each in self.operations if each.change is not None]

    async def _define(self, definition: Definition, path: str) -> None:
        request, ref = self._request, self._planner.locate(definition)
        if ref in self._defined:
            raise Rejected(f"{label_of(ref)} is defined twice")
        self._defined[ref] = path
        if self._planner.is_only_verified(definition, ref):
            self.result.unchanged += 1
            return
        if denial := self._denial(ref):
            raise denial
        conditions = self._conditions(ref)  # before the comparison, during which the state may change
        version = version_of(ref, self._registry)
        comparison = await self._planner.compare(definition, ref)
        self._check_size(comparison)
        self.result.warnings += [Problem(path, f"{label_of(ref)}: {text}") for text in comparison.warnings]

        step, owner = comparison.step, self._ownership.owners.get(ref)
        exists, is_own = version != ABSENT, owner == request.set
        if exists and not is_own and not request.adopt:
            _require_no_adoption(ref, owner, is_changed=step is not None)
        operation = ObjectOperation(ref, conditions, step, holders=self._holders(ref))
        if step is not None:
            may_be_secret = stored_secrets(ref, self._registry).is_unknown
            action: Literal["create", "update"] = "update" if exists else "create"
            operation.change = Change(action, label_of(ref), comparison.fields, path, may_be_secret=may_be_secret)
        elif request.adopt and not is_own:
            operation.change = Change("adopt", label_of(ref), [FieldChange("set", owner, request.set)], path)
        else:
            self.result.unchanged += 1

        if is_own:
            # Record the new version even without a change: someone may have edited the object to what the files now
            # say.
            if step is not None or self._ownership.applied_version(ref) != version:
                operation.role = "own"
        elif request.adopt or ref.kind in ACCESS_KINDS:  # the owner of a deleted token does not go on to share it
            operation.role = "adopt"
        elif not exists:
            operation.role = "own"
        elif request.set not in self._ownership.sharers.get(ref, ()):
            self._begin_to_share(operation, owner, path)

        variables = self._variables(definition, ref, path, comparison)
        if variables is not None and (operation.change or not self._is_recorded(ref, Origin(version, variables))):
            operation.variables = variables
        if not operation.is_empty():
            self.operations.append(operation)

    def _denial(self, ref: ObjectRef) -> PermissionDenied | None:
        """Why the caller may not plan this object, or None."""
        if not self._is_preview:
            return self._planner.denial(ref)
        if not self._planner.may_read(ref):
            # Name the least permission that would help, or people give pull requests a token that writes.
            denial = None if ref.kind in ("team", *ACCESS_KINDS) else self._planner.read_denial(ref)
            return denial or self._planner.denial(ref)
        if self.result.may_apply and (denial := self._planner.denial(ref, is_logged=False)):
            self.result.may_apply = False
            self.result.warnings.append(Problem("", f"this token could not apply the plan: {denial.message}"))
        return None

    def _is_recorded(self, ref: ObjectRef, origin: Origin) -> bool:
        """Whether the stored origin of an unchanged object needs no update.

        A set that only shares the object updates the origin only to mark more fields as secret.
        """
        stored = self._ownership.origins.get(ref)
        if stored is None or stored.version != origin.version:
            return False
        if self._ownership.owners.get(ref) in (None, self._request.set):
            return stored == origin
        return dict(origin.variables).keys() <= dict(stored.variables).keys()

    def _begin_to_share(self, operation: ObjectOperation, owner: str | None, path: str) -> None:
        operation.role = "share"
        if owner is not None:
            text = f"{label_of(operation.ref)}: the set {shown(owner)} defines it too, and owns it"
            self.result.warnings.append(Problem(path, text))

    def _variables(
        self, definition: Definition, ref: ObjectRef, path: str, comparison: Comparison
    ) -> tuple[tuple[str, str], ...] | None:
        """The variables to record for an object. None if they are unknown, or if it has no field for one."""
        if self._request.variables is UNSET and ref.kind != "token":
            return None
        resolved = self._request.variables or {}
        fields = [field for field, _ in secret_capable_fields(definition)]
        if not fields and ref not in self._ownership.origins:
            return None
        variables = {field: resolved[f"{path}.{field}"] for field in fields if f"{path}.{field}" in resolved}
        return tuple(sorted({**variables, **unset_variables(definition), **comparison.credentials}.items()))

    def _holders(self, ref: ObjectRef) -> _Holders:
        return self._ownership.owners.get(ref), self._ownership.sharers.get(ref)

    def _conditions(self, ref: ObjectRef) -> list[Precondition]:
        conditions: list[Precondition] = [ObjectIs(ref, version_of(ref, self._registry))]
        if ref.kind == "rule":  # its edits also depend on the groups of the service
            conditions.append(RoutesAre(ref.service_id, self._registry.traffic.routing.checksum_of(ref.service_id)))
        elif ref.kind == "token":  # its version leaves out the secret
            conditions.append(unchanged(ref.name, self._registry.tokens.get(ref.name)))
        return conditions

    def _check_size(self, comparison: Comparison) -> None:
        if comparison.step is None or isinstance(comparison.step, EditTeams):  # validation bounds the size of a team
            return
        transaction = Transaction((), (comparison.step,))
        if self._registry.refusal(transaction) == "instance-size":
            raise error_for(Refused(0, "instance-size"), transaction, self._registry)
        if len(msgspec.msgpack.encode(transaction)) > TRANSACTION_BYTES_MAX * 3 // 4:
            raise Rejected("is too large for one write")

    def _undefined(self) -> dict[ObjectRef, bytes]:
        """The objects that the set owns and no longer defines, with their versions after its last apply."""
        ownership, name = self._ownership, self._request.set
        owned = dict(ownership.sets.get(name, {}))
        # Version 0.10.0 let a set change a token or an issuer that it only shared. A prune must revoke that too.
        for ref in ownership.shares.get(name, ()):
            if ref.kind in ACCESS_KINDS and ref not in ownership.owners and ownership.sharers[ref] == {name}:
                owned[ref] = ABSENT
        return {ref: version for ref, version in owned.items() if ref not in self._defined}

    async def _list_unpruned(self) -> None:
        """Report the objects that a prune would review. Raises ``PermissionDenied``."""
        owned = self._ownership.sets.get(self._request.set, {})
        # Adding an object to a set requires permission for all its objects. Otherwise one team could add to another
        # team's set, and make that team's next --prune fail.
        is_extended = any(each.role in ("own", "adopt") and each.ref not in owned for each in self.operations)
        # The same holds for sharing an object, because the set may inherit it later.
        new_shares = [each for each in self.operations if each.role == "share" and self.result.may_apply]
        for ref in self._undefined():
            await self._slicer.spend()
            if version_of(ref, self._registry) == ABSENT:
                continue
            if is_extended and (denial := self._denial(ref)):
                raise self._foreign_object(ref, denial)
            if new_shares and (denial := self._planner.denial(ref)):
                for each in new_shares:
                    each.role = None
                new_shares = []
                self.operations = [each for each in self.operations if not each.is_empty()]
                text = f"{self._foreign_object(ref, denial).message}; until then, other sets can prune what it defines"
                self.result.warnings.append(Problem("", text))
            if self._planner.is_visible(ref):
                self.result.unpruned.append(label_of(ref))

    async def _prune(self) -> None:
        """Give up the objects that the set no longer defines. Raises ``PermissionDenied`` and ``Rejected``."""
        undefined = self._undefined()
        spared = set() if self._access is None else self._access.spared(undefined)
        removed = []
        for ref, recorded in undefined.items():
            await self._slicer.spend()
            version = version_of(ref, self._registry)
            if version == ABSENT and self._planner.denial(ref, is_logged=False):
                continue
            if denial := self._denial(ref):
                raise self._foreign_object(ref, denial)
            if ref in spared and version != ABSENT:
                self.result.spared.append(label_of(ref))
                text = f"{label_of(ref)} is not pruned, because this apply uses it; prune it with another token"
                self.result.warnings.append(Problem("", text))
                continue
            operation = ObjectOperation(ref, self._conditions(ref), role="leave", holders=self._holders(ref))
            if version != ABSENT and (reason := self._reason_to_keep(ref, is_changed=version != recorded)):
                self.result.warnings.append(Problem("", f"{label_of(ref)} {reason}"))
            elif version != ABSENT:
                operation.step, operation.change = await self._planner.removal(ref), self._deletion(ref)
                removed.append(ref)
            self.operations.append(operation)
        self._review_removals(removed)

        for ref in list(self._ownership.shares.get(self._request.set, ())):
            await self._slicer.spend()
            # Without the permission, another team uses the same name for its set.
            if ref not in self._defined and ref not in undefined and not self._planner.denial(ref, is_logged=False):
                self.operations.append(ObjectOperation(ref, [], role="leave", holders=self._holders(ref)))

    def _reason_to_keep(self, ref: ObjectRef, *, is_changed: bool) -> str | None:
        """Why a prune leaves an object in the cluster, or None. Keeping is safe for data, but not for access."""
        if ref.kind in ACCESS_KINDS:
            token = self._registry.tokens.get(ref.name) if ref.kind == "token" else None
            return "has become an export, and leaves the set" if token is not None and token.right == "export" else None
        if is_changed:
            return "was changed since the last apply, so it is not pruned, and leaves the set"
        if sharers := self._ownership.sharers.get(ref):
            return f"is not pruned, because the set {shown(min(sharers))} defines it too, and takes it over"
        return None

    def _deletion(self, ref: ObjectRef) -> Change:
        change = Change("delete", label_of(ref))
        if ref.kind == "token" and self._access is not None and (successor := self._access.successor_of(ref.name)):
            change.successor = successor.id
        return change

    def _review_removals(self, removed: Sequence[ObjectRef]) -> None:
        """Refuse a prune with the wrong files, and doubt one that leaves no token."""
        request = self._request
        if not removed or request.prune_all:
            return
        held = {*self._ownership.sets.get(request.set, ()), *removed}
        only_revokes = request.no_tokens is True and all(ref.kind in ACCESS_KINDS for ref in removed)
        # Files that share no service and no directory of keys with the set are probably the wrong ones.
        if not only_revokes and set(map(_topic, held)).isdisjoint(map(_topic, self._defined)):
            raise Rejected(
                f"--prune would delete {counted(len(removed), 'object')} of the set {shown(request.set)}, such as "
                f"{label_of(removed[0])}, and the files define nothing related; if that is intended, use --prune-all"
            )
        tokens = [ref for ref in held if ref.kind == "token" and self._registry.tokens.get(ref.name) is not None]
        if self._access is None or len(tokens) < 2:
            return
        if not any(ref in self._defined or self._access.successor_of(ref.name) for ref in tokens):
            self.result.doubts.append(f"the files define none of the {len(tokens)} tokens of the set")

    def _sort(self) -> None:
        """Order the operations, which matters if they take several transactions."""
        self.operations.sort(key=_order)
        if (access := self._access) is None:
            return
        # The caller's own token comes last, because its change may end the permission for further transactions.
        self.operations.sort(key=lambda each: (access.is_in_use(each.ref), not access.comes_first(each.ref)))
        for each in self.operations:
            if each.change is not None and each.ref.kind == "token":
                each.change.needs_all = access.is_in_use(each.ref) or access.comes_first(each.ref)

    async def _remove_obsolete_origins(self) -> None:
        """Remove the origins of objects that were deleted after leaving their set, if this apply writes anyway."""
        ownership = self._ownership
        if not self.operations:
            return
        obsolete: list[ObjectRef] = []
        async for chunk in slices(list(ownership.origins), MEDIUM_BATCH_SIZE):
            unowned = [ref for ref in chunk if ref not in ownership.owners and ref not in self._defined]
            obsolete += [ref for ref in unowned if ownership.has_obsolete_origin(ref, version_of(ref, self._registry))]
        self.operations += [
            ObjectOperation(ref, [], holders=self._holders(ref)) for ref in obsolete[:_OBSOLETE_ORIGINS_MAX]
        ]

    def _foreign_object(self, ref: ObjectRef, denial: PermissionDenied) -> PermissionDenied:
        """The error that the set owns an object which the caller may not change."""
        if self._planner.is_visible(ref):
            what = f"{label_of(ref)}: {denial.message}"
        else:
            what = "an object that this token may not read"
        if self._request.prune:
            return PermissionDenied(f"cannot prune {what}")
        return PermissionDenied(
            f"choose another name than {shown(self._request.set)} for this set, because that set owns {what}"
        )

    async def _check_quotas(self) -> None:
        if any(isinstance(each.step, EditTeams) for each in self.operations) and not self._planner.may_read_all_teams():
            text = "the teams and the quotas are not compared with other teams, which this token may not read"
            self.result.warnings.append(Problem("", text))
            return
        plan = Plan()
        if reason := await self._refusal(plan):
            error = error_for(Refused(0, reason), Transaction((), ()), self._registry)
            self.result.problems.append(Problem("", error.message))
        elif warning := self._unowned_share_warning(plan):
            self.result.warnings.append(Problem("", f"with these changes, {warning}"))

    def _unowned_share_warning(self, plan: Plan) -> str | None:
        """The warning if the operations give names back to ``NO_TEAM``, and leave its share nearly used up."""
        if plan.new_accounts is None:
            return None
        teams = self._registry.teams.by_name
        edits = {each.ref.name: each.step for each in self.operations if isinstance(each.step, EditTeams)}
        stored = [team for edit in edits.values() for team in edit.puts]
        if not gives_names_back([teams[name] for name in edits if name in teams], stored):
            return None
        accounts = plan.new_accounts()
        return share_warning(plan.growth(accounts, self._registry).applied_to(accounts.unowned))

    async def _refusal(self, plan: Plan) -> RefusalReason | None:
        """Add all operations to ``plan``. Returns why the cluster would refuse them as one transaction, or None.

        This is only a precheck: the state machine checks each batch again when it is applied.
        """
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        # The teams are planned together, because a name may move from one to another.
        of_teams = [each for each in self.operations if isinstance(each.step, EditTeams)]
        others = [[each] for each in self.operations if not isinstance(each.step, EditTeams)]
        for operations in (of_teams, *others):
            for step in self.transaction(operations).steps:
                if reason := self._registry.plan(step, plan):
                    return reason
                await slicer.spend(1 + step.work())
        return plan.refusal(self._registry)

    def first_batch(self) -> list[ObjectOperation]:
        """As many operations as fit into one transaction.

        Deletions come after other changes, so an object is deleted only once its replacement exists.
        """
        work, size, written = 2, _OVERHEAD_BYTES, 0
        is_upgraded = self._registry.log_format >= formats.REVOKED_SECRETS
        tokens_per_work = _TOKENS_PER_WORK if is_upgraded else _TOKENS_PER_WORK_BEFORE_UPGRADE
        for count, each in enumerate(self.operations):
            work += len(each.conditions) + 1 + (0 if each.step is None else each.step.work())
            size += len(msgspec.msgpack.encode((each.entry(), each.conditions, each.step)))
            if isinstance(each.step, Manage):
                written += written_bytes(each.step, self._registry.traffic)
            if each.ref.kind == "token" and each.step is not None:
                work += (len(self._tokens) + count) // tokens_per_work
            if count and (work > WORK_MAX or size > TRANSACTION_BYTES_MAX or written > WRITTEN_BYTES_MAX):
                return self.operations[:count]
        return self.operations

    def is_outdated(self, operations: Sequence[ObjectOperation] = ()) -> bool:
        """Whether another apply has changed this set, or the sets that hold the objects of these operations."""
        if self._ownership.may_have_changed(self._request.set, self._generation):
            return True
        # Another apply may have given the same secret to another token.
        if self._registry.tokens is not self._tokens and any(isinstance(each.step, PutToken) for each in operations):
            return True
        return any(each.holders != self._holders(each.ref) for each in operations)

    def transaction(self, operations: Sequence[ObjectOperation]) -> Transaction:
        """The transaction for these operations. It fails if any set changes after this call."""
        generation = GenerationIs(self._ownership.generation)
        conditions = [generation, *(one for each in operations for one in each.conditions)]
        steps = [*_merged([each.step for each in operations if each.step is not None])]
        ownership = UpdateSet(self._request.set, tuple(each.entry() for each in operations))
        return optimistic((*steps, ownership), conditions)


def _require_no_adoption(ref: ObjectRef, owner: str | None, *, is_changed: bool) -> None:
    """Raise ``Rejected`` if a set must own this existing object to define it.

    Sets can share data. But they cannot share access, or removing a token from the files would not revoke it.
    """
    if owner is not None and (is_changed or ref.kind in ACCESS_KINDS):
        raise Rejected(f"{label_of(ref)} belongs to the set {shown(owner)}; to move it to this one, use --adopt")
    if ref.kind in ACCESS_KINDS:
        raise Rejected(f"{label_of(ref)} exists, and no set owns it; to let these files manage it, use --adopt")


def _order(operation: ObjectOperation) -> int:
    """The sort key of an operation.

    Teams come first, because their shares apply to the rest, and give up names before others take them. Ownership
    bookkeeping comes last, so that the real changes fit into as few transactions as possible.
    """
    if operation.change is None:
        return 4
    if not isinstance(operation.step, EditTeams):
        return 3
    return ("delete", "update", "create").index(operation.change.action)


def _merged(steps: Sequence[Command]) -> Iterator[Command]:
    """The steps, with one for all teams, and one for all keys, so that watchers see those at a single revision."""
    if edits := [step for step in steps if isinstance(step, EditTeams)]:
        puts = tuple([team for step in edits for team in step.puts])
        yield EditTeams(puts, tuple([name for step in edits for name in step.deletions]))
    yield from (step for step in steps if not isinstance(step, WriteKeys | EditTeams))
    if writes := [write for step in steps if isinstance(step, WriteKeys) for write in step.operations]:
        yield WriteKeys(tuple(writes))


def _topic(ref: ObjectRef) -> tuple[str, str]:
    if ref.kind in ACCESS_KINDS:
        return "access", ""
    if ref.kind == "team":
        return ref.kind, ref.name
    return ("key", ref.name.rpartition("/")[0]) if ref.kind == "key" else ("service", ref.service_id)


def _problem(path: str, error: ArtemisError) -> Problem:
    # A problem has no reason code, and only the command shows it.
    text = with_advice(error.rule if isinstance(error, InvalidInput) else error.message, error.reason_code, "command")
    if not isinstance(error, InvalidInput):
        return Problem(path, text, isinstance(error, PermissionDenied))
    if error.field == "instance":  # the definition as a whole
        return Problem(path, text)
    return Problem(f"{path}.{error.field}", text)

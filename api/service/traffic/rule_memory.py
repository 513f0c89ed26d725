"""Keeps the ``RuleMemory`` of route rules up to date.

The node that accepts a write computes the new memory, and stores it with the edits in one command. That command must
have the condition ``RoutesAre``, so that it cannot overwrite the memory of a concurrent change.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from artemis import formats
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer
from artemis.api.service.traffic.rollbacks import Rollbacks
from artemis.api.service.traffic.rule_history import replay_memories
from artemis.api.service.traffic.rule_weights import (
    Split,
    nonzero,
    of_groups_with_shares,
    released_weights,
    staged_weights,
    weights_of_names,
)
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.edits import Begin, Edit, End, PutLink, PutMemory, ReleaseLink
from artemis.traffic.model import ROLLBACK, STAGE, Author, GroupKey, LastShare, RouteRule, RuleMemory
from artemis.traffic.operation_log import OperationLog
from artemis.traffic.routing import GroupEdit, LinkEdit, Routing, RuleEdit, ScopedName, key_of_rule, row_key_of
from artemis.traffic.weights import CANARY


async def memories_of(registry: Registry, rules: Iterable[RouteRule]) -> dict[ScopedName, RuleMemory]:
    """The memory of rules that are not deleted. The operation log stands in for those that are not stored yet."""
    stored = [(rule, registry.traffic.routing.memory_of(rule)) for rule in rules]
    replayed = await replay_memories(registry, [rule for rule, memory in stored if memory is None])
    return replayed | {key_of_rule(rule): memory for rule, memory in stored if memory is not None}


async def memory_edits(registry: Registry, edits: Sequence[Edit], by: Author, *, by_name: bool) -> list[Edit]:
    """The edits that update the memory of each rule that ``edits`` change.

    ``by_name``: how the weights that they write apply. A release keeps that of the staged weights.
    """
    if registry.log_format < formats.RULE_MEMORY:
        return []
    old = registry.traffic.routing
    by_rule: dict[ScopedName, list[Edit]] = {}
    for edit in edits:
        if isinstance(edit, RuleEdit) and isinstance(key := row_key_of(edit), ScopedName):
            by_rule.setdefault(key, []).append(edit)
    before = {key: rule for key in by_rule if (rule := old.rules.get(key)) is not None and not rule.deleted}
    memories = await memories_of(registry, before.values())
    new = await _edited_copy(old, edits if by_rule else ())

    rollbacks = [edit for edit in edits if isinstance(edit, Begin | End) and edit.operation == ROLLBACK]
    updates: list[Edit] = []
    slicer = Slicer(HEAVY_BATCH_SIZE)
    for key, own in by_rule.items():
        await slicer.spend(len(own))
        rule = new.rules.get(key)
        if rule is None or rule.deleted:
            continue
        is_by_name = by_name or key.name == CANARY
        if key in before:
            memory = _after_staging(memories[key], rule, own, registry, by_name=is_by_name)
            if by.is_java or by.operation != STAGE:
                memory = _after_release(memory, before[key], rule, [*own, *rollbacks])
        elif by.is_java:
            continue  # a new rule by zone has nothing to remember
        else:
            memory = RuleMemory(is_by_name, is_by_name)
        if memory != old.memory_of(rule):
            updates.append(PutMemory(key.service_id, key.name, memory))
    return updates


async def _edited_copy(routing: Routing, edits: Iterable[Edit]) -> Routing:
    """The rules and groups that ``edits`` name, as they are afterwards."""
    copy, slicer = Routing(OperationLog(), routing.next_ids), Slicer(HEAVY_BATCH_SIZE)
    for edit in edits:
        if not isinstance(edit, GroupEdit | RuleEdit):
            continue
        key = row_key_of(edit)
        if isinstance(key, ScopedName) and key in routing.rules and key not in copy.rules:
            copy.rules.put(key, routing.rules[key])
        group = edit.group.canonical if isinstance(edit, LinkEdit) else key
        if isinstance(group, GroupKey) and group in routing.groups and group not in copy.groups:
            copy.groups.put(group, routing.groups[group])
        copy.edit(edit, Author())
        await slicer.spend()
    return copy


def _after_staging(
    memory: RuleMemory, rule: RouteRule, edits: Sequence[Edit], registry: Registry, *, by_name: bool
) -> RuleMemory:
    """Note what ``edits`` have staged. ``rule`` is their result."""
    written = {canonical(edit.group.name).strip() for edit in edits if isinstance(edit, PutLink)}
    if not written:
        return memory
    returns = {name: at_ms for name, at_ms in memory.staged_returns.items() if name not in written}
    if staged_weights(rule) is None:
        return replace(memory, staged_by_name=by_name, staged_returns={})
    began_ms = Rollbacks(registry, rule.service_id).began_ms
    returns |= {name: began_ms[name] for name in sorted(written) if name in began_ms}
    return replace(memory, staged_by_name=by_name, staged_returns=returns)


def _after_release(memory: RuleMemory, before: RouteRule, after: RouteRule, edits: Sequence[Edit]) -> RuleMemory:
    """Note the change of the released weights, if ``edits`` make one."""
    was = Split(released_weights(before), memory.by_name)
    has_released = any(isinstance(edit, ReleaseLink) for edit in edits)
    now = Split(released_weights(after), memory.staged_by_name if has_released else memory.by_name)
    began = {canonical(edit.target.name).strip() for edit in edits if isinstance(edit, Begin)}
    ended = {canonical(edit.target.name).strip() for edit in edits if isinstance(edit, End)}
    if now.is_same_as(was):
        # After another request for weights, undoing the last change no longer means undoing its rollback.
        withdrawn = tuple(name for name in memory.withdrawn if name in began or not has_released)
        return replace(memory, by_name=now.by_name, withdrawn=withdrawn)

    sums = +weights_of_names(was.weights)
    change = 1 + max((each.change for each in memory.last_shares.values()), default=0)
    last_shares = {**memory.last_shares, **{name: LastShare(change, weight) for name, weight in sums.items()}}
    linked = {link.group.name.strip() for link in after.links}
    weighted = {key.name.strip() for key in nonzero(now.weights)}
    if sums:
        previous = tuple(of_groups_with_shares(was.weights).items())
        memory = replace(memory, previous=previous, previous_by_name=was.by_name)
    return replace(
        memory,
        by_name=now.by_name,
        withdrawn=tuple(sorted((began & sums.keys()) - weighted)),
        resumed=tuple(sorted(ended & weighted)),
        last_shares={name: each for name, each in last_shares.items() if name in linked},
    )

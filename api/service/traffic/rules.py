"""Creates, reweights, releases, promotes, rolls back and deletes route rules. Each change is one atomic command.

A route rule divides the requests of a service's callers among groups of instances, by weight. A new weight is staged
until it is released. A pull-out drains instances. A group that was rolled back (``rollbacks``) returns only if a
request names it, or undoes that rollback.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import Rejected, guard_refusal
from artemis.api.common.text import counted, shown
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.context import CallContext
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer
from artemis.api.service.spelling import suggestion
from artemis.api.service.traffic.availability import Assumed, Availability, availability_of, count_available
from artemis.api.service.traffic.edit_limits import ITEMS_MAX, bounded_edits
from artemis.api.service.traffic.effects import WARNINGS_MAX, TrafficWarning, bounded, none_available
from artemis.api.service.traffic.former_groups import FormerGroups, former_groups, left_behind
from artemis.api.service.traffic.rule_memory import memory_edits
from artemis.api.service.traffic.rule_plans import CanaryShare, GroupWeight, Planner, planner_for, without_groups
from artemis.api.service.traffic.rule_reports import RuleEffect, pooled_zones, rule_warnings, summary_of
from artemis.api.service.traffic.rule_weights import Split, Weights, nonzero
from artemis.api.service.traffic.service import Intent, TrafficService
from artemis.api.service.traffic.shares import RuleShares, shares_of
from artemis.api.service.traffic.unmatched import unknown_service
from artemis.api.service.work import memory_scope
from artemis.api.service.writes.commit import update
from artemis.model import canonical
from artemis.traffic.edits import (
    Begin,
    DeleteLink,
    DeleteRule,
    Edit,
    End,
    PutGroup,
    PutLink,
    PutRule,
    ReleaseLink,
    RoutesAre,
    Widen,
)
from artemis.traffic.model import Author, GroupKey, RouteRule
from artemis.traffic.operation_log import OperationLog
from artemis.traffic.routes import ACTIVE, WEIGHTED, is_active
from artemis.traffic.routing import Routing, ScopedName
from artemis.traffic.weights import CANARY


class _Plan(NamedTuple):
    edits: Sequence[Edit]
    warnings: Sequence[TrafficWarning] = ()
    by_name: bool = False
    """How the weights in ``edits`` apply."""


class RuleService:
    """Changes and describes route rules. The methods raise ``ArtemisError``."""

    def __init__(
        self, node: ReplicatedRegistry, traffic: TrafficService, filters: DiscoveryFilters | None, region_id: str
    ) -> None:
        self._node = node
        self._traffic = traffic
        self._filters = filters
        self._region_id = region_id

    def rules(self, service_id: str, scope: ServiceScope | None = None) -> list[RouteRule]:
        """The route rules of a canonical ``service_id``. An empty id selects all services in ``scope``."""
        rules = self._node.registry.traffic.routing.rules
        found = rules.of_service(service_id) if service_id else rules.values()
        return [rule for rule in found if not rule.deleted and may_read(scope, rule.service_id)]

    async def shares(self, rules: Sequence[RouteRule]) -> list[RuleShares]:
        """How each rule divides requests now."""
        found: dict[int, RuleShares] = {}
        by_service: dict[str, list[RouteRule]] = {}
        for rule in rules:
            by_service.setdefault(canonical(rule.service_id), []).append(rule)
        slicer = Slicer(HEAVY_BATCH_SIZE)
        for service_id, own in by_service.items():
            with memory_scope():
                instances = await self._instances(service_id)
                for rule in own:
                    found[rule.id] = await shares_of(rule, self._node.registry.traffic.routing, instances)
                    await slicer.spend(1 + len(rule.links) + len(instances))
        return [found[rule.id] for rule in rules]

    async def set_weights(
        self,
        call: CallContext,
        service_id: str,
        name: str,
        wanted: Sequence[GroupWeight] | CanaryShare,
        intent: Intent,
        *,
        stage: bool = False,
        force: bool = False,
    ) -> RuleEffect:
        """Create a rule or replace its weights. With ``stage``, they take effect only after ``release``.

        Without ``force``, raises ``Rejected`` if a group is probably misspelled.
        """

        async def plan() -> _Plan:
            rule = self._find(service_id, name)
            if stage and rule is None:
                raise Rejected("stage: a new rule has no weights to keep until the release; create it first")
            names = [wanted.group_id] if isinstance(wanted, CanaryShare) else [each.group_id for each in wanted]
            planner = await self._planner(call, service_id, name, rule)
            split = planner.for_canary(wanted) if isinstance(wanted, CanaryShare) else planner.for_groups(wanted)
            if not force:
                await refuse_unknown_group(planner, wanted, split)
            warnings = await self._unknown_groups(service_id, planner, names)
            if canonical(name) == CANARY and not isinstance(wanted, CanaryShare):
                warnings += pooled_zones(wanted)
            if stage:
                return _plan_of(planner, split, await self._staging_edits(service_id, name, planner, split), warnings)
            edits = await self.weight_edits(service_id, name, split.weights) + planner.resuming(split, split.names)
            return _plan_of(planner, split, edits, warnings)

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def _staging_edits(self, service_id: str, name: str, planner: Planner, split: Split) -> list[Edit]:
        """The edits that stage weights, and change no share."""
        current = planner.current
        new = [key for key in split.weights if key not in current.weights]
        # A new link needs a released weight, because callers use a default without one. The weight 0 would exclude a
        # zone from a rule by name, so a group with a share divides it among its zones again.
        released = dict.fromkeys(new, 0)
        if current.by_name and any(key.name.strip() in current.names for key in new):
            released |= planner.in_current_zones(current).weights
        weights = dict.fromkeys(released, 0) | split.weights
        return await self.weight_edits(service_id, name, weights, released=released)

    async def promote(
        self, call: CallContext, service_id: str, name: str, group_id: str, intent: Intent, *, force: bool = False
    ) -> RuleEffect:
        """Finish a rollout: give a group all requests, and end the rollbacks of groups that have no instances left.

        Without ``force``, raises ``Rejected`` if the group has no available instance.
        """

        async def plan() -> _Plan:
            planner = await self._planner(call, service_id, name, self._find(service_id, name))
            split = planner.for_canary(CanaryShare(group_id, 100))
            warnings = await self._unknown_groups(service_id, planner, [group_id])
            if not force and not planner.has_available(group_id):
                empty = f"Group {shown(group_id)} of {shown(service_id)} has no available instance."
                raise guard_refusal(f"{warnings[0].text if warnings else empty} Nothing was changed", "empty-group")
            edits = await self.weight_edits(service_id, name, split.weights) + planner.resuming(split, split.names)
            in_use = {*split.names, *(key.name.strip() for key in planner.registered)}
            edits += planner.rollbacks.end_unused(in_use, ITEMS_MAX - len(edits))
            return _plan_of(planner, split, edits, warnings)

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def release(self, call: CallContext, service_id: str, name: str, intent: Intent) -> RuleEffect:
        """Activate the staged weights of a rule. In a dry run, the result's ``rule`` shows them as still staged."""

        async def plan() -> _Plan:
            rule = await self._require(call, service_id, name)
            planner = await self._planner(call, service_id, name, rule)
            if (split := planner.staged) is None:
                return _Plan([], [TrafficWarning("unchanged", "The rule has no staged weights.")])
            rollbacks = planner.rollbacks
            returning = dict.fromkeys(key.name.strip() for key in nonzero(split.weights) if rollbacks.excludes(key))
            for each in returning:
                # Only a weight that was staged after the rollback says that the group is to return.
                if planner.memory.staged_returns.get(each) != rollbacks.began_ms[each]:
                    raise Rejected(
                        f"The staged weights include group {shown(each)}, which was rolled back. "
                        "Stage them again, with or without that group."
                    )
            former = await former_groups(self._node.registry, rule, nonzero(split.weights), stage=False)
            edits: list[Edit] = [DeleteLink(rule.name, key) for key in former.unlinked]
            edits += [
                ReleaseLink(rule.name, link.group) for link in rule.links if link.weight != link.unreleased_weight
            ]
            return _plan_of(planner, split, edits + planner.resuming(split, returning))

        effect = await self._on_current_rules(call, service_id, name, intent, plan)
        if intent.dry_run:
            return replace(effect, rule=(await self.shares([await self._require(call, service_id, name)]))[0])
        return effect

    async def roll_back(
        self, call: CallContext, service_id: str, name: str, group_id: str | None, intent: Intent
    ) -> RuleEffect:
        """Withdraw a canary group: give it no weight and pull it out. Without a group, restore the previous weights."""

        async def plan() -> _Plan:
            if group_id is None:
                return await self._plan_undo(call, service_id, name)
            # A bad release may have started without the canary rule. A missing rule of another name is a typing error.
            rule = (
                self._find(service_id, name)
                if canonical(name) == CANARY
                else await self._require(call, service_id, name)
            )
            planner = await self._planner(call, service_id, name, rule)
            if not (groups := planner.groups_named(group_id)):
                similar = await suggestion(group_id, planner.group_names)
                raise Rejected(f"group_id: {shown(service_id)} has no group {shown(group_id)}.{similar}")
            planner.require_other_serving(groups)
            split = planner.for_canary(CanaryShare(group_id, 0))
            edits = await self.weight_edits(service_id, name, split.weights) + planner.rollbacks.begin(groups)
            return _plan_of(planner, split, edits)

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def _plan_undo(self, call: CallContext, service_id: str, name: str) -> _Plan:
        """Plan to restore the weights from before a rule's last change, and the rollbacks that it began or ended."""
        rule = await self._require(call, service_id, name)
        planner = await self._planner(call, service_id, name, rule)
        memory, rollbacks = planner.memory, planner.rollbacks
        if not memory.previous:
            command = planner.command("rollback", "GROUP")
            raise Rejected(f"rule: {shown(rule.name)} has no earlier weights. To withdraw a group, run: {command}")

        split = planner.in_current_zones(Split(dict(memory.previous), memory.previous_by_name))
        # Other groups that have been rolled back since they had these weights stay out.
        returning = [each for each in split.names if each in memory.withdrawn]
        left_out = [
            key for key in nonzero(split.weights) if rollbacks.excludes(key) and key.name.strip() not in returning
        ]
        if left_out:
            split = without_groups(split, set(left_out))
        if not split.weights:
            raise Rejected(
                f"rule: the earlier weights of {shown(rule.name)} are all for groups that were rolled back. To use one "
                f"of them, run: {planner.command('set', left_out[0].name, '100')}. To withdraw a group, run: "
                f"{planner.command('rollback', 'GROUP')}"
            )
        warnings = [
            TrafficWarning("still-out", f"Group {shown(each)} was rolled back, so it does not get its earlier weight.")
            for each in dict.fromkeys(key.name for key in left_out)
        ]

        edits = await self.weight_edits(service_id, name, split.weights) + rollbacks.end(returning)
        # A group that the last change has resumed is rolled back again.
        resumed = set(memory.resumed).intersection(planner.current.names).difference(split.names)
        leaving = [key for key in planner.current.weights if key.name.strip() in resumed]
        planner.require_other_serving(leaving, returning)
        edits += rollbacks.begin(leaving)
        return _plan_of(planner, split, edits, warnings)

    async def delete(self, call: CallContext, service_id: str, name: str, intent: Intent) -> RuleEffect:
        """Delete a rule, so that callers treat all instances alike. Groups that were rolled back stay out."""

        async def plan() -> _Plan:
            rule = await self._require(call, service_id, name)
            planner = await self._planner(call, service_id, name, rule)
            return _Plan(planner.keeping_out([DeleteRule(rule.service_id, rule.name)], Split({}, by_name=False)))

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def _on_current_rules(
        self, call: CallContext, service_id: str, name: str, intent: Intent, plan: Callable[[], Awaitable[_Plan]]
    ) -> RuleEffect:
        """Plan and make a change, and plan it again if another request changes the routes of its service first.

        Otherwise two concurrent changes would be merged: each sets to 0 only the groups that it knows.
        """

        async def attempt() -> RuleEffect:
            expected = self._traffic.routes_now(canonical(service_id))
            # A retry is not planned, because the effect of its first attempt may be a reason to refuse it.
            planned = _Plan([]) if self._traffic.is_retry(call, intent) else await plan()
            return await self._change(call, service_id, name, planned, intent, expected)

        self._traffic.authorize(call, service_id)
        await self._traffic.prepare(call, intent)
        return await update(self._node, call, attempt)

    async def weight_edits(
        self,
        service_id: str,
        name: str,
        weights: Weights,
        *,
        released: Weights | None = None,
        planned: Iterable[GroupKey] = (),
    ) -> list[Edit]:
        """The edits after which a rule has exactly these weights. Its other groups get 0, or are unlinked.

        They begin and end no pull-out. ``planned``: groups that get instances in the same write. With
        ``released``, the weights are only staged, after these have been released.
        """
        rule = self._find(service_id, name, deleted=True)
        if rule is None:
            former = FormerGroups()
        elif rule.deleted:  # creating it again would restore its links
            former = left_behind(self._node.registry.traffic, rule, weights)
        else:
            former = await former_groups(
                self._node.registry, rule, weights, stage=released is not None, planned=planned
            )
        return list(self._weight_edits(service_id, name, weights, former, released))

    def _weight_edits(
        self, service_id: str, name: str, weights: Weights, former: FormerGroups, released: Weights | None
    ) -> Iterator[Edit]:
        routing, old = self._node.registry.traffic.routing, self._find(service_id, name, deleted=True)
        links = () if old is None else old.links
        if old is None or old.deleted or not is_active(old.status):
            description, strategy = (None, WEIGHTED) if old is None else (old.description, old.strategy)
            yield PutRule(service_id, name, description, ACTIVE, strategy)
        yield from (DeleteLink(name, key) for key in former.unlinked)
        if old is None or not old.deleted:
            weights = {link.group: 0 for link in links} | weights
            weights = {key: weight for key, weight in weights.items() if key not in former.untouched}
        for key in weights:
            if key not in routing.groups or routing.groups[key].deleted:
                yield PutGroup(key, "", None, ACTIVE, create_only=True)
        if released:
            yield from (PutLink(name, key, weight) for key, weight in released.items())
            yield from (ReleaseLink(name, key) for key in released)
        yield from (PutLink(name, key, weight) for key, weight in weights.items())
        if released is None:
            yield from (ReleaseLink(name, key) for key in weights)

    async def _change(
        self, call: CallContext, service_id: str, name: str, plan: _Plan, intent: Intent, expected: RoutesAre
    ) -> RuleEffect:
        """Apply a plan, unless this is a dry run, and compare what callers get before and after it."""
        edits = bounded_edits(plan.edits)
        self._traffic.check_strict(call, intent, plan.warnings)
        key, registry = ScopedName(canonical(service_id), canonical(name)), self._node.registry
        old = _copy_of(registry.traffic.routing, key)
        memories = await memory_edits(registry, edits, intent.by, by_name=plan.by_name)
        before = await self._instances(service_id)
        if intent.dry_run:
            new = _copy_of(self._node.registry.traffic.routing, key)
            after = await self._instances(service_id, self._simulate([*edits, *memories], new))
        else:
            if edits or self._traffic.is_retry(call, intent):  # a retry waits for the first attempt's pull-outs
                await self._traffic.apply(call, edits, intent, expected, memories)
            new = _copy_of(self._node.registry.traffic.routing, key)
            after = await self._instances(service_id, may_refuse=False)
        stored = new.rules.get(key) or _forgotten_rule(service_id, name)
        rule = await shares_of(stored, new, after)
        was = await shares_of(old.rules[key], old, before) if key in old.rules else None
        available = await count_available(after)
        loses_all = not available and await count_available(before) > 0
        warnings = list(plan.warnings)
        if loses_all:
            warnings.append(none_available(registry, service_id))
        if stored.deleted:
            summary = f"callers choose among the {counted(available, 'available instance')}"
        else:
            summary = summary_of(was, rule)
            route = next(iter(new.routes([stored]).rules), None)
            quiet = loses_all or any(each.code == "no-match" for each in plan.warnings)
            warnings += await rule_warnings(rule, route, after, quiet=quiet)
        return RuleEffect(summary, rule, bounded(warnings), loses_all)

    def _simulate(self, edits: Iterable[Edit], routing: Routing) -> Assumed:
        """Apply edits to a copy of the routing tables, and return the targets that they pull out or bring back."""
        assumed = {}
        for edit in edits:
            if isinstance(edit, Begin):
                assumed[edit.target] = True
            elif isinstance(edit, Widen):
                assumed[edit.target.in_all_zones] = True
            elif isinstance(edit, End):
                row = self._node.registry.traffic.operations.get(edit.target)
                assumed[edit.target] = row is not None and any(each.name != edit.operation for each in row.operations)
            else:
                routing.edit(edit, Author())
        return assumed

    async def _instances(
        self, service_id: str, assumed: Assumed | None = None, *, may_refuse: bool = True
    ) -> list[Availability]:
        return await availability_of(
            self._node.registry, self._filters, service_id, assumed or {}, may_refuse=may_refuse
        )

    async def _planner(self, call: CallContext, service_id: str, name: str, rule: RouteRule | None) -> Planner:
        """Create a planner that counts rolled-back groups as in traffic, because naming one ends its pull-out."""
        planner = await planner_for(self._node.registry, service_id, self._region_id, name, rule)
        ended = planner.rollbacks.end(planner.rollbacks.began_ms)
        instances = await self._instances(service_id, self._simulate(ended, Routing(OperationLog(), {})))
        await planner.count(instances)
        if not planner.registered and rule is None:
            # A rule needs the zones of its groups, and these are known only from local instances.
            if instances:
                text = "has only instances of other regions now, and a new rule needs one of its own"
                raise Rejected(f"service_id: {shown(service_id)} {text}")
            raise Rejected(f"service_id: {await self._unknown_service(call, service_id)}")
        return planner

    async def _unknown_service(self, call: CallContext, service_id: str) -> str:
        return await unknown_service(self._node.registry, service_id, self._traffic.read_scope(call))

    async def _unknown_groups(self, service_id: str, planner: Planner, names: Sequence[str]) -> list[TrafficWarning]:
        known = planner.group_names
        others, stripped = sorted(known - set(map(canonical, names))), {name.strip() for name in known}
        return [
            TrafficWarning(
                "no-match",
                f"No instance of {shown(service_id)} is in group {shown(name)}.{await suggestion(name, others)}",
            )
            for name in [name for name in names if canonical(name).strip() not in stripped][:WARNINGS_MAX]
        ]

    def _find(self, service_id: str, name: str, *, deleted: bool = False) -> RouteRule | None:
        rule = self._node.registry.traffic.routing.rules.get(ScopedName(canonical(service_id), canonical(name)))
        return None if rule is None or (rule.deleted and not deleted) else rule

    async def _require(self, call: CallContext, service_id: str, name: str) -> RouteRule:
        rule = self._find(service_id, name)
        if rule is not None:
            return rule
        if names := [each.name for each in self.rules(canonical(service_id))]:
            similar = await suggestion(name, names)
        elif self._node.registry.whole_service(service_id) is None:
            similar = f" {await self._unknown_service(call, service_id)}"
        else:
            similar = ""
        raise Rejected(f"rule: {shown(service_id)} has no route rule named {shown(name)}.{similar}")


async def refuse_unknown_group(planner: Planner, wanted: Sequence[GroupWeight] | CanaryShare, split: Split) -> None:
    """Raise ``Rejected`` if ``wanted`` has probably misspelled a group."""
    if found := planner.unknown_group(wanted, split):
        name, effect = found
        similar = await suggestion(name, sorted(planner.group_names - {name}))
        cause = f"Group {shown(name)} has no instance, and never had a share.{similar} {effect}"
        raise guard_refusal(f"{cause}. Nothing was changed", "unknown-group")


def _plan_of(planner: Planner, split: Split, edits: list[Edit], warnings: Sequence[TrafficWarning] = ()) -> _Plan:
    """Complete the plan of ``edits``, which write ``split``."""
    if discarded := planner.discarded(split):
        warnings = [*warnings, TrafficWarning("replaced", f"This {discarded}.")]
    return _Plan(planner.keeping_out(edits, split), warnings, split.by_name)


def _forgotten_rule(service_id: str, name: str) -> RouteRule:
    """Stands for a rule that was deleted, and then forgotten before the response to that request."""
    return RouteRule(0, service_id, name, None, ACTIVE, WEIGHTED, deleted=True)


def _copy_of(routing: Routing, key: ScopedName) -> Routing:
    """A copy of one rule and the groups of its service, which later log entries do not change."""
    copy = Routing(OperationLog(), routing.next_ids)
    if (rule := routing.rules.get(key)) is not None:
        copy.rules.put(key, rule)
    if (remembered := routing.memories.get(key)) is not None:
        copy.memories.put(key, remembered)
    for group in routing.groups.of_service(key.service_id):
        copy.groups.put(group.key.canonical, group)
    return copy

"""Creates, reweights, releases, promotes, rolls back and deletes route rules. Each change is one atomic command.

A route rule divides the requests of a service's callers among groups of instances, by weight. A new weight is staged
until it is released. A pull-out drains instances. A group that was rolled back (``rollbacks``) returns only if a
request names it, or undoes that rollback.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import Rejected, guard_refusal
from artemis.api.common.text import counted, percent, shown
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.context import CallContext
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.api.service.spelling import suggestion
from artemis.api.service.traffic.availability import Assumed, Availability, availability_of, count_available, describe
from artemis.api.service.traffic.edit_limits import ITEMS_MAX, bounded_edits
from artemis.api.service.traffic.effects import WARNINGS_MAX, TrafficWarning, bounded, none_available
from artemis.api.service.traffic.former_groups import FormerGroups, former_groups, left_behind
from artemis.api.service.traffic.rollbacks import Rollbacks
from artemis.api.service.traffic.rule_history import read_history
from artemis.api.service.traffic.rule_plans import (
    CanaryShare,
    GroupWeight,
    Planner,
    Weights,
    as_percentages,
    drains,
    nonzero,
)
from artemis.api.service.traffic.service import Intent, TrafficService
from artemis.api.service.traffic.shares import RuleShares, group_of, shares_of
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
)
from artemis.traffic.model import Author, GroupKey, RouteRule, Target
from artemis.traffic.operation_log import OperationLog
from artemis.traffic.routes import ACTIVE, WEIGHTED, Route, fixed_weight, is_active, routes_of
from artemis.traffic.routing import Routing, ScopedName
from artemis.traffic.weights import CANARY, TrafficSplit

STAGED_WEIGHTS = "has staged weights, which this would discard. Release them first"


class RuleEffect(Struct, frozen=True):
    """What a change of a route rule changes for the callers that use the rule."""

    summary: Annotated[
        str, Meta(description="The effective traffic shares, such as `stable 100% -> 90%, next 0% -> 10%`.")
    ]
    rule: RuleShares
    warnings: list[TrafficWarning]
    needs_confirmation: Annotated[bool, Meta(description="The service loses its last available instance.")]


class _Plan(NamedTuple):
    edits: Sequence[Edit]
    warnings: Sequence[TrafficWarning] = ()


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

        Raises ``Rejected`` instead of discarding staged weights, unless ``force`` is given or a group is drained.
        """

        async def plan() -> _Plan:
            rule = self._find(service_id, name)
            if stage and rule is None:
                raise Rejected("stage: a new rule has no weights to keep until the release; create it first")
            names = [wanted.group_id] if isinstance(wanted, CanaryShare) else [each.group_id for each in wanted]
            planner = await self._planner(call, service_id, name, rule)
            if isinstance(wanted, CanaryShare):
                weights = await self._for_canary(planner, rule, wanted)
            else:
                weights = planner.for_groups(wanted)
            warnings = await self._unknown_groups(service_id, planner, names)
            if canonical(name) == CANARY and not isinstance(wanted, CanaryShare):
                warnings += _pooled_zones(wanted)
            if not force:
                warnings += _check_staged(
                    planner, name, weights, is_urgent=not stage and drains(wanted, planner.current)
                )
            edits = await self.weight_edits(service_id, name, weights, stage=stage)
            if not stage:
                edits += planner.rollbacks.end(nonzero(weights))
            return _Plan(keeping_out(edits, planner, weights), warnings)

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def promote(
        self, call: CallContext, service_id: str, name: str, group_id: str, intent: Intent, *, force: bool = False
    ) -> RuleEffect:
        """Finish a rollout: give a group all requests, and end the rollbacks of groups that have no instances left.

        Without ``force``, raises ``Rejected`` if the group has no available instance or the rule staged weights.
        """

        async def plan() -> _Plan:
            planner = await self._planner(call, service_id, name, self._find(service_id, name))
            weights = planner.for_canary(CanaryShare(group_id, 100), {})
            warnings = await self._unknown_groups(service_id, planner, [group_id])
            if not force:
                if not planner.has_available(group_id):
                    empty = f"Group {shown(group_id)} of {shown(service_id)} has no available instance."
                    raise guard_refusal(f"{warnings[0].text if warnings else empty} Nothing was changed", "empty-group")
                _check_staged(planner, name, weights, is_urgent=False)
            promoted = nonzero(weights)
            edits = await self.weight_edits(service_id, name, weights) + planner.rollbacks.end(promoted)
            edits = keeping_out(edits, planner, weights)
            in_use = {key.name.strip() for key in (*planner.registered, *promoted)}
            return _Plan(edits + planner.rollbacks.end_unused(in_use, ITEMS_MAX - len(edits)), warnings)

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def release(self, call: CallContext, service_id: str, name: str, intent: Intent) -> RuleEffect:
        """Activate the staged weights of a rule. In a dry run, the result's ``rule`` shows them as still staged."""

        async def plan() -> _Plan:
            rule = await self._require(call, service_id, name)
            staged = [link.group for link in rule.links if link.weight != link.unreleased_weight]
            if not staged:
                return _Plan([], [TrafficWarning("unchanged", "The rule has no staged weights.")])
            weights = nonzero({link.group: fixed_weight(link.unreleased_weight) for link in rule.links})
            planner = await self._planner(call, service_id, name, rule)
            returning = [key for key in weights if planner.rollbacks.excludes(key)]
            if returning:
                # Only a weight that was staged after the rollback says that the group is to return.
                named = (await read_history(self._node.registry.traffic, rule)).staged_since_rollback
                if stale := [key for key in returning if key not in named]:
                    raise Rejected(
                        f"The staged weights include group {shown(stale[0].name)}, which was rolled back. "
                        "Stage them again, with or without that group."
                    )
            former = await former_groups(self._node.registry, rule, weights, stage=False)
            edits: list[Edit] = [DeleteLink(rule.name, key) for key in former.unlinked]
            edits += [ReleaseLink(rule.name, key) for key in staged]
            return _Plan(keeping_out(edits + planner.rollbacks.end(returning), planner, weights))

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
                similar = await suggestion(group_id, (key.name for key in (*planner.current, *planner.registered)))
                raise Rejected(f"group_id: {shown(service_id)} has no group {shown(group_id)}.{similar}")
            weights = await self._for_canary(planner, rule, CanaryShare(group_id, 0))
            edits = await self.weight_edits(service_id, name, weights) + planner.rollbacks.begin(groups)
            warnings = _check_staged(planner, name, weights, is_urgent=True)
            return _Plan(keeping_out(edits, planner, weights), warnings)

        return await self._on_current_rules(call, service_id, name, intent, plan)

    async def _plan_undo(self, call: CallContext, service_id: str, name: str) -> _Plan:
        """Plan to restore the weights from before a rule's last change, and the rollbacks that it began or ended."""
        rule = await self._require(call, service_id, name)
        planner = await self._planner(call, service_id, name, rule)
        history, rollbacks = await read_history(self._node.registry.traffic, rule), planner.rollbacks
        if history.previous is None:
            command = planner.command("rollback", "GROUP")
            raise Rejected(f"rule: {shown(rule.name)} has no earlier weights. To withdraw a group, run: {command}")

        # Other groups that have been rolled back since they had these weights stay out.
        returning = history.withdrawn & {key.name.strip() for key in history.previous}
        left_out = [key for key in history.previous if rollbacks.excludes(key) and key.name.strip() not in returning]
        weights = {key: weight for key, weight in history.previous.items() if key not in left_out}
        if not weights:
            raise Rejected(
                f"rule: the earlier weights of {shown(rule.name)} are all for groups that were rolled back. To use one "
                f"of them, run: {planner.command('set', left_out[0].name, '100')}. To withdraw a group, run: "
                f"{planner.command('rollback', 'GROUP')}"
            )
        if left_out:
            weights = as_percentages(weights)
        warnings = [
            TrafficWarning("still-out", f"Group {shown(each)} was rolled back, so it does not get its earlier weight.")
            for each in dict.fromkeys(key.name for key in left_out)
        ]
        warnings += _check_staged(planner, name, weights, is_urgent=True)

        edits = await self.weight_edits(service_id, name, weights)
        edits += rollbacks.end(key for key in rollbacks.pulled_out if key.name.strip() in returning)
        # A group that the last change has resumed is rolled back again.
        resumed = {key.name for key in history.resumed if planner.current[key]} - {key.name for key in weights}
        edits += rollbacks.begin(key for key in planner.current if key.name in resumed)
        return _Plan(keeping_out(edits, planner, weights), warnings)

    async def delete(self, call: CallContext, service_id: str, name: str, intent: Intent) -> RuleEffect:
        """Delete a rule, so that callers treat all instances alike. Groups that were rolled back stay out."""

        async def plan() -> _Plan:
            rule = await self._require(call, service_id, name)
            planner = await self._planner(call, service_id, name, rule)
            return _Plan(keeping_out([DeleteRule(rule.service_id, rule.name)], planner, {}))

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
        self, service_id: str, name: str, weights: Weights, *, stage: bool = False, planned: Iterable[GroupKey] = ()
    ) -> list[Edit]:
        """The edits after which a rule has exactly these weights. Its other groups get 0, or are unlinked.

        They begin and end no pull-out. ``planned``: groups that get instances in the same write.
        """
        rule = self._find(service_id, name, deleted=True)
        if rule is None:
            former = FormerGroups()
        elif rule.deleted:  # creating it again would restore its links
            former = left_behind(self._node.registry.traffic, rule, weights)
        else:
            former = await former_groups(self._node.registry, rule, weights, stage=stage, planned=planned)
        return list(self._weight_edits(service_id, name, weights, former, stage=stage))

    def _weight_edits(
        self, service_id: str, name: str, weights: Weights, former: FormerGroups, *, stage: bool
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
        # Release new groups with weight 0 first, because callers use a default for a weight that was never released.
        new = [key for key in weights if key not in {link.group for link in links}] if stage else []
        yield from (PutLink(name, key, 0) for key in new)
        yield from (ReleaseLink(name, key) for key in new)
        yield from (PutLink(name, key, weight) for key, weight in weights.items())
        if not stage:
            yield from (ReleaseLink(name, key) for key in weights)

    async def _change(
        self, call: CallContext, service_id: str, name: str, plan: _Plan, intent: Intent, expected: RoutesAre
    ) -> RuleEffect:
        """Apply a plan, unless this is a dry run, and compare what callers get before and after it."""
        edits = bounded_edits(plan.edits)
        self._traffic.check_strict(call, intent, plan.warnings)
        key, registry = ScopedName(canonical(service_id), canonical(name)), self._node.registry
        old = _copy_of(registry.traffic.routing, key)
        before = await self._instances(service_id)
        if intent.dry_run:
            new = _copy_of(self._node.registry.traffic.routing, key)
            after = await self._instances(service_id, self._simulate(edits, new))
        else:
            if edits or self._traffic.is_retry(call, intent):  # a retry waits for the first attempt's pull-outs
                await self._traffic.apply(call, edits, intent.by, intent.request, [expected])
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
            summary = _summary(was, rule)
            route = next(iter(routes_of([stored], new.groups, ()).rules), None)
            quiet = loses_all or any(each.code == "no-match" for each in plan.warnings)
            warnings += await _rule_warnings(rule, route, after, quiet=quiet)
        return RuleEffect(summary, rule, bounded(warnings), loses_all)

    def _simulate(self, edits: Iterable[Edit], routing: Routing) -> Assumed:
        """Apply edits to a copy of the routing tables, and return the targets that they pull out or bring back."""
        assumed = {}
        for edit in edits:
            if isinstance(edit, Begin):
                assumed[edit.target] = True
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
        rollbacks = Rollbacks(self._node.registry.traffic, service_id)
        planner = Planner(service_id, self._region_id, name, rule, rollbacks)
        ended = rollbacks.end(rollbacks.pulled_out)
        instances = await self._instances(service_id, self._simulate(ended, Routing(OperationLog(), {})))
        await planner.count(instances)
        if not planner.registered and rule is None:
            # A rule needs the zones of its groups, and these are known only from local instances.
            if instances:
                text = "has only instances of other regions now, and a new rule needs one of its own"
                raise Rejected(f"service_id: {shown(service_id)} {text}")
            raise Rejected(f"service_id: {await self._unknown_service(call, service_id)}")
        return planner

    async def _for_canary(self, planner: Planner, rule: RouteRule | None, wanted: CanaryShare) -> Weights:
        if rule is None or not planner.needs_successor(wanted):
            return planner.for_canary(wanted, {})
        return planner.for_canary(wanted, (await read_history(self._node.registry.traffic, rule)).last_weighted)

    async def _unknown_service(self, call: CallContext, service_id: str) -> str:
        return await unknown_service(self._node.registry, service_id, self._traffic.read_scope(call))

    async def _unknown_groups(self, service_id: str, planner: Planner, names: Sequence[str]) -> list[TrafficWarning]:
        known = {key.name for key in (*planner.registered, *planner.current)}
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


def _check_staged(planner: Planner, name: str, weights: Weights, *, is_urgent: bool) -> list[TrafficWarning]:
    """Raise ``Rejected`` if ``weights`` would discard staged weights. An urgent change only reports that."""
    if not planner.discards_staged(weights):
        return []
    if not is_urgent:
        raise guard_refusal(f"The rule {shown(name)} {STAGED_WEIGHTS}", "staged-weights")
    return [TrafficWarning("replaced", "This discards the staged weights of the rule.")]


def keeping_out(edits: list[Edit], planner: Planner, weights: Weights) -> list[Edit]:
    """Add the pull-outs for the new zones of those rolled-back groups to which ``weights`` gives nothing.

    The weight 0 is not enough: callers may ignore the rule, and use such groups if no other has an instance.
    """
    weighted = {key.name.strip() for key in nonzero(weights)}
    others = (key for key in planner.registered if key.name.strip() not in weighted)
    return edits + planner.rollbacks.extend(others, ITEMS_MAX - len(edits))


def _forgotten_rule(service_id: str, name: str) -> RouteRule:
    """Stands for a rule that was deleted, and then forgotten before the response to that request."""
    return RouteRule(0, service_id, name, None, ACTIVE, WEIGHTED, deleted=True)


def _pooled_zones(wanted: Sequence[GroupWeight]) -> Iterator[TrafficWarning]:
    """Warn about each group with weights for several zones, because the canary rule uses only their sum."""
    zones = Counter(canonical(each.group_id) for each in wanted if each.weight)
    for name in [name for name, count in zones.items() if count > 1][:WARNINGS_MAX]:
        text = f"This rule adds up the weights of group {shown(name)}, and divides the sum among all of its instances."
        yield TrafficWarning("pooled", f"{text} Rules with other names keep a weight for each zone.")


def _copy_of(routing: Routing, key: ScopedName) -> Routing:
    """A copy of one rule and the groups of its service, which later log entries do not change."""
    copy = Routing(OperationLog(), routing.next_ids)
    if (rule := routing.rules.get(key)) is not None:
        copy.rules.put(key, rule)
    for group in routing.groups.of_service(key.service_id):
        copy.groups.put(group.key.canonical, group)
    return copy


def _by_name(rule: RuleShares | None, field: str) -> dict[str, float]:
    """The sum of a field over the zones of each group."""
    if rule is None:
        return {}
    sums: dict[str, float] = {}
    for group in rule.groups:
        name = canonical(group.group_id)
        sums[name] = sums.get(name, 0) + getattr(group, field)
    return sums


def _summary(old: RuleShares | None, new: RuleShares) -> str:
    """A phrase such as "stable 100% -> 90%, next 0% -> 10%"."""
    before, after = _by_name(old, "effective_share"), _by_name(new, "effective_share")
    parts = []
    for name in sorted(after, key=lambda name: (-after[name], name))[:WARNINGS_MAX]:
        was, now = percent(before.get(name, 0)), percent(after[name])
        parts.append(f"{name} {was} -> {now}" if any(before.values()) and was != now else f"{name} {now}")
    return ", ".join(parts) or "no groups"


async def _rule_warnings(
    rule: RuleShares, route: Route | None, instances: Sequence[Availability], *, quiet: bool
) -> list[TrafficWarning]:
    """Warn about groups with a weight but no traffic, with traffic but no weight, and outside the rule.

    ``quiet`` omits the first kind, because the caller has already warned about unknown groups or an empty service.
    """
    warnings: list[TrafficWarning] = []
    wanted, effective = _by_name(rule, "share"), _by_name(rule, "effective_share")
    for name in wanted:
        if wanted[name] and not effective[name] and not quiet:
            text = f"Group {shown(name)} has no serving instance, so other groups get its {percent(wanted[name])}."
            warnings.append(TrafficWarning("empty-group", text))
        elif effective[name] and not wanted[name]:
            text = f"Group {shown(name)} gets requests despite its weight of 0: no other group has serving instances."
            warnings.append(TrafficWarning("empty-group", text))
    split, unrouted = TrafficSplit(None if route is None else route.weighted), Counter[Target]()
    async for chunk in slices(instances, MEDIUM_BATCH_SIZE):
        for each in chunk:
            if each.available and not split.pools_of(each.instance, is_failover=each.is_failover):
                unrouted[group_of(each)] += 1
    for group, count in unrouted.items():
        text = f"The rule sends nothing to the {describe(group)}, which has {counted(count, 'available instance')}."
        warnings.append(TrafficWarning("unrouted", text))
    return warnings

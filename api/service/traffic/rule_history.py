"""Reconstructs the memory of a route rule that has none stored, from the operation log.

That is a rule that has not changed since ``formats.RULE_MEMORY``, or any rule while an upgrade is held.

The log has one row for each weight that is staged and one for each that is released, but none with all weights of a
rule. So the rows are replayed, at the cost of one pass over the log. A *release* is a run of rows with which one
request has released weights. Callers saw only the weights after its last row.

A rule's history begins when it was last created. It has only complete sets of weights, although trimming may have cut
the log in the middle of a request: half of "stable 90, next 10" would give the canary everything.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from artemis.api.service.slicing import slices
from artemis.api.service.traffic.rollbacks import Rollbacks
from artemis.api.service.traffic.rule_weights import (
    Split,
    Weights,
    of_groups_with_shares,
    released_weights,
    weights_of_names,
)
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.model import (
    RELEASE,
    ROLLBACK,
    STAGE,
    Author,
    GroupKey,
    LastShare,
    LinkChange,
    LogRow,
    RouteRule,
    RuleMemory,
)
from artemis.traffic.routes import fixed_weight
from artemis.traffic.routing import ScopedName, key_of_rule
from artemis.traffic.weights import CANARY


async def replay_memories(registry: Registry, rules: Sequence[RouteRule]) -> dict[ScopedName, RuleMemory]:
    """Replay the rows of the operation log that concern some rules and their groups."""
    if not rules:
        return {}
    traffic = registry.traffic
    keys = {traffic.routing.groups[link.group].id: link.group for rule in rules for link in rule.links}
    replays = {rule.id: _Replay(rule) for rule in rules}
    of_service: dict[str, list[_Replay]] = {}
    for rule in rules:
        of_service.setdefault(canonical(rule.service_id), []).append(replays[rule.id])
    rows = traffic.log.rows()
    # The oldest request in a trimmed log may have lost rows. If it only stages weights, nothing else shows that.
    cut_by = rows[0].by if rows and traffic.log.dropped_count and rows[0].by.operation == STAGE else None
    async for chunk in slices(rows):
        for row in chunk:
            if cut_by is not None and row.by == cut_by:
                continue
            cut_by, subject = None, row.subject
            if isinstance(subject, RouteRule) and subject.id in replays:
                replays[subject.id].restart(subject, row.by)
            elif isinstance(subject, LinkChange) and subject.rule_id in replays and subject.group_id in keys:
                replays[subject.rule_id].note_link(keys[subject.group_id], subject.weight, row.by)
            elif row.operation == ROLLBACK and row.kind == "group-operation" and (target := row.target):
                for replay in of_service.get(canonical(target.service_id), ()):
                    replay.note_rollback(canonical(target.name).strip(), row)
    return {key_of_rule(rule): replays[rule.id].result(registry) for rule in rules}


class _LinkWeights:
    """The staged and the released weights of a rule as of the rows read so far, and whether they are complete."""

    def __init__(self, rule: RouteRule) -> None:
        self._links = {link.group for link in rule.links}
        self._staged: Weights = {}
        self._released: Weights = {}
        self._has_all_staged = False
        self._has_all_released = False
        """Whether ``_released`` has every weight above 0. In a trimmed log, that takes a request that wrote all."""

    def restart(self, logged: RouteRule, by: Author) -> None:
        # Java's API restores a deleted rule with its weights, but Artemis replaces them in the same request.
        links = [link for link in logged.links if by.is_java and link.group in self._links]
        self._staged = {link.group: fixed_weight(link.unreleased_weight) for link in links}
        self._released = {link.group: fixed_weight(link.weight) for link in links if link.weight is not None}
        self._has_all_released = True

    def stage(self, key: GroupKey, weight: int, by: Author) -> None:
        self._staged[key] = fixed_weight(weight)
        # Artemis writes all weights of a rule at once. A row with 0 may instead record the removal of a group.
        if weight and not by.is_java:
            self._has_all_staged = True

    def release(self, key: GroupKey) -> None:
        if key in self._staged:
            self._released[key] = self._staged[key]
        else:
            self._has_all_staged = False  # the log has lost the first rows of this request

    def finish_release(self, by: Author) -> Weights | None:
        """Return the weights after a release, all of whose rows are read. None if some may be missing."""
        if not self._has_all_released and self._has_all_staged and not by.is_java:
            self._has_all_released = True
            if by.operation == RELEASE:  # it has no rows for the weights that stay the same
                self._released = dict(self._staged)
        is_complete = self._has_all_released or self._released.keys() >= self._links
        return dict(self._released) if is_complete else None


@dataclass(eq=False)
class _Release:
    """One request that has released weights of the rule. Compared by identity: two requests may have equal authors."""

    by: Author
    rolled_back: set[str] = field(default_factory=set)
    """The groups whose rollback it has begun."""


class _Replay:
    """Groups the rows about one rule into releases, and finds the last change among them.

    A release ends with the next row that stages a weight, or releases one for another author. So the newest release may
    never end, which is harmless: its weights are the current ones.
    """

    def __init__(self, rule: RouteRule) -> None:
        self._rule = rule
        self._links = {link.group for link in rule.links}
        self._current = Split(of_groups_with_shares(released_weights(rule)), by_name=canonical(rule.name) == CANARY)
        self._weights = _LinkWeights(rule)
        self._previous: Weights = {}
        self._last_shares: dict[str, LastShare] = {}
        self._staged_since_rollback: set[str] = set()
        self._release_count = 0
        self._open: _Release | None = None
        """The release whose rows are being read."""
        self._newest: _Release | None = None
        self._last_change: _Release | None = None
        """The first release after the last one that left other weights than the current ones."""
        self._rollback_ended_in: dict[str, _Release | None] = {}
        """By group, the release that last ended its rollback. None if a request without one for this rule did."""

    def restart(self, logged: RouteRule, by: Author) -> None:
        """Read a row about the rule itself. It may record a deletion, which the log does not tell from an update."""
        self._last_change = self._newest = None
        self._previous, self._last_shares = {}, {}
        self._weights.restart(logged, by)
        self._open = _Release(by)

    def note_link(self, key: GroupKey, weight: int | None, by: Author) -> None:
        """Read a row that stages a weight or, without one, releases it."""
        if key not in self._links:
            return
        if weight is None:
            self._release(key, by)
        else:
            self._stage(key, weight, by)

    def _stage(self, key: GroupKey, weight: int, by: Author) -> None:
        if self._open is not None:
            self._close(self._open)
        self._weights.stage(key, weight, by)
        self._staged_since_rollback.add(key.name.strip())

    def _release(self, key: GroupKey, by: Author) -> None:
        if self._open is not None and self._open.by != by:
            self._close(self._open)
        self._weights.release(key)
        if by.operation == STAGE and not by.is_java:
            return  # staging changes no share
        self._open = self._newest = self._open or _Release(by)
        self._last_change = self._last_change or self._open

    def note_rollback(self, name: str, row: LogRow) -> None:
        """Read a row that begins or ends the pull-out of a rollback, through whichever rule."""
        release = self._open if self._open is not None and self._open.by == row.by else None
        if row.complete:
            self._rollback_ended_in[name] = release
        else:
            if release is not None:
                release.rolled_back.add(name)
            self._staged_since_rollback.discard(name)

    def _close(self, release: _Release) -> None:
        self._open = None
        weights = self._weights.finish_release(release.by)
        if weights is None:
            return
        self._release_count += 1
        # A rule can have hundreds of groups without a share, and the log as many releases.
        weights = of_groups_with_shares(weights)
        sums = weights_of_names(weights)
        self._last_shares |= {name: LastShare(self._release_count, weight) for name, weight in sums.items()}
        if not self._current.is_same_as(Split(weights, self._current.by_name)):
            self._previous = weights or self._previous
            self._last_change = None
        elif self._last_change is not None:
            # After another request for weights, undoing the last change no longer means undoing its rollback.
            self._last_change.rolled_back &= release.rolled_back

    def result(self, registry: Registry) -> RuleMemory:
        change, withdrawn, resumed = self._last_change, list[str](), list[str]()
        if change is not None:
            resumed = [name for name, release in self._rollback_ended_in.items() if release is change]
        if change is not None and self._newest is not None:
            withdrawn = list(change.rolled_back & self._newest.rolled_back)
        by_name, began_ms = self._current.by_name, Rollbacks(registry, self._rule.service_id).began_ms
        return RuleMemory(
            by_name=by_name,
            staged_by_name=by_name,
            previous=tuple(self._previous.items()),
            previous_by_name=by_name,
            withdrawn=tuple(sorted(withdrawn)),
            resumed=tuple(sorted(resumed)),
            last_shares=self._last_shares,
            staged_returns={name: at_ms for name, at_ms in began_ms.items() if name in self._staged_since_rollback},
        )

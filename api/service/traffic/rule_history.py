"""Reads the earlier weights of a route rule from the operation log.

The log has one row for each weight that is staged and one for each that is released, but none with all weights of a
rule. So the rows are replayed, at the cost of one pass over the log. A *release* is a run of rows with which one
request has released weights. Callers saw only the weights after its last row.

A rule's history begins when it was last created. It has only complete sets of weights, although trimming may have cut
the log in the middle of a request: half of "stable 90, next 10" would give the canary everything.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from artemis.api.service.slicing import slices
from artemis.api.service.traffic.rollbacks import ROLLBACK
from artemis.api.service.traffic.rule_plans import Weights, nonzero
from artemis.traffic.model import Author, GroupKey, GroupOperation, LinkChange, LogRow, RouteRule
from artemis.traffic.part import Traffic
from artemis.traffic.routes import fixed_weight

STAGE = "stage"
"""The label in the operation log of a request that only stages weights."""
RELEASE = "release"
"""The label of a request that only releases them."""


class RuleHistory(NamedTuple):
    """What the operation log says about one rule. Its *last change* is the release that led to its current weights."""

    previous: Weights | None
    """The weights above 0 before the last change. None if they are unknown, or if the rule has had no others."""
    withdrawn: set[str]
    """The names of the groups whose rollback is the last change, with no other request for weights since."""
    resumed: set[GroupKey]
    """The groups whose rollback the last change has ended."""
    staged_since_rollback: set[GroupKey]
    """The groups whose weight was written after their last rollback."""
    last_weighted: dict[GroupKey, tuple[int, int]]
    """For each group that had a weight after an earlier release: the number of the last such release, and that
    weight."""


async def read_history(traffic: Traffic, rule: RouteRule) -> RuleHistory:
    """Replay the rows of the operation log that concern a rule and its groups."""
    keys = {traffic.routing.groups[link.group].id: link.group for link in rule.links}
    replay, rows = _Replay(rule), traffic.log.rows()
    # The oldest request in a trimmed log may have lost rows. If it only stages weights, nothing else shows that.
    cut_by = rows[0].by if rows and traffic.log.dropped_count and rows[0].by.operation == STAGE else None
    async for chunk in slices(rows):
        for row in chunk:
            if cut_by is not None and row.by == cut_by:
                continue
            cut_by, subject = None, row.subject
            if isinstance(subject, RouteRule) and subject.id == rule.id:
                replay.restart(subject, row.by)
            elif isinstance(subject, LinkChange) and subject.rule_id == rule.id and subject.group_id in keys:
                if subject.weight is None:
                    replay.release(keys[subject.group_id], row.by)
                else:
                    replay.stage(keys[subject.group_id], subject.weight, row.by)
            elif isinstance(subject, GroupOperation) and row.operation == ROLLBACK and subject.group_id in keys:
                replay.note_rollback(keys[subject.group_id], row)
    return replay.result()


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
        """Return the weights above 0 after a release, all of whose rows are read. None if some may be missing."""
        if not self._has_all_released and self._has_all_staged and not by.is_java:
            self._has_all_released = True
            if by.operation == RELEASE:  # it has no rows for the weights that stay the same
                self._released = dict(self._staged)
        is_complete = self._has_all_released or self._released.keys() >= self._links
        return nonzero(self._released) if is_complete else None


@dataclass(eq=False)
class _Release:
    """One request that has released weights of the rule. Compared by identity: two requests may have equal authors."""

    by: Author


class _Replay:
    """Groups the rows about one rule into releases, and finds the last change among them.

    A release ends with the next row that stages a weight, or releases one for another author. So the newest release may
    never end, which is harmless: its weights are the current ones.
    """

    def __init__(self, rule: RouteRule) -> None:
        self._current = nonzero({link.group: fixed_weight(link.weight) for link in rule.links})
        self._weights = _LinkWeights(rule)
        self._previous: Weights | None = None
        self._last_weighted: dict[GroupKey, tuple[int, int]] = {}
        self._staged_since_rollback: set[GroupKey] = set()
        self._release_count = 0
        self._open: _Release | None = None
        """The release whose rows are being read."""
        self._newest: _Release | None = None
        self._last_change: _Release | None = None
        """The first release after the last one that left other weights than the current ones."""
        self._rollback_began_in: dict[GroupKey, _Release | None] = {}
        self._rollback_ended_in: dict[GroupKey, _Release | None] = {}
        """By group, the release that last ended its rollback. None if a request without one for this rule did."""

    def restart(self, logged: RouteRule, by: Author) -> None:
        """Read a row about the rule itself. It may record a deletion, which the log does not tell from an update."""
        self._previous = self._last_change = self._newest = None
        self._last_weighted = {}
        self._weights.restart(logged, by)
        self._open = _Release(by)

    def stage(self, key: GroupKey, weight: int, by: Author) -> None:
        """Read a row that stages a weight."""
        if self._open is not None:
            self._close(self._open)
        self._weights.stage(key, weight, by)
        self._staged_since_rollback.add(key)

    def release(self, key: GroupKey, by: Author) -> None:
        """Read a row that releases a staged weight."""
        if self._open is not None and self._open.by != by:
            self._close(self._open)
        self._weights.release(key)
        if by.operation == STAGE and not by.is_java:
            return  # staging releases only the weight 0 of new groups
        self._open = self._newest = self._open or _Release(by)
        self._last_change = self._last_change or self._open

    def note_rollback(self, key: GroupKey, row: LogRow) -> None:
        """Read a row that begins or ends the pull-out of a rollback, through whichever rule."""
        release = self._open if self._open is not None and self._open.by == row.by else None
        if row.complete:
            self._rollback_ended_in[key] = release
        else:
            self._rollback_began_in[key] = release
            self._staged_since_rollback.discard(key)

    def _close(self, release: _Release) -> None:
        self._open = None
        weights = self._weights.finish_release(release.by)
        if weights is None:
            return
        self._release_count += 1
        self._last_weighted |= {key: (self._release_count, weight) for key, weight in weights.items()}
        if weights != self._current:
            self._previous = weights or self._previous
            self._last_change = None

    def result(self) -> RuleHistory:
        change, withdrawn, resumed = self._last_change, set[str](), set[GroupKey]()
        if change is not None:
            resumed = {key for key, release in self._rollback_ended_in.items() if release is change}
        if change is not None and change.by.operation == ROLLBACK:
            withdrawn = {key.name.strip() for key, each in self._rollback_began_in.items() if each is self._newest}
        return RuleHistory(self._previous, withdrawn, resumed, self._staged_since_rollback, self._last_weighted)

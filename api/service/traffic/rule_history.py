"""Reads the earlier weights of a route rule from the operation log.

The log has one row for each weight that is staged and one for each that is released, but none with all weights of a
rule. So they are replayed. A rule's history begins when it was last created, and leaves out whatever the trimming of
the log has made incomplete: half of "stable 90, next 10" would give the canary everything.
"""

from __future__ import annotations

from dataclasses import dataclass

from artemis.api.service.slicing import slices
from artemis.api.service.traffic.rollbacks import ROLLBACK
from artemis.api.service.traffic.rule_plans import Weights
from artemis.traffic.model import Author, GroupKey, GroupOperation, LinkChange, LogRow, RouteRule
from artemis.traffic.part import Traffic
from artemis.traffic.routes import fixed_weight

STAGE = "stage"
"""The label in the operation log of a request that only stages weights."""
RELEASE = "release"
"""The label of a request that only releases them."""


@dataclass(eq=False)
class _Release:
    """One request that has released weights of the rule."""

    by: Author


class RuleHistory:
    """What the operation log says about one rule. ``read_history`` creates it."""

    def __init__(self, rule: RouteRule) -> None:
        self.previous: Weights | None = None
        """The weights above 0 before the rule's last change. None if they are unknown, or if it has had no others."""
        self.staged_since_rollback: set[GroupKey] = set()
        """The groups whose weight was written after their last rollback."""
        self.last_weighted: dict[GroupKey, tuple[int, int]] = {}
        """For each group that has had a weight: the number of the last such release, and that weight."""
        self._releases = 0
        self._links = {link.group for link in rule.links}
        self._current = {link.group: weight for link in rule.links if (weight := fixed_weight(link.weight))}
        self._staged: Weights = {}
        self._released: Weights = {}
        self._knows_staged = False
        self._knows_released = False
        """Whether ``_released`` has every weight above 0. In a trimmed log, that takes a request that wrote all."""
        self._open: _Release | None = None
        """The release whose rows are being read."""
        self._change: _Release | None = None
        """The release that replaced ``previous``."""
        self._last: _Release | None = None
        self._began_in: dict[GroupKey, _Release | None] = {}
        self._ended_in: dict[GroupKey, _Release | None] = {}

    def withdrawn(self) -> set[str]:
        """The names of the groups whose rollback is the last change, with no other request for weights since."""
        if self._change is None or self._change.by.operation != ROLLBACK:
            return set()
        return {key.name.strip() for key, release in self._began_in.items() if release is self._last}

    def resumed(self) -> set[GroupKey]:
        """The groups whose rollback the last change has ended."""
        return {key for key, release in self._ended_in.items() if release is not None and release is self._change}

    def restart(self, rule: RouteRule, by: Author) -> None:
        """Read a row about the rule itself. It may record a deletion, which the log does not tell from an update."""
        self.previous = self._change = self._last = None
        self.last_weighted = {}
        # Java's API restores a deleted rule with its weights, but Artemis replaces them in the same request.
        links = [link for link in rule.links if by.is_java and link.group in self._links]
        self._staged = {link.group: fixed_weight(link.unreleased_weight) for link in links}
        self._released = {link.group: fixed_weight(link.weight) for link in links if link.weight is not None}
        self._knows_released = True
        self._open = _Release(by)

    def add_weight(self, key: GroupKey, weight: int | None, by: Author) -> None:
        """Read a row that stages a weight, or with None releases it."""
        if self._open is not None and (weight is not None or by != self._open.by):
            self._close(self._open)
        if weight is not None:
            self._staged[key] = fixed_weight(weight)
            self.staged_since_rollback.add(key)
            # Artemis writes all weights of a rule at once. A row with 0 may instead record the removal of a group.
            if weight and not by.is_java:
                self._knows_staged = True
            return
        if key in self._staged:
            self._released[key] = self._staged[key]
        else:
            self._knows_staged = False  # the log has lost the first rows of this request
        if by.is_java or by.operation != STAGE:  # staging releases only the weight 0 of new groups
            self._open = self._last = self._open or _Release(by)
            self._change = self._change or self._open

    def add_rollback(self, key: GroupKey, row: LogRow) -> None:
        """Read a row that begins or ends the pull-out of a rollback, through whichever rule."""
        release = self._open if self._open is not None and self._open.by == row.by else None
        if row.complete:
            self._ended_in[key] = release
        else:
            self._began_in[key] = release
            self.staged_since_rollback.discard(key)

    def _close(self, release: _Release) -> None:
        """Note the weights that clients have seen after a release, all of whose rows are read."""
        self._open = None
        if not self._knows_released and self._knows_staged and not release.by.is_java:
            self._knows_released = True
            if release.by.operation == RELEASE:  # it has no rows for the weights that stay the same
                self._released = dict(self._staged)
        if self._knows_released or self._released.keys() >= self._links:
            weights = {key: weight for key, weight in self._released.items() if weight}
            self._releases += 1
            self.last_weighted |= {key: (self._releases, weight) for key, weight in weights.items()}
            if weights != self._current:
                self.previous = weights or self.previous
                self._change = None


async def read_history(management: Traffic, rule: RouteRule) -> RuleHistory:
    """Replay the rows of the operation log that concern a rule and its groups."""
    keys = {management.routing.groups[link.group].id: link.group for link in rule.links}
    history, rows = RuleHistory(rule), management.log.rows()
    # The oldest request in a trimmed log may have lost rows. If it only stages weights, nothing else shows that.
    cut_by = rows[0].by if rows and management.log.dropped_count and rows[0].by.operation == STAGE else None
    async for chunk in slices(rows):
        for row in chunk:
            if cut_by is not None and row.by == cut_by:
                continue
            cut_by, subject = None, row.subject
            if isinstance(subject, RouteRule) and subject.id == rule.id:
                history.restart(subject, row.by)
            elif isinstance(subject, LinkChange) and subject.rule_id == rule.id and subject.group_id in keys:
                history.add_weight(keys[subject.group_id], subject.weight, row.by)
            elif isinstance(subject, GroupOperation) and row.operation == ROLLBACK and subject.group_id in keys:
                history.add_rollback(keys[subject.group_id], row)
    return history

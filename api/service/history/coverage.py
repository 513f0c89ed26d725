"""Which periods of a query the database has, which the replicated state fills, and what that leaves incomplete.

From the past to the present, a history consists of:

1. the evicted past, up to ``Extent.subject_watermark_ms``, of which the state may still have some events;
2. the recorded period, with the gaps in it;
3. the entries after ``Extent.mark``, which only the state has if the database ``is_behind``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from artemis.api.service.history.queries import Extent
from artemis.changes import Change, InstanceChange


class StateExtent(NamedTuple):
    """From where on the replicated state has every change of instances. 0 if it has dropped none."""

    since_ms: int
    after_revision: int


class Coverage(NamedTuple):
    """The extents of both sources of one query."""

    database: Extent
    state: StateExtent
    is_behind: bool
    is_of_one_service: bool

    def needs_state(self, since_ms: int) -> bool:
        """Whether the state may add to the events from ``since_ms`` on."""
        return self.is_behind or since_ms < self.database.subject_watermark_ms

    def state_until_ms(self, until_ms: int) -> int:
        """The time up to which the state is searched, for a query that ends at ``until_ms``."""
        return until_ms if self.is_behind else min(until_ms, self.database.subject_watermark_ms - 1)

    @property
    def filled_until_ms(self) -> int:
        """Before this time, the changes of instances come from the state. 0 if it has none of the evicted past.

        The database knows which changes are effects of actions, and the state does not. So the state fills only the
        period in which the database has lost the changes of all selected services.
        """
        watermark_ms = self.database.subject_watermark_ms if self.is_of_one_service else self.database.watermark_ms
        return watermark_ms if self.state.since_ms < watermark_ms else 0

    def missing(self, changes: Sequence[Change]) -> list[InstanceChange]:
        """The changes that the database lacks, and that are therefore read from the state."""
        written_revision, filled_until_ms = self.database.mark.revision, self.filled_until_ms
        return [
            each
            for each in changes
            if isinstance(each, InstanceChange) and (each.revision > written_revision or each.at_ms < filled_until_ms)
        ]

    def complete_since_ms(self, *, has_optional_categories: bool) -> int:
        """The time from which every event that the query selects is known. 0 if none is missing."""
        database = self.database
        if has_optional_categories:  # the state does not fill gaps in these
            since_ms = database.detailed_since_ms
        elif self.filled_until_ms and self.filled_until_ms == database.subject_watermark_ms:
            since_ms = self.state.since_ms
        else:
            since_ms = max([database.subject_watermark_ms, *(gap.imported_since_ms for gap in database.gaps)])
        has_lost_unwritten = self.is_behind and self.state.after_revision > database.mark.revision
        return max(since_ms, self.state.since_ms) if has_lost_unwritten else since_ms

"""The states of an instance, from which every view decides whether to list it."""

from __future__ import annotations

from enum import StrEnum


class State(StrEnum):
    """The verdict on one instance. If several apply, the first one counts."""

    PULLED_OUT = "pulled-out"
    """An operator or its own registration has taken it out of traffic."""
    FAILING = "failing"
    STARTING = "starting"
    """A check has not passed yet."""
    DOWN = "down"
    """It has registered with another status than ``up``."""
    HELD = "held"
    """The instance may be dead but stays in traffic: protection keeps it, here or in the region that it is imported
    from, or the link to that region is stale."""
    WARNING = "warning"
    UP = "up"

    @property
    def is_listed(self) -> bool:
        """Whether lookups that ignore the registered status list the instance."""
        return self not in (State.PULLED_OUT, State.FAILING, State.STARTING)

    @property
    def is_serving(self) -> bool:
        """Whether the instance gets traffic, unless a route rule gives it no share."""
        return self in (State.UP, State.WARNING, State.HELD)

    @property
    def is_up(self) -> bool:
        """Whether the instance counts as available in reports, as it does for failover."""
        return self in (State.UP, State.WARNING)

    @property
    def fails_check(self) -> bool:
        return self in (State.FAILING, State.STARTING)

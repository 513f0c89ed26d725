"""Transactions: conditions and steps of any parts, as one command that takes effect completely or not at all.

The state has no rollback, because a step publishes changes that it cannot take back. A transaction is therefore decided
before its first step runs:

1. Each condition is tested against the state before the transaction (``Part.holds``).
2. Each step is planned (``Part.plan``). Its part refuses it, or notes in a ``Ledger`` what it is going to store.
3. Each ledger compares the net result of all steps with its quota (``Ledger.refusal``).
4. The steps are performed in order (``Part.perform``). Each sees the effect of the earlier ones, and none can fail.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Union

from artemis.outcomes import Aborted, RefusalReason, Refused, Transacted
from artemis.part import Command, Part, Plan, Precondition, State
from artemis.parts import PARTS

WORK_MAX = 2_000
"""Bound of ``Transaction.work``. Part of the log format."""

CONDITIONS = tuple(condition for part in PARTS for condition in part.conditions)
STEPS = tuple(step for part in PARTS for step in part.steps)

if TYPE_CHECKING:
    AnyCondition = Precondition
    AnyStep = Command
else:
    AnyCondition = Union[CONDITIONS]  # noqa: UP007 (msgspec needs the concrete classes to decode their tags)
    AnyStep = Union[STEPS]  # noqa: UP007


class Transaction(Command, frozen=True, tag=41):
    """Perform ``steps`` if all ``conditions`` hold.

    The outcome is ``Transacted``, or ``Aborted`` if a condition fails, or ``Refused`` for a step or a quota.
    """

    since_format = 7
    conditions: tuple[AnyCondition, ...]
    steps: tuple[AnyStep, ...]
    optimistic: bool = False
    """Set if the conditions only guard what the proposer has read, and the proposer rebuilds the transaction when one
    fails. An abort is then not the request's final result, so it is not cached under the request id."""
    enforce_quota: bool = True
    """False for a renewal, which must succeed in a full registry. The proposer must then limit how much data the
    transaction adds."""

    def required_format(self) -> int:
        of_conditions = (condition.since_format for condition in self.conditions)
        return max([self.since_format, *of_conditions, *(step.required_format() for step in self.steps)])

    def fans_out(self) -> bool:
        return any(step.fans_out() for step in self.steps)

    def work(self) -> int:
        return sum(each.work() for each in self.conditions) + sum(max(step.work(), 1) for step in self.steps)


class Transactions:
    """Executes transactions on the parts of one state."""

    def __init__(self, parts: list[Part]) -> None:
        self._owners: dict[type, Part] = {kind: part for part in parts for kind in (*part.conditions, *part.steps)}

    def execute(self, transaction: Transaction, state: State) -> Transacted | Aborted | Refused:
        if transaction.work() > WORK_MAX:
            return Refused(state.revision, "too-large")
        if (position := self.failed_condition(transaction, state)) is not None:
            return Aborted(state.revision, position)

        if reason := self.refusal(transaction, state):
            if reason == "unmet":
                return Aborted(state.revision, len(transaction.conditions))
            return Refused(state.revision, reason)

        outcomes = [self._owners[type(step)].perform(step, state) for step in transaction.steps]  # type: ignore[arg-type]
        return Transacted(state.revision, tuple(outcomes))

    def refusal(self, transaction: Transaction, state: State) -> RefusalReason | None:
        """Why a step or a quota refuses the transaction, or None. Changes nothing."""
        plan = Plan()
        for step in transaction.steps:
            if reason := self.plan(step, plan, state):
                return reason
        return plan.refusal(state) if transaction.enforce_quota else None

    def plan(self, step: Command, plan: Plan, state: State) -> RefusalReason | None:
        """Add a step to ``plan``, or return why its part refuses it."""
        return self._owners[type(step)].plan(step, plan, state)  # type: ignore[arg-type]

    def failed_condition(self, transaction: Transaction, state: State) -> int | None:
        """The position of the first condition that does not hold, or None. Changes nothing."""
        for position, condition in enumerate(transaction.conditions):
            if not self._owners[type(condition)].holds(condition, state):  # type: ignore[arg-type]
                return position
        return None

"""What the differential tests share: the allow-list, and seeded runs of a Hypothesis state machine."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tools import differences

STEPS_PER_EXAMPLE = 30
EXAMPLES_PER_ROUND = 5
_ALLOWED = differences.load()


def allowed(peer: str, key: str) -> bool:
    """Mark code that tolerates or avoids an intended difference. Fails unless the allow-list has the entry."""
    assert key in _ALLOWED[peer], f"{differences.ALLOW_LIST.name} has no entry [{peer}.{key}]"
    return True


class DifferentialMachine(RuleBasedStateMachine):
    """Sends the same calls to Artemis and its peer. Each example must begin by emptying both servers."""

    steps = 0

    def check_invariants(self, *arguments, **options):
        """Hypothesis calls this after every step."""
        DifferentialMachine.steps += 1
        super().check_invariants(*arguments, **options)


@dataclass
class Totals:
    """What a run without a difference has covered."""

    seed: int
    examples: int = 0
    steps: int = 0
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"seed {self.seed}: {self.examples} examples, {self.steps} steps, {self.seconds:.0f} s, no difference"


def run(
    new_machine: Callable[[], DifferentialMachine], *, seed: int, seconds: float, rounds: int | None = None
) -> Totals:
    """Run rounds of examples until ``seconds`` have passed or ``rounds`` are done. Raises at the first difference.

    Round N uses the seed ``seed + N``, so a failure is reproduced by starting at the seed in its note. Failures are not
    shrunk: that takes thousands of calls to real servers, and the last step shows the difference anyway.
    """
    totals, began, steps_before = Totals(seed), time.monotonic(), DifferentialMachine.steps
    options = settings(
        max_examples=EXAMPLES_PER_ROUND,
        stateful_step_count=STEPS_PER_EXAMPLE,
        deadline=None,
        derandomize=False,
        database=None,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    number = 0
    while number == 0 or (time.monotonic() - began < seconds and number != rounds):

        def counted() -> DifferentialMachine:
            totals.examples += 1
            return new_machine()

        try:
            run_state_machine_as_test(hypothesis.seed(seed + number)(counted), settings=options)
        except Exception as exc:
            exc.add_note(
                f"Reproduce with --seed {seed + number}; {DifferentialMachine.steps - steps_before} steps ran."
            )
            raise
        number += 1
    totals.steps, totals.seconds = DifferentialMachine.steps - steps_before, time.monotonic() - began
    return totals

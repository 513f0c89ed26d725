"""What the differential tests share: the allow-list, and seeded runs of a Hypothesis state machine."""

from __future__ import annotations

import time
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tests.support.examples import without_local_constants
from tools import differences

STEPS_PER_EXAMPLE = 30
EXAMPLES_PER_ROUND = 5
_ALLOWED = differences.load()


def allowed(peer: str, key: str) -> bool:
    """Mark code that tolerates or avoids an intended difference. Fails unless the allow-list has the entry."""
    assert key in _ALLOWED[peer], f"{differences.ALLOW_LIST.name} has no entry [{peer}.{key}]"
    return True


class Difference(AssertionError):
    """The servers disagree. Differences of the same ``kind`` probably have the same cause."""

    def __init__(self, kind: str, details: str) -> None:
        super().__init__(f"{kind}\n{details}")
        self.kind = kind


class DifferentialMachine(RuleBasedStateMachine):
    """Sends the same calls to Artemis and its peer. Each example must begin by emptying both servers."""

    steps = 0

    def check_invariants(self, *arguments, **options):
        """Hypothesis calls this after every step."""
        DifferentialMachine.steps += 1
        super().check_invariants(*arguments, **options)


@dataclass
class Totals:
    """What a run has covered, and how often it met each kind of difference."""

    seed: int
    examples: int = 0
    steps: int = 0
    seconds: float = 0.0
    differences: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        found = "".join(f"\n{count} x {kind}" for kind, count in self.differences.most_common())
        covered = f"seed {self.seed}: {self.examples} examples, {self.steps} steps, {self.seconds:.0f} s"
        return f"{covered}, differences:{found}" if found else f"{covered}, no difference"


def run(
    *new_machines: Callable[[], DifferentialMachine],
    seed: int,
    seconds: float,
    rounds: int | None = None,
    on_difference: Callable[[Exception], object] | None = None,
) -> Totals:
    """Run rounds of examples until ``seconds`` have passed or ``rounds`` are done. Several machines take turns.

    The first difference is raised. With ``on_difference``, it only ends its round: the function is called with the
    first difference of each kind, and the run continues.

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
        chosen = new_machines[(seed + number) % len(new_machines)]

        def counted(new_machine=chosen) -> DifferentialMachine:
            totals.examples += 1
            return new_machine()

        try:
            with without_local_constants():
                run_state_machine_as_test(hypothesis.seed(seed + number)(counted), settings=options)
        except Exception as exc:
            exc.add_note(
                f"Reproduce with --seed {seed + number}; {DifferentialMachine.steps - steps_before} steps ran."
            )
            if on_difference is None:
                raise
            kind = _kind_of(exc)
            totals.differences[kind] += 1
            if totals.differences[kind] == 1:
                on_difference(exc)
        number += 1
    totals.steps, totals.seconds = DifferentialMachine.steps - steps_before, time.monotonic() - began
    return totals


def _kind_of(exc: BaseException) -> str:
    """The kind of a ``Difference``, or the place at which any other exception was raised."""
    if isinstance(exc, BaseExceptionGroup):  # Hypothesis wraps a failure that does not repeat
        return _kind_of(exc.exceptions[0])
    if isinstance(exc, Difference):
        return exc.kind
    place = traceback.extract_tb(exc.__traceback__)[-1]
    return f"{type(exc).__name__} in {place.name}, line {place.lineno}"

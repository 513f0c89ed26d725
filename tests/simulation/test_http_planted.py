"""Bugs planted in the HTTP side: the checks of ``http_scenario`` must find each within a few seeds."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest

from artemis.api.http.responses import Refusal
from artemis.api.protocols.artemis.discovery.routes import DiscoveryRoutes
from artemis.api.protocols.common import responses
from artemis.api.service.discovery.consistency import ReadConsistency, ReadOptions, ReadResult
from artemis.api.service.discovery.feed import Behind, ChangeBatch, Subscription
from artemis.api.service.registration import service as registration
from artemis.catalog.commands import Unregister
from artemis.changes import Change
from artemis.consensus.node import RegistryNode
from artemis.consensus.proposals import PendingProposals
from artemis.outcomes import Unregistered
from artemis.part import Command
from tests.simulation.harness.http_scenario import drawn
from tests.simulation.harness.world import Violation
from tests.support.planting import CheckedPatch

pytestmark = pytest.mark.tools

SECONDS = 15.0
SEEDS = range(1, 31)


def forget_request_ids(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(registration, "idempotency_key", lambda *_: None)


def call_every_refusal_definite(patch: pytest.MonkeyPatch) -> None:
    guarded = responses.refusal_for

    def refusal_for(*arguments: Any) -> Refusal:
        found = guarded(*arguments)
        found.definite = True
        return found

    patch.setattr(responses, "refusal_for", refusal_for)


def say_nothing_of_the_outcome(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(responses, "NOT_APPLIED", [])
    patch.setattr(responses, "UNKNOWN", [])


def read_without_a_barrier(patch: pytest.MonkeyPatch) -> None:
    guarded = ReadConsistency.wait

    async def wait(self: ReadConsistency, options: ReadOptions) -> ReadResult:
        if options.consistency == "linearizable":
            return ReadResult(self._node.status(), "linearizable", self._node.registry.revision)
        return await guarded(self, options)

    patch.setattr(ReadConsistency, "wait", wait)


def claim_a_fresh_state(patch: pytest.MonkeyPatch) -> None:
    guarded = RegistryNode.serving_status
    patch.setattr(RegistryNode, "serving_status", lambda self: msgspec.structs.replace(guarded(self), apply_lag_ms=0))


def let_late_writes_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PendingProposals, "expire", lambda self, now: None)


def answer_before_it_is_ordered(patch: pytest.MonkeyPatch) -> None:
    guarded = RegistryNode.propose

    def propose(self: RegistryNode, command: Command, **options: Any) -> Any:
        ordered = guarded(self, command, **options)
        if not isinstance(command, Unregister):
            return ordered
        ordered.add_done_callback(lambda done: done.exception())
        early = self._loop.create_future()
        outcome = Unregistered(self.registry.revision, tuple(False for _ in command.keys))
        early.set_result(outcome)
        return early

    patch.setattr(RegistryNode, "propose", propose)


def drop_the_last_change_of_a_delta(patch: pytest.MonkeyPatch) -> None:
    guarded = DiscoveryRoutes._by_service
    patch.setattr(DiscoveryRoutes, "_by_service", lambda self, dialect, changes: guarded(self, dialect, changes[:-1]))


def skip_the_change_that_wakes(patch: pytest.MonkeyPatch) -> None:
    guarded = Subscription._mark_pending
    patch.setattr(Subscription, "_mark_pending", lambda self, complete_to: guarded(self, complete_to + 1))


def vouch_for_what_is_not_applied(patch: pytest.MonkeyPatch) -> None:
    guarded = Subscription.next

    async def next_batch(self: Subscription, wait_s: float | None = None) -> ChangeBatch | Behind:
        got = await guarded(self, wait_s)
        return got if isinstance(got, Behind) or got.changes else ChangeBatch((), got.revision + 1)

    patch.setattr(Subscription, "next", next_batch)


def cut_entries_in_two(patch: pytest.MonkeyPatch) -> None:
    def cut(self: Subscription, changes: Sequence[Change], revision: int) -> ChangeBatch:
        self._position = changes[0].revision
        return ChangeBatch((changes[0],), changes[0].revision)

    patch.setattr(Subscription, "_take_batch", cut)


BUGS = [
    (forget_request_ids, "revision|more than once|executions|not in the log|lost"),
    (call_every_refusal_definite, "definitely failed|failed for certain|which nobody added|lacks"),
    (say_nothing_of_the_outcome, "says None of whether it happened"),
    (read_without_a_barrier, "lacks|older|sees|asks from version"),
    (claim_a_fresh_state, "ms old at most"),
    (let_late_writes_wait, "allowed are|never answered"),
    (drop_the_last_change_of_a_delta, "out of turn|lacks|too many|sees|differ"),
    (skip_the_change_that_wakes, "out of turn|lacks|differ|sees"),
    (vouch_for_what_is_not_applied, "out of turn|lacks|differ|sees|is told|no entry ends there"),
    (cut_entries_in_two, "differ|part|torn|without"),
    (answer_before_it_is_ordered, "after|older|wrong-answer|lost|repeated"),
]
"""Each bug, and a pattern of the violation that it must cause."""


@pytest.mark.parametrize("plant", [plant for plant, _ in BUGS])
def test_a_planted_bug_still_applies(plant, monkeypatch):
    patch = CheckedPatch(monkeypatch)
    plant(patch)
    assert patch.changes > 0


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize(("plant", "expected"), BUGS)
def test_a_planted_bug_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(Violation, match=expected):
        run_all()


def run_all() -> None:
    for seed in SEEDS:
        drawn(seed).run(SECONDS)

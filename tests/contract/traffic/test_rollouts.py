"""Generated rollouts: every view gives every instance the share that ``docs/canary.md`` promises.

``tests/releases/test_rollouts.py`` continues those that the previous release has begun.
"""

from random import Random

import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from tests.support import old_logs
from tests.support.linked_node import LinkedNode
from tests.support.rollout_runs import UNLIMITED, Run

REPEATED = [pytest.param(seed, marks=pytest.mark.repetition) for seed in range(2, 40)]


@pytest.mark.parametrize("rule", ["canary", "colors"])
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.slow), *REPEATED])
def test_every_view_follows_the_model(rule, seed):
    linked = LinkedNode(settings=UNLIMITED)
    run = Run(Random(f"{rule} {seed}"), rule, linked.api.post)
    run.begin()
    run.play(linked, 80 if seed else 20)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["canary", "colors"])
@pytest.mark.parametrize("seed", [0, *REPEATED])
def test_a_rollout_continues_through_a_held_upgrade(rule, seed):
    linked = LinkedNode(settings=UNLIMITED, log_format=PREVIOUS_FORMAT)
    run = Run(Random(f"held {rule} {seed}"), rule, linked.api.post)
    run.begin()
    for _ in range(20):
        run.change_rule()
        run.check(linked)
    old_logs.upgrade(linked.cluster)
    run.settle(linked)
    run.play(linked, 20)


@pytest.mark.parametrize("log_format", [PREVIOUS_FORMAT, None])
@pytest.mark.parametrize(("rolled_back", "returns"), [("v2", True), ("v2 v2", True), ("v2 v1 v2", False)])
def test_a_rollback_is_undone_only_if_no_other_request_has_followed_it(log_format, rolled_back, returns):
    linked = LinkedNode(settings=UNLIMITED, log_format=log_format)
    run = Run(None, "canary", linked.api.post)
    run.begin()
    run.change("promote", "v3")
    run.change("set", "v2", 10)
    for group in rolled_back.split():
        run.change("rollback", group)
    run.change("undo")
    run.check(linked)
    assert ("v2" not in run.model.out) == returns

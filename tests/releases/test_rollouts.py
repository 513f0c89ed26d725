"""Route rules that the previous release has stored, and its running client, follow rollouts after the upgrade."""

import json
import subprocess
from collections import Counter
from random import Random

import pytest

from artemis import snapshot
from artemis.cluster import backup
from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.releases.installation import TIMEOUT_S
from tests.support.linked_node import LinkedNode
from tests.support.rollout_model import Member
from tests.support.rollout_runs import UNLIMITED, Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PICKER = """
import collections, json, sys
from artemis.client import ArtemisClient

with ArtemisClient([sys.argv[1]]) as client:
    orders = client.follow("orders")
    for _ in sys.stdin:
        print(json.dumps(collections.Counter(orders.pick(rule=sys.argv[2]).ip for _ in range(2_000))), flush=True)
"""


@pytest.mark.parametrize("rule", ["canary", "colors"])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.repetition) for seed in range(1, 6))])
def test_a_rollout_that_the_release_has_begun_continues(comparison, tmp_path, rule, seed):
    old, saved = comparison.old, tmp_path / "artemis.backup"
    with old.node(tmp_path, free_ports(2), "--region=lab", without="--region") as node:
        run = Run(Random(f"release {rule} {seed}"), rule, lambda path, body: node.http.post(path, json=body))
        run.is_previous_release = True
        run.begin()
        for _ in range(20):
            run.change_rule()
        done = old.run("artemis", "snapshot", "save", saved, **node.cli_environment)
        assert done.returncode == 0, done.stderr

    # The state goes on in this process, where all views can be read.
    linked = LinkedNode(settings=UNLIMITED)
    state = backup.initial_state(backup.decode(saved.read_bytes())).state
    registry = snapshot.decode(b"".join(snapshot.encode(state)))
    linked.cluster.clock_ms += registry.clock_ms
    linked.cluster.restore(registry, 1)
    run.post, run.is_previous_release = linked.api.post, False
    for ip, member in run.model.members.items():
        run.put(ip, member)
    run.check(linked)
    run.settle(linked)
    run.play(linked, 40)


@pytest.mark.parametrize("rule", ["canary", "colors"])
def test_a_running_client_of_either_release_follows_groups_that_change_zones(comparison, tmp_path, rule):
    with comparison.new.node(tmp_path, free_ports(2), "--region=lab", without="--region") as node:
        run = Run(Random(0), rule, lambda path, body: node.http.post(path, json=body))
        run.begin()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        pickers = [
            subprocess.Popen(["python", "-P", "-c", PICKER, node.url, rule], env=each.variables(), **pipes)
            for each in (comparison.old, comparison.new)
        ]

        def follows_the_model(picker):
            print(file=picker.stdin, flush=True)
            picks, expected = Counter(json.loads(picker.stdout.readline())), run.model.shares()
            return {ip: count / picks.total() for ip, count in picks.items()} == pytest.approx(expected, abs=0.01)

        try:
            for step in (
                lambda: run.change("set", "v2", 10),
                lambda: run.put("10.1.0.3", Member("v2", "c")),
                lambda: run.put("10.1.0.5", Member("v1", "c", weight=2)),
                lambda: run.change("rollback", "v2"),
                lambda: run.put("10.1.0.6", Member("v2", "b")),
                lambda: run.change("undo"),
            ):
                step()
                for picker in pickers:
                    until(lambda picker=picker: follows_the_model(picker), f"a client follows {run.steps[-1]}")
        finally:
            for picker in pickers:
                picker.communicate(timeout=TIMEOUT_S)

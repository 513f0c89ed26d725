"""Which instance a client picks."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from artemis.client.discovery import balancer, candidates
from artemis.client.discovery.balancer import STRATEGIES, Balancer, Strategy
from artemis.client.discovery.outliers import AVOID_S_MAX, Address, FailureTracker, address_of
from artemis.model import Instance, key_of
from artemis.traffic.weights import own_weight
from tests.support.work import bytecodes


def one(name: str, weight: str | None = None, **fields: Any) -> Instance:
    return Instance(service_id="orders", instance_id=name, url=f"http://{name}/", metadata={"weight": weight}, **fields)


class Picking:
    """A choice among ``instances`` at the time ``now``."""

    def __init__(self, *instances: Instance) -> None:
        self.balancer = Balancer({key_of(each): each for each in instances})
        self.failures = FailureTracker()
        self.now = 100.0

    def pick(self, strategy: Strategy = "round-robin", zone: str | None = None, **options: Any) -> str | None:
        options = {"any_status": False, **options}
        found = self.balancer.pick(strategy, zone, self.failures, self.now, **options)
        return None if found is None else found.instance_id

    def counts(self, times: int, *arguments: Any, **options: Any) -> dict[str | None, int]:
        return dict(Counter(self.pick(*arguments, **options) for _ in range(times)))

    def fail(self, name: str) -> None:
        self.failures.report(one(name), self.now)


def test_instances_take_turns() -> None:
    picking = Picking(*map(one, "abcde"))
    rounds = [[picking.pick() for _ in range(5)] for _ in range(4)]
    assert sorted(map(str, rounds[0])) == list("abcde")
    assert all(turn == rounds[0] for turn in rounds)


def test_equal_weights_are_no_weights() -> None:
    picking = Picking(one("a", "500"), one("b", "500"))
    first, second = picking.pick(), picking.pick()
    assert first != second
    assert [picking.pick() for _ in range(4)] == [first, second] * 2


def test_weights_give_shares_and_spread_them() -> None:
    picking = Picking(one("a", "5"), one("b", "1"), one("c"), one("out", "0"))
    picked = [picking.pick() for _ in range(70)]
    assert Counter(picked) == {"a": 50, "b": 10, "c": 10}
    assert "a a a a a" not in " ".join(map(str, picked))


def test_random_picks_follow_the_weights() -> None:
    counts = Picking(one("a", "9"), one("b", "1")).counts(2_000, "random")
    assert 100 < counts["b"] < 320  # 200 expected, standard deviation 13


def test_weight_zero_is_left_out_unless_all_have_it() -> None:
    assert Picking(one("a", "0"), one("b")).counts(4) == {"b": 4}
    assert Picking(one("a", "0"), one("b", "0")).counts(4) == {"a": 2, "b": 2}


@pytest.mark.parametrize(
    ("text", "weight"),
    [("7", 7), ("0", 0), ("10000", 10_000), ("10001", 1), ("-1", 1), ("2.5", 1), ("", 1), ("٣", 1), ("9" * 5_000, 1)],
)
def test_a_weight_is_an_integer_up_to_ten_thousand_else_one(text: str, weight: int) -> None:
    assert own_weight(one("a", text)) == weight
    assert own_weight(Instance(service_id="s", instance_id="i", metadata={"weight": None})) == 1


def test_only_instances_that_are_up_are_picked_unless_asked_for() -> None:
    statuses = {"a": "UP", "b": None, "c": "", "d": "down", "e": "starting"}
    picking = Picking(*(one(name, status=status) for name, status in statuses.items()))
    assert set(picking.counts(30)) == {"a", "b", "c"}
    assert set(picking.counts(30, any_status=True)) == {"a", "b", "c", "d", "e"}


def test_a_zone_is_preferred_while_one_of_it_works() -> None:
    picking = Picking(one("a", zone_id="Z1"), one("b", zone_id="z1"), one("c", zone_id="z2"))
    assert picking.counts(4, zone="z1") == {"a": 2, "b": 2}
    picking.fail("a")
    assert picking.counts(4, zone="Z1") == {"b": 4}
    picking.fail("b")
    assert picking.counts(4, zone="z1") == {"c": 4}
    assert set(picking.counts(30, zone="elsewhere")) == {"c"}


def test_a_zone_whose_instances_are_down_is_left() -> None:
    picking = Picking(one("a", zone_id="z1", status="down"), one("b", zone_id="z2"))
    assert picking.counts(3, zone="z1") == {"b": 3}


def test_who_failed_is_avoided_and_the_others_share_evenly() -> None:
    picking = Picking(*map(one, "abcd"))
    picking.fail("b")
    assert picking.counts(30) == {"a": 10, "c": 10, "d": 10}
    picking.now += 1.0
    assert set(picking.counts(30)) == set("abcd")


def test_a_heavy_instance_that_failed_hides_no_other() -> None:
    picking = Picking(one("a", "10000"), one("b", "1"))
    picking.fail("a")
    assert picking.counts(5) == {"b": 5}
    assert picking.counts(5, "random") == {"b": 5}


def test_each_further_failure_is_avoided_longer_up_to_a_limit() -> None:
    picking = Picking(*map(one, "ab"))
    failing = one("a")
    pauses = []
    for _ in range(8):
        for _ in range(100):
            picking.fail("a")  # requests in flight fail together and count once
        began = picking.now
        while picking.failures.avoids(failing, picking.now):
            picking.now += 0.5
        pauses.append(picking.now - began)
    assert pauses == [1, 2, 4, 8, 16, AVOID_S_MAX, AVOID_S_MAX, AVOID_S_MAX]
    picking.now += 4 * AVOID_S_MAX
    picking.fail("a")
    assert not picking.failures.avoids(failing, picking.now + 1), "long ago"


def test_if_all_failed_the_longest_ago_is_next() -> None:
    picking = Picking(*map(one, "abc"))
    for name in "bca":
        picking.fail(name)
        picking.now += 0.01
    assert picking.pick() == "b"
    picking.fail("b")
    assert picking.pick() == "c"


def test_least_recently_failed() -> None:
    picking = Picking(*map(one, "abc"))
    assert set(picking.counts(60, "least-recently-failed")) == set("abc")
    picking.fail("a")
    picking.now += 100
    picking.fail("b")
    picking.now += 100
    assert picking.counts(5, "least-recently-failed") == {"c": 5}
    picking.fail("c")
    picking.now += 100
    assert picking.counts(5, "least-recently-failed") == {"a": 5}


def test_each_is_tried_once() -> None:
    picking = Picking(*map(one, "abc"), one("d", status="down"))
    tried: set[Address] = set()
    names = []
    while name := picking.pick(tried=tried):
        names.append(name)
        tried.add(address_of(one(name)))
        picking.fail(name)
    assert sorted(names) == list("abc")


def test_of_none_there_is_nothing_to_pick() -> None:
    for strategy in ("round-robin", "random", "least-recently-failed"):
        assert Picking().pick(strategy, "z1") is None


def test_a_failure_counts_for_every_instance_at_the_address() -> None:
    workers = [one(host).replace(instance_id=f"{host}-{pid}") for host in "ab" for pid in range(8)]
    picking = Picking(*workers)
    picking.failures.report(workers[0], picking.now)
    assert {name[0] for name in picking.counts(32)} == {"b"}
    picking.failures.retain(workers[1:])  # the worker that failed is replaced
    assert {name[0] for name in picking.counts(32)} == {"b"}
    picking.now += 1
    assert len(picking.counts(32)) == 16


@pytest.mark.parametrize("timeout_s", [0.1, 2.5, 60])
def test_a_host_that_lets_calls_time_out_is_avoided_longer_each_time(timeout_s: float) -> None:
    failures, now, pauses = FailureTracker(), 0.0, []
    for _ in range(5):
        now += timeout_s
        failures.report(one("a"), now, timeout_s)
        began = now
        while failures.avoids(one("a"), now):
            now += 0.25
        now += 0.01
        pauses.append(int(now - began))
    assert pauses == [1, 2, 4, 8, 16]


def in_zones(count: int) -> list[Instance]:
    return [one(f"i{number}", zone_id=f"z{number % 2}") for number in range(count)]


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("failed", ["none", "the zone", "all but one", "all"])
def test_the_work_of_a_pick_does_not_grow_with_the_service(
    strategy: Strategy, failed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in balancer, candidates:
        monkeypatch.setattr(module, "random", Random(0))

    def work_with(count: int) -> int:
        instances = in_zones(count)
        picking = Picking(*instances)
        for each in {"none": [], "the zone": instances[::2], "all but one": instances[1:], "all": instances}[failed]:
            picking.fail(each.instance_id)

        def pick_and_fail() -> None:
            for _ in range(5):
                name = picking.pick(strategy, "z0")
                if failed == "all":
                    picking.now += 0.001
                    picking.fail(str(name))

        for _ in range(5):  # builds the queues
            pick_and_fail()
        return bytecodes(pick_and_fail)

    assert work_with(600) < 2 * work_with(60)


def test_a_few_survivors_share_by_their_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in balancer, candidates:
        monkeypatch.setattr(module, "random", Random(0))
    failed = in_zones(1_000)
    picking = Picking(*failed, one("a", "3"), one("b", "1"))
    for each in failed:
        picking.fail(each.instance_id)
    counts = picking.counts(200)
    assert (set(counts), 40 <= counts["b"] <= 60) == ({"a", "b"}, True)


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(5))
def test_each_pick_is_one_that_a_scan_of_all_instances_allows(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, instances = Random(seed), in_zones(8)
    monkeypatch.setattr(balancer, "DRAWS_MAX", 1)
    picking = Picking(*instances)
    failures, trials = picking.failures, []
    for _ in range(1_500):
        picking.now += rng.choice([0, 0.01, 0.3])
        health = failures.by_address[address_of(rng.choice(instances))]
        event = rng.random()
        if event < 0.3:
            failures.record_failure(health, picking.now, 0.0)
        elif event < 0.4:
            failures.record_error(health, 5.0, picking.now, 0.0, picking.balancer.addresses())
        elif event < 0.6 and health.trial_s and failures.begin_trial(health, picking.now):
            trials.append(health)
        elif event < 0.8 and trials:
            failures.end_trial(trials.pop(0), is_conclusive=rng.random() < 0.5)

        strategy, zone = rng.choice(STRATEGIES), rng.choice([None, "z0"])
        tried = {address_of(each) for each in rng.sample(instances, rng.choice([0, 0, 2, 8]))}
        untried = [each for each in instances if address_of(each) not in tried]
        eligible = [each for each in untried if not failures.avoids(each, picking.now)]
        allowed = [each for each in eligible if each.zone_id == zone] or eligible or untried
        if strategy == "least-recently-failed" or not eligible:
            oldest = min(map(failures.last_failure_at, allowed), default=None)
            allowed = [each for each in allowed if failures.last_failure_at(each) == oldest]
        assert picking.pick(strategy, zone, tried=tried) in ([each.instance_id for each in allowed] or [None])


def test_a_pick_that_is_interrupted_loses_no_instance() -> None:
    class Interrupting(set[Address]):
        def __contains__(self, _: object) -> bool:
            raise KeyboardInterrupt

    picking = Picking(*map(one, "ab"))
    picking.pick("least-recently-failed")
    with pytest.raises(KeyboardInterrupt):
        picking.pick("least-recently-failed", tried=Interrupting({"x"}))
    assert set(picking.counts(60, "least-recently-failed")) == {"a", "b"}

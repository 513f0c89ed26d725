"""Effective weights: the shares that a route rule gives to instances, and their integer forms."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.catalog.services import is_weightless
from artemis.model import Instance
from artemis.traffic.weights import Rule, TrafficSplit, WeightedGroup, integer_weights, own_weight
from tests.support.replica import record


def effective_weights(rule, instances):
    split = TrafficSplit(rule)
    pools = [split.add(instance, own_weight(instance)) for instance in instances]
    return [split.share(pool, own_weight(instance)) for pool, instance in zip(pools, instances, strict=True)]


def scale_weights(shares, maximum, *, reduce=True):
    integers = integer_weights(shares, maximum, reduce=reduce)
    return [integers[share] for share in shares]


def rule(text, name="canary", region="us"):
    """A rule from ``group@zone=weight`` words."""
    groups = []
    for word in text.split():
        place, weight = word.split("=")
        group, zone = place.split("@")
        groups.append(WeightedGroup("/".join(filter(None, ("orders", region, zone, group))), group, int(weight)))
    return Rule(name, tuple(groups))


def instances(text, region="us"):
    """Instances from ``group@zone`` words, each with an optional ``*weight``."""
    found = []
    for number, word in enumerate(text.split()):
        place, _, weight = word.partition("*")
        group, zone = place.split("@")
        found.append(
            Instance(
                service_id="Orders",
                instance_id=f"i{number}",
                region_id=region,
                zone_id=zone,
                group_id=group,
                metadata={"weight": weight},
            )
        )
    return found


@pytest.mark.parametrize(
    ("weights", "running", "percent"),
    [
        ("stable@a=90 next@a=10", "stable@a stable@a next@a", [45, 45, 10]),
        ("stable@a=90 next@a=10", "stable@a stable@b Next@b next@c", [45, 45, 5, 5]),
        ("stable@a=45 stable@b=45 next@a=5 next@b=5", "stable@a next@a next@b", [90, 5, 5]),
        ("stable@a=90 next@a=10", "stable@a*2 stable@a next@a*50", [60, 30, 10]),
        ("stable@a=90 next@a=10", "stable@a next@a*0", [100, 0]),
        ("stable@a=90 next@a=10", "stable@a*0 next@a*0", [90, 10]),
        ("stable@a=100 next@a=0", "stable@a next@a next@b", [100, 0, 0]),
        ("stable@a=100 next@a=0", "next@a other@a", [100, 0]),
        ("stable@a=90 next@a=10", "stable@a other@a", [100, 0]),
        ("stable@a=90 next@a=10", "other@a*3 other@a", [75, 25]),
        ("stable@a=90 next@a=10 next@b=0", "stable@a next@a next@b", [90, 10, 0]),
        # What 0.3.0 stored for 10% while a zone was drained.
        ("stable@a=90 stable@b=90 next@a=10", "stable@a next@a", [90, 10]),
        ("stable@a=45 stable@b=45 next@a=10 next@b=10", "stable@a next@a next@b", [90, 5, 5]),
    ],
)
def test_a_canary_keeps_its_share_wherever_its_instances_run(weights, running, percent):
    assert effective_weights(rule(weights), instances(running)) == pytest.approx([each / 100 for each in percent])


def test_other_rules_weigh_each_zone():
    shares = effective_weights(rule("blue@a=3 blue@b=1", "colors"), instances("blue@a blue@b blue@c"))
    assert shares == [0.75, 0.25, 0]


@pytest.mark.parametrize(("of_rule", "of_instances"), [("us", None), ("", "us")])
def test_a_missing_region_matches(of_rule, of_instances):
    colors = rule("blue@a=3 green@a=1", "colors", of_rule)
    assert effective_weights(colors, instances("blue@a green@a blue@b", of_instances)) == [0.75, 0.25, 0]


def test_failover_instances_of_unknown_groups_join_the_largest_group():
    split = TrafficSplit(rule("stable@a=90 next@a=10"))
    pools = [split.add(each, 1) for each in instances("next@a")]
    pools += [split.add(each, 1, is_failover=True) for each in instances("default@x next@x", "eu")]
    assert [split.share(each, 1) for each in pools] == pytest.approx([0.05, 0.9, 0.05])


def test_static_members_belong_to_their_group():
    groups = (*rule("stable@a=90").groups, WeightedGroup("orders/us/a/next", "next", 10, ("i1",)))
    assert effective_weights(Rule("canary", groups), instances("stable@a other@a")) == [0.9, 0.1]


def test_integer_weights_are_the_smallest_exact_ones():
    assert scale_weights([0.45, 0.45, 0.1, 0], 65_535) == [9, 9, 2, 0]
    assert scale_weights([0.9 / 7, 0.1 / 3], 65_535) == [27, 7]
    assert scale_weights([0.9, 0.1], 900, reduce=False) == [900, 100]
    assert scale_weights([], 10) == []


@given(st.lists(st.just(0.0) | st.floats(1e-12, 1), max_size=8), st.integers(1, 2**32), st.booleans())
def test_integer_weights_are_bounded_and_proportional(shares, maximum, reduce):
    weights = scale_weights(shares, maximum, reduce=reduce)
    for share, weight in zip(shares, weights, strict=True):
        assert 0 <= weight <= maximum
        assert bool(weight) == bool(share)
        if share:
            assert weight / max(weights) == pytest.approx(share / max(shares), abs=1 / maximum + 1e-8)


@given(
    st.dictionaries(st.sampled_from(["weight", "0", "a"]), st.sampled_from(["weight", "0", "0" * 19, "01", "", None]))
)
def test_the_shortcut_finds_exactly_the_weights_of_0(metadata):
    instance = Instance(service_id="weight", instance_id="0", metadata=metadata)
    assert is_weightless(record(instance)) == (own_weight(instance) == 0)

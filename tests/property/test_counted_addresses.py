"""``--min-available`` and ``wait`` count the addresses to which the Python client really sends calls."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis.client import NoInstance
from tests.support.applying import Site
from tests.support.examples import examples
from tests.support.operating import ANN, member

GROUPS = ("a", "b", "c")
placements = st.fixed_dictionaries(
    {
        "ip": st.sampled_from(["10.0.0.1", "10.0.0.2", "10.0.0.3"]),
        "port": st.sampled_from([80, 81]),
        "zone_id": st.sampled_from("xy"),
        "group_id": st.sampled_from(GROUPS),
        "status": st.sampled_from(["up", "up", "up", "down"]),
        "metadata": st.sampled_from([{}, {}, {"weight": "2"}, {"weight": "0"}]),
    }
)
rules = st.none() | st.dictionaries(st.sampled_from(GROUPS), st.integers(0, 1)).filter(lambda each: any(each.values()))


def called_instances(site):
    with site._connect() as client:
        view = client.follow("orders")
        try:
            return {(picked := view.pick()).instance_id: picked for _ in range(200)}
        except NoInstance:
            return {}


def addresses(instances):
    return {(each.ip, each.port) for each in instances if (each.metadata or {}).get("weight") != "0"}


@pytest.mark.slow
@settings(max_examples=examples(100), suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.lists(placements, min_size=1, max_size=7), rules, st.integers(1, 3))
def test_both_count_the_addresses_that_get_calls(monkeypatch, capsys, placed, rule, minimum):
    site = Site(monkeypatch, capsys)
    site.post("registry/register", instances=[member(f"i{number}", **each) for number, each in enumerate(placed)])
    if rule is not None:
        weights = " ".join(f"{name}={weight}" for name, weight in rule.items())
        site.run(f"rule set orders canary {weights} --reason r --force")
    called = called_instances(site)
    if count := len(addresses(called.values())):
        assert site.run(f"wait orders --count {count}").startswith(f"{count} instance")

    others = [each for each in called.values() if each.ip != "10.0.0.1"]
    kept, loses_one = len(addresses(others)), len(others) < len(called)
    body = {"machine": {"ip": "10.0.0.1"}, "min_available": minimum, **ANN}
    response = site.api.send("POST", "/api/pull-out", body=body, headers=site.credentials)
    assert response.json().get("remaining") == ({"orders": kept} if loses_one and kept < minimum else None)

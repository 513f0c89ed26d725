"""Pull-outs and bring-backs report what they change for clients."""

from __future__ import annotations

import sys

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.service import slicing
from artemis.api.service.traffic import availability, coverage, effects
from artemis.traffic.model import Target
from tests.support.operating import ANN, Lab, member, succeeded, transition, warnings_of

V1 = {"instance": {"service_id": "vault", "instance_id": "v1"}}
V2 = {"instance": {"service_id": "vault", "instance_id": "v2"}}
COVERING_V2 = {
    "instance 'v2' of 'vault'": V2,
    "machine 'v2.test'": {"machine": {"ip": "v2.test"}},
    "zone 'b' of 'vault'": {"zone": {"service_id": "vault", "zone_id": "b"}},
    "zone 'b' of all services": {"zone": {"all_services": True, "zone_id": "b"}},
    "group 'blue' of 'vault' in zone 'b'": {"group": {"service_id": "vault", "zone_id": "b", "group_id": "blue"}},
}
UNAVAILABLE = {
    "its status is 'down'": {"status": "down"},
    "its status is 'starting'": {"status": "starting"},
    "its check is starting: ttl starting": {"checks": [{"type": "ttl", "ttl_ms": 10_000}]},
}


def vault(**v2):
    return Lab(member("v1", "vault"), member("v2", "vault", zone_id="b", group_id="blue", **v2))


def assert_loses_the_last(effect):
    assert effect["needs_confirmation"]
    assert warnings_of(effect)[0] == ("none-available", "This leaves vault without an available instance.")
    assert (effect["services"][0]["available_before"], effect["services"][0]["available"]) == (1, 0)


@pytest.mark.parametrize("fields", UNAVAILABLE.values())
def test_an_unavailable_instance_does_not_stand_in_for_the_last_available_one(fields) -> None:
    lab = vault(**fields)
    assert_loses_the_last(lab.change("pull-out", **V1))
    assert lab.served("vault") == []


@pytest.mark.parametrize("target", COVERING_V2.values())
def test_each_kind_of_target_warns_only_when_it_takes_the_last_instance(target) -> None:
    lab = vault()
    first = lab.change("pull-out", **V1)
    assert (first["summary"], first["warnings"], first["needs_confirmation"]) == (
        "1 of 2 instances of vault",
        [],
        False,
    )
    assert_loses_the_last(lab.change("pull-out", **target))
    assert lab.served("vault") == []


def test_held_leases_are_not_available() -> None:
    silent = [member(f"s{number}", "vault", lease_ttl_ms=5_000) for number in range(60)]
    lab = Lab(member("v1", "vault"), *silent)
    lab.cluster.advance(1)
    lab.api.post("/api/registry/heartbeat", {"instances": silent})
    lab.cluster.advance(5_200)
    assert_loses_the_last(lab.change("pull-out", **V1))
    held = {"instance": {"service_id": "vault", "instance_id": "s1"}}
    lab.change("pull-out", **held)
    assert "only protection keeps it listed" in lab.change("bring-back", **held)["warnings"][0]["text"]


def test_instances_that_a_discovery_filter_hides_are_not_available() -> None:
    lab = vault()
    filters = {"no-v2": lambda _, instances: [each for each in instances if each.instance_id != "v2"]}
    lab.api.app = create_app(lab.cluster["n1"], HttpSettings(region_id="lab"), now_ms=lambda: 0, filters=filters)
    assert_loses_the_last(lab.change("pull-out", **V1))


@pytest.mark.slow
@pytest.mark.parametrize("name", list(COVERING_V2)[1:])
def test_a_bring_back_names_the_pull_out_that_keeps_an_instance_out(name) -> None:
    lab = vault()
    lab.change("pull-out", **COVERING_V2[name])
    again = lab.change("pull-out", **V2)
    assert (again["summary"], again["warnings"][0]["code"]) == ("0 of 2 instances of vault", "already-out")
    effect = lab.change("bring-back", **V2)
    assert (effect["summary"], lab.served("vault")) == ("0 of 2 instances of vault", ["v1"])
    assert warnings_of(effect) == [("still-out", f"Instance 'v2' of 'vault' is still out: {name} is pulled out.")]
    effect = lab.change("bring-back", **COVERING_V2[name])
    assert (effect["summary"], effect["warnings"], lab.served("vault")) == (
        "1 of 2 instances of vault",
        [],
        ["v1", "v2"],
    )


@pytest.mark.parametrize("why", UNAVAILABLE)
def test_a_bring_back_says_why_an_instance_is_still_unavailable(why) -> None:
    lab = vault(**UNAVAILABLE[why])
    lab.change("pull-out", **V2)
    effect = lab.change("bring-back", **V2)
    assert (effect["summary"], lab.served("vault")) == ("0 of 2 instances of vault", ["v1"])
    assert warnings_of(effect) == [("still-out", f"Instance 'v2' of 'vault' is still out: {why}.")]


def test_a_repeated_change_says_that_it_changed_nothing_but_a_retry_reports_the_first_attempt() -> None:
    lab = vault()
    attempts = [succeeded(lab.api.post("/api/pull-out", {**V1, **ANN}, x_artemis_request_id="r")) for _ in range(2)]
    assert [each["summary"] for each in attempts] == ["1 of 2 instances of vault"] * 2
    for path, body, code in (("pull-out", V1, "already-out"), ("bring-back", V2, "not-out")):
        effect = lab.change(path, **body, strict=True)
        assert (effect["summary"], effect["warnings"][0]["code"]) == ("0 of 2 instances of vault", code)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "typed"),
    [
        ("http://10.30.0.7:8080/", "10.30.0.7"),
        ("https://Host-7.example/", "host-7.EXAMPLE"),
        ("http://[2001:db8::7]:8080/", "2001:DB8:0:0::7"),
        ("http://[2001:db8:0::7]/", "[2001:db8::7]"),
    ],
)
def test_a_machine_is_found_by_the_host_of_a_url(url, typed) -> None:
    lab = Lab(member("a", url=url), member("b", url="http://10.30.0.70:8080/"))
    assert lab.change("pull-out", machine={"ip": typed})["summary"] == "1 of 2 instances of orders"
    assert lab.served() == ["b"]
    assert [each["code"] for each in lab.get(f"why?ip={typed}")["reasons"]] == ["pulled-out"]
    assert "pull-out" in [each["event"] for each in lab.get("history?service=orders&instance=a")["events"]]
    lab.change("bring-back", machine={"ip": typed})
    assert lab.served() == ["a", "b"]
    lab.api.post("/api/registry/unregister", {"instances": [member("a")]})
    assert [each["code"] for each in lab.get(f"why?ip={typed}")["reasons"]] == ["unregistered"]


@pytest.mark.parametrize(
    ("target", "hint"),
    [
        ({"instance": {"service_id": "order", "instance_id": "orders-1"}}, "Did you mean 'orders'?"),
        ({"instance": {"service_id": "orders", "instance_id": "ordres-1"}}, "Did you mean 'orders-1'?"),
        ({"instance": {"service_id": "orders", "instance_id": "orders-1", "region_id": "x"}}, "region 'lab', not 'x'."),
        ({"zone": {"service_id": "orders", "zone_id": "eu-west1a"}}, "Did you mean 'eu-west-1a'?"),
        ({"zone": {"service_id": "orders", "zone_id": "q"}}, "Known: 'eu-west-1a'."),
        ({"zone": {"all_services": True, "zone_id": "eu-wets-1a"}}, "Did you mean 'eu-west-1a'?"),
        ({"group": {"service_id": "orders", "zone_id": "eu-west-1a", "group_id": "bleu"}}, "Did you mean 'blue'?"),
        ({"group": {"service_id": "orders", "zone_id": "eu-west-a", "group_id": "blue"}}, "mean 'eu-west-1a'?"),
        ({"machine": {"ip": "10.30.0.77"}}, "Did you mean '10.30.0.7'?"),
        ({"machine": {"ip": "10.30.0.7:8080"}}, "Did you mean '10.30.0.7'?"),
        ({"machine": {"ip": "rack-3"}}, "Did you mean '10.30.0.7'?"),
    ],
)
def test_a_typo_gets_the_nearest_match_and_fails_unless_lenient(target, hint) -> None:
    lab = Lab(
        member("orders-1", zone_id="eu-west-1a", group_id="blue", ip="10.30.0.7", port=8080, machine_name="rack-3")
    )
    for path in ("bring-back", "pull-out"):
        assert f"{hint} Nothing was changed." in lab.refusal(path, **target)
        ((code, text),) = warnings_of(lab.change(path, **target, strict=False))
        assert (code, text.endswith(hint)) == ("no-match", True)
    assert lab.get("traffic")["out_total"] == 1
    assert lab.change("bring-back", **target, strict=True)["warnings"] == []


def test_a_misspelled_bring_back_names_the_nearest_pull_out() -> None:
    lab = Lab()
    lab.change("pull-out", machine={"ip": "10.30.0.7"}, strict=False)
    assert "Did you mean machine '10.30.0.7'?" in lab.refusal("bring-back", machine={"ip": "10.30.0.1"})


def test_a_zone_of_all_services_needs_an_explicit_request() -> None:
    assert Lab().refusal("pull-out", zone={"zone_id": "a"}).startswith("zone: must have either service_id, or all_")


def test_warnings_are_bounded() -> None:
    lab = Lab(*(member("a", f"service-{number}") for number in range(30)))
    effect = lab.change("pull-out", zone={"all_services": True, "zone_id": "a"})
    assert effect["summary"].endswith(", and 20 instances of 20 other services")
    assert [code for code, _ in warnings_of(effect)] == ["none-available"] * 20 + ["more"]


def test_a_stale_dry_run_needs_no_leader() -> None:
    lab = vault()
    lab.cluster["n1"].cut_off = True
    response = lab.api.post("/api/pull-out", {**V1, **ANN, "dry_run": True}, x_artemis_consistency="stale")
    assert succeeded(response)["summary"] == "1 of 2 instances of vault"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "text"),
    [
        ({}, {"duration_ms": 1_000}, "which had no time limit. It now expires at the new time."),
        ({"duration_ms": 1_000}, {}, "which had a time limit. It now lasts until it is brought back."),
    ],
)
def test_a_pull_out_says_that_it_changes_when_an_earlier_one_ends(first, second, text) -> None:
    lab = vault()
    lab.change("pull-out", **V1, **first)
    warning = warnings_of(lab.change("pull-out", **V1, **second))[0]
    assert warning == ("replaced", f"This replaces the pull-out by 'ann', {text}")
    lab.cluster.advance(1_000)
    assert ("v1" in lab.served("vault")) == bool(second)


def longest_slice(work) -> int:
    """The most function calls that a coroutine makes between two yields to the event loop."""
    calls = [0]

    def count(*_):
        calls[-1] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        for _ in work.__await__():
            calls.append(0)
    finally:
        sys.setprofile(previous)
    return max(calls)


@pytest.mark.slow
@pytest.mark.parametrize("instances_per_service", [1, 10_000])
def test_the_slices_of_a_zone_preview_do_not_grow_with_the_registry(instances_per_service, monkeypatch) -> None:
    monkeypatch.setattr(effects, "HEAVY_BATCH_SIZE", 5)
    monkeypatch.setattr(availability, "HEAVY_BATCH_SIZE", 5)
    monkeypatch.setattr(coverage, "slices", lambda rows, size=20: slicing.slices(rows, size))

    def longest_with(count):
        lab = Lab(*(member(f"i{number}", f"s{number // instances_per_service}") for number in range(count)))
        zone = Target("zone", "lab", "", "a")
        return longest_slice(effects.measure(lab.cluster["n1"].registry, None, transition(zone, False, True), None))

    assert longest_with(1_000) < 1.5 * longest_with(100)

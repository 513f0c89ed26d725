"""What ``promtool`` says of ``configs/service-alerts.yml``: which states of a service page, warn, or do neither."""

from __future__ import annotations

from itertools import product

import pytest

from tests.support.prometheus import alerts_in, check_alerts, series

RULES = "service-alerts.yml"
DOWN, NOT_MONITORED = "ArtemisServiceDown", "ArtemisServicesNotMonitored"
STEP_S = 15
CURRENT = "0.1x60"

pytestmark = pytest.mark.needs("promtool")


def member(name, services, age=CURRENT, job="artemis-services", up="1x60", **labels):
    """The samples of one target. ``services`` has the samples of each service by state, or by the name of a series."""
    target = {"job": job, "instance": name, **labels}
    samples = {series("up", **target): up, series("artemis_services_state_age_seconds", **target): age}
    for service_id, values in services.items():
        for what, value in {"up": "0x60", **values}.items():
            metric = {
                "lost": "artemis_service_lost",
                "interrupted": "artemis_service_interrupted",
                "required": "artemis_service_required",
                "failover": 'artemis_service_failover_instances{always="false"}',
                "shop": 'artemis_service_owner{team="shop"}',
                "pay": 'artemis_service_owner{team="pay"}',
                "always": 'artemis_service_failover_instances{always="true"}',
            }.get(what, f'artemis_service_instances{{state="{what}"}}')
            samples[series(metric, service_id=service_id, **target)] = (
                f"{value}x60" if isinstance(value, int) else value
            )
    return samples


def cluster(services, **options):
    return member("n1", services, **options) | member("n2", services, **options)


def check(directory, samples, firing, by=("service_id",)):
    check_alerts(directory, RULES, samples, firing, by, STEP_S)


def expected_alert(counts):
    """The manual's rules, for a service with these series."""
    own_serving = sum(counts.get(state, 0) for state in ("up", "warning", "held"))
    broken = counts.get("failing", 0) + counts.get("down", 0)
    own = own_serving + broken + counts.get("starting", 0) + counts.get("pulled-out", 0)
    if own_serving:
        return "ArtemisServiceDegraded" if broken > own / 2 else None
    if "failover" in counts or "always" in counts:
        return "ArtemisServiceFailedOver" if own or "failover" in counts else None
    if broken or "lost" in counts or "interrupted" in counts or ("required" in counts and not own):
        return DOWN
    if "starting" in counts:
        return "ArtemisServiceStarting"
    return "ArtemisServicePulledOut" if own else None


def test_only_an_outage_pages():
    severities = {name: rule["labels"]["severity"] for name, rule in alerts_in(RULES).items()}
    assert severities.pop(DOWN) == "page"
    assert set(severities.values()) == {"warning"}


@pytest.mark.slow
@pytest.mark.parametrize("serving", [{}, {"up": 1}, {"warning": 2}, {"held": 1}, {"failover": 1}, {"always": 1}])
def test_each_combination_of_states_has_at_most_one_alert(tmp_path, serving):
    choices = [[{}, {name: count}] for name, count in (("failing", 2), ("down", 1), ("starting", 1), ("pulled-out", 1))]
    services = {}
    for number, parts in enumerate(product(*choices, [{}, {"lost": 1}, {"interrupted": 1}, {"required": 1}])):
        services[f"s{number}"] = serving | {name: count for part in parts for name, count in part.items()}
    alerts = [(alert, name) for name, counts in services.items() if (alert := expected_alert(counts))]
    pages = [each for each in alerts if each[0] == DOWN]
    check(tmp_path, cluster(services), {105: [], 120: pages, 285: pages, 300: alerts})


@pytest.mark.slow
def test_a_failover_whose_instances_are_pulled_out_does_not_serve(tmp_path):
    services = {"a": {"failover": 0}, "b": {"failover": 0, "failing": 1}}
    check(tmp_path, cluster(services), {300: [("ArtemisServicePulledOut", "a"), (DOWN, "b")]})


@pytest.mark.slow
def test_an_outage_stays_one_page_while_its_cause_changes(tmp_path):
    phases = {"failing": "2x3 stale", "down": "_x4 1x7 stale", "lost": "_x12 1x7 stale", "required": "1x60"}
    samples = cluster({"a": {**phases, "up": "0x29 1x30"}})
    firing = {second: [(DOWN, "a")] for second in range(120, 450, STEP_S)}
    check(tmp_path, samples, {105: [], **firing, 450: []})


@pytest.mark.slow
def test_a_crash_loop_is_one_page_and_a_slow_start_after_a_short_failure_is_none(tmp_path):
    services = {
        "loop": {"failing": "1x5 stale _ " * 8, "starting": "stale _x5 1 1 " * 8},
        "restarted": {"lost": "1x11 stale", "starting": "_x12 1x50"},
        "slow": {"up": "1 0x60", "failing": "_ 1 1 stale", "starting": "_x3 1x60"},
    }
    late = [(DOWN, "loop"), (DOWN, "restarted"), ("ArtemisServiceStarting", "slow")]
    firing = {240: [(DOWN, "restarted")], **dict.fromkeys(range(435, 900, STEP_S), late)}
    check(tmp_path, cluster(services), firing)


@pytest.mark.slow
def test_a_short_outage_and_an_unregistered_service_page_nobody(tmp_path):
    services = {"short": {"up": "1 0x6 1x50", "failing": "_ 1x6 stale"}, "gone": {"up": "1 stale"}}
    check(tmp_path, cluster(services), {second: [] for second in range(0, 450, STEP_S)})


@pytest.mark.sample(1)
@pytest.mark.parametrize("stale", [{"age": "10+15x60"}, {"age": "+Inf " * 60}, {"age": "0.1 _x60", "up": "0x60"}])
def test_a_member_with_stale_state_neither_causes_nor_hides_a_page(tmp_path, stale):
    old = {
        "recovered": {"failing": 1},
        "dismissed": {"lost": 1, "interrupted": 1},
        "gone": {"down": 1},
        "broken": {"up": 1},
    }
    new = {"recovered": {"up": 1}, "dismissed": {}, "broken": {"failing": 1}}
    check(tmp_path, cluster(new) | member("n3", old, **stale), {120: [(DOWN, "broken")], 600: [(DOWN, "broken")]})


@pytest.mark.slow
def test_without_a_current_member_an_open_page_stays_and_no_new_one_begins(tmp_path):
    services = {
        "old": {"failing": "1x44 stale", "up": "0x44 1x15"},
        "new": {"up": "1x9 0x34 1x15", "down": "_x10 1x34"},
    }
    samples = cluster(services, age="0.1x11 30x32 0.1x15")
    check(tmp_path, samples, {165: [(DOWN, "old")], 450: [(DOWN, "old")], 600: [(DOWN, "old"), NOT_MONITORED], 690: []})


@pytest.mark.slow
@pytest.mark.parametrize(("label", "eu", "us"), [("job", "eu", "us"), ("cluster", "eu", "us")])
def test_a_service_in_one_cluster_does_not_hide_its_outage_in_another(tmp_path, label, eu, us):
    samples = cluster({"a": {"failing": 1}}, **{label: eu}) | cluster({"a": {"up": 1}}, **{label: us})
    check(tmp_path, samples, {120: [(DOWN, eu)]}, [label])


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        (cluster({}), []),
        (member("n1", {}) | member("n2", {}, age="0.1 stale", up="1 0x60"), []),
        ({}, [NOT_MONITORED]),
        ({series("up", job="artemis-services", instance="n1"): "0x60"}, [(NOT_MONITORED, "artemis-services")]),
        (cluster({}) | cluster({}, job="shop", age="0.1 stale", up="1 0x60"), [(NOT_MONITORED, "shop")]),
        *(
            (cluster({}, job="a") | {series("artemis_services_omitted", job="a", instance="n1"): f"{count}x60"}, alerts)
            for count, alerts in ((0, []), (7, [("ArtemisServicesOmitted", "a")]))
        ),
    ],
)
def test_services_that_are_not_monitored_warn(tmp_path, samples, expected):
    check(tmp_path, samples, {285: [], 330: expected}, ["job"])


def test_every_alert_about_a_service_has_its_team(tmp_path):
    states = {
        DOWN: {"failing": 1},
        "ArtemisServiceDegraded": {"up": 1, "failing": 2},
        "ArtemisServicePulledOut": {"pulled-out": 1},
        "ArtemisServiceStarting": {"starting": 1},
        "ArtemisServiceFailedOver": {"failover": 1},
    }
    services = states | {f"{alert}-owned": {**counts, "shop": 1} for alert, counts in states.items()}
    alerts = [(alert, alert, "") for alert in states] + [(alert, f"{alert}-owned", "shop") for alert in states]
    check(tmp_path, cluster(services), {300: alerts}, by=("service_id", "team"))


@pytest.mark.slow
def test_a_page_keeps_its_team_without_current_members_and_survives_members_that_disagree(tmp_path):
    samples = cluster({"a": {"failing": 1, "shop": 1}}, age="0.1x12 99x40")
    check(tmp_path, samples, {120: [(DOWN, "shop")], 400: [(DOWN, "shop")]}, by=("team",))
    samples = member("n1", {"a": {"failing": 1, "shop": 1}}) | member(
        "n2", {"a": {"failing": 1, "shop": 1, "pay": "1 stale"}}
    )
    check(tmp_path, samples, {150: [(DOWN, "shop")]}, by=("team",))


def test_a_share_warns_from_80_percent(tmp_path):
    samples = cluster({})
    for team, ratio in ("shop", "0.8x9"), ("pay", "0.79x9"), ("-", "Inf Inf Inf"):
        for name in ("n1", "n2"):
            samples[
                series("artemis_team_share_used", job="artemis-services", instance=name, team=team, quota="keys")
            ] = ratio
    alerts = [("ArtemisTeamShareNearlyUsed", team, "keys") for team in ("shop", "-")]
    check(tmp_path, samples, {30: alerts}, by=("team", "quota"))

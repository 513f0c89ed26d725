"""What ``promtool`` says of ``configs/alerts.yml``: each alert fires when it should, and at no other time."""

from __future__ import annotations

import re

import pytest

from tests.support.prometheus import STEP_S, alerts_in, check_alerts, series

RULES = "alerts.yml"
DOWN, NODE_DOWN, NO_LEADER = "ArtemisClusterDown", "ArtemisNodeDown", "ArtemisNoLeader"

pytestmark = pytest.mark.needs("promtool")

FIRING = {
    "ArtemisNodeDown": {"up": "1 0x30", "artemis_node_ready": "1 stale"},
    "ArtemisNodeNotReady": {"artemis_node_ready": "1 0x30"},
    "ArtemisNoLeader": {"artemis_raft_known_leader": "1 0x30"},
    "ArtemisStateDiffers": {"artemis_state_quarantined": "0 1x30"},
    "ArtemisLinkDown": {"artemis_raft_peer_connected": "1 0x30"},
    "ArtemisStateOld": {"artemis_raft_apply_lag_seconds": "0 3x30"},
    "ArtemisDiskSlow": {
        'artemis_journal_sync_duration_seconds_bucket{le="0.25"}': "0x30",
        'artemis_journal_sync_duration_seconds_bucket{le="0.5"}': "0+9x30",
        'artemis_journal_sync_duration_seconds_bucket{le="+Inf"}': "0+9x30",
    },
    "ArtemisStalls": {"artemis_event_loop_stall_seconds_count": "0+1x30"},
    "ArtemisLeaseClockStands": {"artemis_registry_leases": "5x30", "artemis_lease_clock_age_seconds": "0+5x30"},
    "ArtemisLeasesEndLate": {
        'artemis_lease_expiry_lateness_seconds_bucket{le="1"}': "0x30",
        'artemis_lease_expiry_lateness_seconds_bucket{le="5"}': "0+9x30",
        'artemis_lease_expiry_lateness_seconds_bucket{le="+Inf"}': "0+9x30",
    },
    "ArtemisProtection": {"artemis_protection_active": "0 1x30"},
    "ArtemisQuotaNearlyUsed": {
        "artemis_registry_bytes": "5x30",
        "artemis_registry_bytes_quota": "100x30",
        "artemis_registry_instances": "5 85x30",
        "artemis_registry_instances_quota": "100x30",
    },
    "ArtemisKeyQuotaNearlyUsed": {"artemis_key_bytes": "5 85x30", "artemis_key_bytes_quota": "100x30"},
    "ArtemisSessionQuotaNearlyUsed": {
        "artemis_lock_holders": "5x30",
        "artemis_lock_waiters": "0 80x30",
        "artemis_sessions_quota": "100x30",
    },
    "ArtemisClusterLimitNearlyUsed": {
        'artemis_quota_used{quota="elections"}': "5 85x30",
        'artemis_quota_limit{quota="elections"}': "100x30",
    },
    "ArtemisNoPrimary": {'artemis_primaries_vacant{kind="lock"}': "0 1x30"},
    "ArtemisUnboundedLock": {"artemis_sessions_unbounded_holders": "0 1x200"},
    "ArtemisCertificateEnds": {"artemis_tls_not_after_seconds": f"{14 * 86_400 + 10}x30"},
    "ArtemisTokenExpiring": {"artemis_token_expiry_seconds": f"{7 * 86_400 + 10}x30"},
    "ArtemisCredentialsOutdated": {'artemis_finding{code="jwt-expired",severity="warning",member="n1"}': "_ 1x30"},
    "ArtemisBackupOld": {"artemis_backup_age_seconds": "150+5x30", "artemis_backup_interval_seconds": "100x30"},
    "ArtemisChildProcessDown": {"artemis_child_process_up": "1 0x30"},
    "ArtemisTooFewProbers": {"artemis_check_probers": "3 1x30", "artemis_check_probers_required": "2x30"},
    "ArtemisChecksHeld": {'artemis_checks{verdict="held"}': "0 4x30", 'artemis_checks{verdict="failing"}': "9x30"},
    "ArtemisProbesDelayed": {"artemis_check_delay_seconds": "1x30", "artemis_check_probes_skipped_total": "0+100x30"},
    "ArtemisImportStale": {"artemis_import_stale": "0 1x30"},
    "ArtemisLongFailover": {"artemis_failover_services": "0 2x200"},
    "ArtemisKubernetesSyncProblem": {"artemis_kubernetes_problems": "0 1x200"},
    "ArtemisNoSpareCapacity": {'artemis_limit_projected_ratio{setting="connections_max",of="node"}': "0.5 0.95x30"},
    "ArtemisFewFilesLeft": {"process_open_fds": "5 95x30", "process_max_fds": "100x30"},
    "ArtemisServiceLost": {'artemis_finding{code="service-lost",severity="error",service="orders"}': "_ 1x30"},
    "ArtemisLossesDropped": {'artemis_finding{code="losses-dropped",severity="warning"}': "_ 1x30"},
    "ArtemisMemberProblem": {'artemis_finding{code="member-silent",severity="critical",member="n2"}': "_ 1x30"},
    "ArtemisSettingsInconsistent": {'artemis_finding{code="settings-differ",severity="warning"}': "_ 1x200"},
    "ArtemisMemberWarning": {'artemis_finding{code="cpu-headroom",severity="warning",member="n1"}': "_ 1x30"},
}
"""Samples every ``STEP_S`` seconds after which an alert fires."""


HEALTHY = {"up": "1x200", "artemis_node_ready": "1x200"}
DIES = {"up": "1x5 0x200", "artemis_node_ready": "1x5 stale"}
VANISHES = {"up": "1x5 stale", "artemis_node_ready": "1x5 stale"}
LOCATIONS = {
    "by job": ({"job": "registry-eu"}, {"job": "registry-us"}),
    "by label": ({"job": "artemis", "cluster": "eu"}, {"job": "artemis", "cluster": "us"}),
    "by label in a renamed job": ({"job": "registry", "cluster": "eu"}, {"job": "registry", "cluster": "us"}),
}
"""The target labels of two clusters."""
BY = ("job", "cluster")


def targets(samples, *instances, job="artemis", **labels):
    return {
        series(name, job=job, instance=instance, **labels): values
        for instance in instances
        for name, values in samples.items()
    }


def in_cluster(alert, location):
    return alert, location["job"], location.get("cluster")


def test_every_alert_has_an_example_and_a_severity() -> None:
    alerts = alerts_in(RULES)
    assert list(alerts) == [DOWN, *FIRING]
    pages = [name for name, rule in alerts.items() if rule["labels"]["severity"] != "warning"]
    assert pages == [DOWN, NO_LEADER, "ArtemisStateDiffers"]
    assert {alerts[name]["labels"]["severity"] for name in pages} == {"page"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("alert", FIRING)
def test_an_alert_fires_for_each_cluster(tmp_path, alert):
    samples = {}
    for location in (*LOCATIONS["by job"], *LOCATIONS["by label"]):
        samples |= targets(HEALTHY | FIRING[alert], "n1", **location) | targets(HEALTHY, "n2", **location)
    expected = [in_cluster(alert, location) for location in (*LOCATIONS["by job"], *LOCATIONS["by label"])]
    is_patient = alert in (
        "ArtemisUnboundedLock",
        "ArtemisLongFailover",
        "ArtemisKubernetesSyncProblem",
        "ArtemisSettingsInconsistent",
    )
    check_alerts(tmp_path, RULES, samples, {890: [], 920: expected} if is_patient else {0: [], 120: expected}, BY)


@pytest.mark.slow
def test_no_alert_fires_while_the_first_sample_of_its_example_lasts(tmp_path):
    samples = {}
    for number, example in enumerate(FIRING.values()):
        first = {name: re.match(r"[\d.]*", values)[0] for name, values in example.items()}
        lasting = {name: f"{value}x200" for name, value in first.items() if value}
        # Expiry times are constants that only the clock makes urgent.
        lasting |= {name: "99999999x200" for name in lasting if name.endswith(("after_seconds", "expiry_seconds"))}
        samples |= targets(HEALTHY | lasting, "n1", job=f"job-{number}")
    check_alerts(tmp_path, RULES, samples, {120: [], 990: []})


@pytest.mark.slow
@pytest.mark.parametrize("locations", LOCATIONS)
@pytest.mark.parametrize(
    ("failing", "alert"),
    [(HEALTHY | {"artemis_raft_known_leader": "1x5 0x200"}, NO_LEADER), (DIES, DOWN), (VANISHES, DOWN)],
)
def test_one_cluster_does_not_hide_another(tmp_path, locations, failing, alert):
    eu, us = LOCATIONS[locations]
    samples = targets(failing, "n1", **eu) | targets(HEALTHY | {"artemis_raft_known_leader": "1x200"}, "n1", **us)
    expected = [in_cluster(name, eu) for name in ([alert, NODE_DOWN] if failing is DIES else [alert])]
    check_alerts(tmp_path, RULES, samples, {60: [], 120: expected, 900: expected}, BY)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        pytest.param({}, [DOWN], id="no target"),
        pytest.param(targets({"up": "0x50"}, "n1"), [(DOWN, "artemis"), (NODE_DOWN, "artemis")], id="never scraped"),
        pytest.param(targets({"up": "0x50"}, "n1", job="registry"), [DOWN], id="never scraped in a renamed job"),
        pytest.param(targets(VANISHES, "n1", "n2"), [(DOWN, "artemis")], id="one page for vanished targets"),
        pytest.param(targets(VANISHES, "n1") | targets(HEALTHY, "n2"), [], id="a removed member"),
        pytest.param(targets({"up": "1x50", "artemis_kubernetes_ready": "1x50"}, "sync", job="sync"), [], id="a sync"),
        pytest.param(
            targets(DIES, "n1") | targets({"up": "1x50"}, "bridge"),
            [(DOWN, "artemis"), (NODE_DOWN, "artemis")],
            id="another program in the job",
        ),
        pytest.param(
            targets(HEALTHY, "n1", job="registry") | targets({"up": "0x50"}, "new-pod", job="registry"),
            [(NODE_DOWN, "registry")],
            id="a member that never responds at its new address",
        ),
    ],
)
def test_members_that_cannot_be_scraped(tmp_path, samples, expected):
    check_alerts(tmp_path, RULES, samples, {30: [], 120: expected}, ["job"])


@pytest.mark.slow
def test_a_renamed_job_that_stays_down_for_days_stays_an_alert(tmp_path):
    samples = targets({"up": "1 0x700", "artemis_node_ready": "1 stale"}, "n1", job="eu")
    samples |= targets({"up": "1x700", "artemis_node_ready": "1x700"}, "n1", job="us")
    check_alerts(tmp_path, RULES, samples, {2 * 86_400: [(DOWN, "eu"), (NODE_DOWN, "eu")]}, ["job"], step_s=300)


@pytest.mark.slow
@pytest.mark.parametrize("job", ["artemis-broker", "pods"])
def test_other_programs_cause_no_alert(tmp_path, job):
    other = {"up": "1x5 0x50", "process_open_fds": "99x50", "process_max_fds": "100x50"}
    samples = targets(HEALTHY, "n1", "n2", job="pods") | targets(other, "other", job=job)
    check_alerts(tmp_path, RULES, samples, {20: [], 200: []})


@pytest.mark.slow
@pytest.mark.parametrize("program", ["kubernetes", "bridge"])
def test_the_sync_and_the_bridge_may_run_out_of_files(tmp_path, program):
    samples = targets(FIRING["ArtemisFewFilesLeft"] | {f"artemis_{program}_ready": "1x30"}, "a", job=program)
    check_alerts(tmp_path, RULES, samples | targets(HEALTHY, "n1"), {120: ["ArtemisFewFilesLeft"]})


@pytest.mark.slow
@pytest.mark.parametrize("scrape_s", [5, 15, 30])
def test_a_change_of_leader_is_no_alert(tmp_path, scrape_s):
    """The worst moments to look: the old leader after its end, the others before the new one was elected. Prometheus
    uses these samples until the next scrape."""
    shown = f"0x{scrape_s // STEP_S - 1}"
    samples = targets(HEALTHY | {"artemis_raft_known_leader": f"1x5 {shown} 1x30"}, "n1", "n2", "n3")
    check_alerts(tmp_path, RULES, samples, {second: [] for second in range(0, 150, STEP_S)})

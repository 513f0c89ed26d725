"""What ``promtool`` says of ``configs/``: each alert fires when it should and no other time, and Grafana can ask."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import orjson
import pytest

from tests.support.paths import ROOT

PROMTOOL = shutil.which("promtool")
CONFIGS = ROOT / "configs"
ALERTS = CONFIGS / "alerts.yml"
STEP_S = 5

pytestmark = pytest.mark.skipif(PROMTOOL is None, reason="needs promtool: .ci/install")

FIRING = {
    "ArtemisNodeDown": {"up": "1 0x30"},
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
    "ArtemisMemberWarning": {'artemis_finding{code="cpu-headroom",severity="warning",member="n1"}': "_ 1x30"},
}
"""Samples every ``STEP_S`` seconds after which an alert fires."""


def labelled(name: str, node: str = "n1") -> str:
    metric, _, more = name.rstrip("}").partition("{")
    return f'{metric}{{job="artemis",instance="{node}"{"," if more else ""}{more}}}'


def promtool(*arguments: str) -> None:
    assert PROMTOOL is not None
    done = subprocess.run([PROMTOOL, *arguments], capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def check(directory: Path, series: dict[str, str], firing: dict[int, list[str]]) -> None:
    """Assert which alerts fire, by seconds since the first sample."""
    expected = [
        {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{second}s",
            "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names],
        }
        for second, names in firing.items()
    ]
    scene = {
        "interval": f"{STEP_S}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": expected,
    }
    file = directory / "scene.yml"  # JSON is YAML
    file.write_bytes(orjson.dumps({"rule_files": [str(ALERTS)], "evaluation_interval": f"{STEP_S}s", "tests": [scene]}))
    promtool("test", "rules", str(file))


def test_every_alert_has_an_example() -> None:
    names = [line.split()[-1] for line in ALERTS.read_text(encoding="utf-8").splitlines() if "- alert:" in line]
    assert names == list(FIRING)


@pytest.mark.sample(1)
@pytest.mark.parametrize("alert", FIRING)
def test_an_alert_fires(tmp_path: Path, alert: str) -> None:
    is_patient = alert in ("ArtemisUnboundedLock", "ArtemisLongFailover", "ArtemisKubernetesSyncProblem")
    firing = {890: [], 920: [alert]} if is_patient else {0: [], 120: [alert]}
    check(tmp_path, {labelled(name): values for name, values in FIRING[alert].items()}, firing)


@pytest.mark.slow
@pytest.mark.parametrize("scrape_s", [5, 15, 30])
def test_a_change_of_leader_is_no_alert(tmp_path: Path, scrape_s: int) -> None:
    """The worst moments to look: the old leader after its end, the others before the new one was elected. Prometheus
    uses these samples until the next scrape."""
    steps = scrape_s // STEP_S
    shown = f"0x{steps - 1}"
    series = {}
    for node, leads in (("n1", f"1x5 {shown} 0x30"), ("n2", f"0x5 {shown} 1x30"), ("n3", "0x50")):
        series[labelled("artemis_raft_is_leader", node)] = leads
        series[labelled("artemis_raft_known_leader", node)] = f"1x5 {shown} 1x30"
    check(tmp_path, series, {second: [] for second in range(0, 150, STEP_S)})


def test_prometheus_understands_the_questions_of_the_dashboard(tmp_path: Path) -> None:
    dashboard = orjson.loads((CONFIGS / "grafana.json").read_bytes())
    asked = [target["expr"] for panel in dashboard["panels"] for target in panel.get("targets", ())]
    assert asked
    rules = [
        {"record": f"question_{number}", "expr": expression.replace("$__rate_interval", "1m")}
        for number, expression in enumerate(asked)
    ]
    file = tmp_path / "rules.yml"
    file.write_bytes(orjson.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", str(file))


def test_prometheus_takes_the_configuration_for_a_secure_cluster(tmp_path: Path) -> None:
    section = (CONFIGS.parent / "docs" / "security.md").read_text("utf-8").partition("\n### Prometheus\n")[2]
    (tmp_path / "prometheus.yml").write_text(section.partition("```yaml\n")[2].partition("```")[0])
    for name in ("token", "ca.pem"):
        (tmp_path / name).touch()
    promtool("check", "config", str(tmp_path / "prometheus.yml"))

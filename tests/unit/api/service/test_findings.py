"""Findings about slow disks, CPU and certificates."""

import pytest
from click.testing import CliRunner
from cryptography import x509
from msgspec.structs import replace

from artemis.api.config.machine import cpu_cores
from artemis.api.jobs.slowness import SAMPLES, SlowMembers
from artemis.api.load.verdict import CpuUsage, Pressure
from artemis.api.programs.cli.commands.tls import tls
from tests.support.loopback import LoopbackCluster


@pytest.mark.parametrize(("flag", "code"), [("slow_disk", "disk-slow"), ("short_of_cpu", "cpu-short")])
def test_only_lasting_slowness_is_a_finding(flag, code):
    healthy = LoopbackCluster("n1", "n2")["n1"].status()
    slow = replace(healthy, peers=(replace(healthy.peers[0], **{flag: True}),))
    members = SlowMembers()
    for status in [slow] * 17 + [healthy] + [slow] * (SAMPLES - 1):
        members.on_sample(status)
        assert not members.findings
    members.on_sample(slow)
    assert [(each.code, each.member) for each in members.findings] == [(code, "n2")]


@pytest.mark.parametrize(
    ("cores", "used", "starved_s", "expected"),
    [(0.12, [0.09], 0, 1), (8, [0.75, 0.1], 0, 1), (2, [0.3] * 4, 0, 0.8), (8, [0.05], 0.3, 4 / 3)],
)
def test_cpu_is_projected_against_what_the_node_can_get(cores, used, starved_s, expected):
    usage = CpuUsage(lambda: cores)
    for second in range(2 * SAMPLES):
        usage.on_sample([Pressure(starved_s=starved_s, cores=each) for each in used])
        assert second >= SAMPLES or usage.projected(2) == 0, "a burst is no finding"
    assert usage.projected(2) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("group", "files"),
    [
        ("0::/a", {"a/cpu.max": "max 100000", "cpu.max": "15000 100000"}),
        ("3:cpu,cpuacct:/a", {"cpu/cpu.cfs_quota_us": "15000", "cpu/cpu.cfs_period_us": "100000"}),
    ],
)
def test_a_cgroup_limits_the_cores(tmp_path, group, files):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | {"proc/self/cgroup": group}
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cpu_cores(tmp_path) == 0.15


def test_the_certificates_of_members_expire_on_different_days(tmp_path):
    CliRunner().invoke(tls, ["init", str(tmp_path), *(f"n{n}=127.0.0.{n}:8443" for n in (1, 2, 3))])
    issued = [x509.load_pem_x509_certificate(path.read_bytes()) for path in tmp_path.glob("*/cert.pem")]
    assert len({each.not_valid_after_utc.date() for each in issued}) == 3

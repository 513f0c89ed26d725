"""Findings about lost services, slow disks, CPU and certificates."""

import pytest
from click.testing import CliRunner
from cryptography import x509
from msgspec.structs import replace

from artemis import snapshot
from artemis.api.cli.tls import tls
from artemis.api.config.machine import cpu_cores
from artemis.api.jobs.slowness import SAMPLES, CpuUsage, SlowMembers
from artemis.api.service.overload import Pressure
from artemis.api.service.reports.health import LOST_SERVICE_MS, LOST_SERVICES_MAX, service_findings
from artemis.catalog import tombstones
from tests.support.checks import TTL, CheckedReplica
from tests.support.loopback import LoopbackCluster
from tests.support.replica import Replica, frozen_bytes, instance, unregister


def lost(replica, now_ms=0):
    found = list(service_findings(replica.registry, now_ms))
    assert found == list(service_findings(snapshot.decode(frozen_bytes(replica.registry)), now_ms))
    return [each.service for each in found]


def expire(replica, service):
    replica.register(instance(service_id=service, instance_id="short"), ttl_ms=1000)
    replica.step(replica.clock_ms + 20_000)


def test_a_service_is_lost_only_if_its_last_instance_expired():
    replica = Replica()
    expire(replica, "orders")
    assert lost(replica) == ["orders"]
    assert lost(replica, LOST_SERVICE_MS) == []
    replica.register(instance(service_id="orders"), ttl_ms=600_000)
    assert lost(replica) == []
    expire(replica, "orders")
    assert lost(replica) == []
    replica.propose(unregister(instance(service_id="orders")))
    assert lost(replica) == []


def test_a_service_is_lost_while_the_ttl_checks_of_all_its_instances_are_expired():
    replica, first, second = CheckedReplica(), instance(instance_id="a"), instance(instance_id="b")
    replica.add(first, replace(TTL, initial="passing"))
    replica.add(second, replace(TTL, initial="passing", ttl_ms=30_000))
    replica.step(20_000)
    assert (replica.listed(), lost(replica)) == (["b"], [])
    replica.step(40_000)
    assert (replica.listed(), lost(replica)) == ([], ["orders"])
    assert lost(replica, LOST_SERVICE_MS) == []
    replica.report(first)
    assert lost(replica) == []
    replica.propose(unregister(first, second))
    assert lost(replica) == []
    assert not replica.registry.health.census.expired


def test_lost_services_are_bounded(monkeypatch):
    monkeypatch.setattr(tombstones, "ROWS_MAX", 60)
    replica = Replica()
    for number in range(70):
        expire(replica, f"s{number}")
    assert lost(replica) == [f"s{69 - number}" for number in range(LOST_SERVICES_MAX)]
    assert len(replica.registry.tombstones.losses) == 60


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

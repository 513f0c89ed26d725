"""``artemis status``, the overview and the metrics of real nodes show the same findings."""

import subprocess
import sys
from pathlib import Path

import httpx
import orjson
import pytest

from artemis.api.programs.cli.authority import CertificateAuthority
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.registry import REGISTER, instance, instances_body
from jepsen_lite.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HEALTHY = "All members and services are healthy"


def status(cluster, node):
    """The exit code, and the code and subject of each finding."""
    command = [Path(sys.executable).with_name("artemis"), "status", "--json", "--server", cluster.addresses[node].url]
    done = subprocess.run(command, capture_output=True, timeout=120, check=False)
    findings = orjson.loads(done.stdout or "{}").get("findings", ())
    return done.returncode, {(each["code"], each["member"] or each["service"]) for each in findings}


def await_finding(cluster, node, exit_code, finding):
    def observe():
        code, findings = status(cluster, node)
        return code, findings & {finding}

    until(observe, equals=(exit_code, {finding}))


def test_frozen_members_are_marked_until_they_resume(tmp_path):
    with Cluster(tmp_path) as cluster:
        frozen, other = cluster.followers()
        until(lambda: HEALTHY in cluster.text(other, "/ui/", 30))
        cluster.pause(frozen)
        until(lambda: "<span>silent</span>" in cluster.text(other, "/ui/", 30))
        assert HEALTHY not in cluster.text(other, "/ui/", 30)
        until(lambda: f'artemis_finding{{code="member-silent",member="{frozen}"' in cluster.text(other, "/metrics", 30))
        await_finding(cluster, other, 1, ("no-report", frozen))

        # Their connections stay open, but without a leader the last member cannot tell who responds.
        (last,) = set(cluster.ids) - {frozen, other}
        cluster.pause(last)
        until(lambda: f"{other} cannot tell whether" in cluster.text(other, "/ui/members", 30))
        assert "tolerate" not in cluster.text(other, "/ui/members", 30)
        assert status(cluster, other)[1] >= {("no-report", frozen), ("no-report", last)}
        cluster.resume(last)
        cluster.resume(frozen)
        until(lambda: HEALTHY in cluster.text(other, "/ui/", 30))


def test_a_lost_service_is_shown_by_workers_and_does_not_fail_the_gate(tmp_path):
    with Cluster(tmp_path, arguments=["--readers=1"]) as cluster:
        body = instances_body([instance(name, "a", ttl_ms=5000) for name in ("Orders", "job-1", "my-job-2")])
        headers = {"content-type": "application/json", "x-artemis-timeout-ms": "10000"}
        httpx.post(cluster.addresses["n1"].url + REGISTER, content=body, headers=headers, timeout=30)
        series = 'artemis_registry_service_instances{service="Orders"}'
        until(lambda: f"{series} 1.0" in cluster.text("n1", "/metrics", 30))
        until(lambda: f"{series} 0.0" in cluster.text("n1", "/metrics", 30))
        await_finding(cluster, "n2", 0, ("service-lost", "orders"))
        until(lambda: "services have ongoing outages" in cluster.text("n3", "/ui/", 30))
        assert "orders" not in cluster.text("n1", "/readyz?verbose", 30), "it needs no token"

        def artemis(*words):
            command = [Path(sys.executable).with_name("artemis"), *words, "--server", cluster.addresses["n2"].url]
            return subprocess.run(command, capture_output=True, timeout=120, check=True, text=True).stdout

        until(lambda: "job-1" in artemis("lost"))
        artemis("unregister", "Orders", "a")
        assert artemis("dismiss", "--prefix", "job-") == "dismissed the outage of job-1\n"
        artemis("dismiss", "my-job-2")
        until(lambda: all("service-lost" not in cluster.text(node, "/metrics", 30) for node in cluster.ids))

        # A drained service has no loss, and one that is also unregistered has nothing but its outage.
        names = "old-drained", "old-retired", "old-stopped"
        body = instances_body([instance(name, "a", ttl_ms=600_000) for name in names])
        httpx.post(cluster.addresses["n1"].url + REGISTER, content=body, headers=headers, timeout=30)
        for name in "old-drained", "old-retired":
            artemis("pull-out", name, "a", "--by=ann", "--reason=retired")
        artemis("unregister", "old-retired", "a")
        artemis("unregister", "old-stopped", "a")
        assert artemis("dismiss", "--prefix", "old-").count("dismissed the outage of old-") == 3
        assert artemis("outages", "--ongoing").count("by ann: retired; dismissed at") == 2
        until(lambda: all(HEALTHY in cluster.text(node, "/ui/", 30) for node in cluster.ids))


@pytest.mark.parametrize(("days", "exit_code", "code"), [(3, 0, "certificate-expiring"), (0, 1, "certificate-expired")])
def test_only_an_expired_certificate_fails_the_gate(tmp_path, days, exit_code, code):
    issued = CertificateAuthority.create("test").issue("n1", [HOST], days)
    (tmp_path / "cert").write_bytes(issued.certificate)
    (tmp_path / "key").touch(mode=0o600)
    (tmp_path / "key").write_bytes(issued.key)
    listen = f"{HOST}:{free_ports(1)[0]}"

    class OneWithTls(Cluster):
        def command_of(self, node):
            command = super().command_of(node)
            if node == "n1":
                command += ["--plain-listen", command[command.index("--listen") + 1]]
                command += ["--listen", listen, "--advertise", f"https://{listen}"]
                command += [f"--tls-{name}-file={tmp_path / name}" for name in ("cert", "key")]
            return command

    with OneWithTls(tmp_path) as cluster:
        await_finding(cluster, "n1", exit_code, (code, "n1"))
        # The command cannot connect to n1 with TLS, and relies on what n2 has heard.
        await_finding(cluster, "n2", exit_code, ("not-ready", "n1") if exit_code else ("not-asked", None))

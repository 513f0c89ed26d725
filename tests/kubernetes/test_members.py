"""Real nodes, started from the pods that the StatefulSet controller creates for the chart."""

import json
import re
import shlex
import socket
import threading
from collections import Counter
from contextlib import contextmanager

import dns.message
import dns.query
import httpx
import pytest

from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.api.protocols.admin.status import VERSION
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from jepsen_lite.waiting import until
from tests.kubernetes import kubelet as pods
from tests.kubernetes.helm import helm, refusal, released_configs, succeeds
from tools.manifests import CHART
from tools.releases import ROOT, previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def kubelet(namespace, tmp_path):
    if not pods.is_supported():
        pytest.skip("needs user and mount namespaces")
    namespace.secret("artemis", {"secret": b"the secret of all members"})
    kubelet = pods.Kubelet(namespace, tmp_path)
    yield kubelet
    kubelet.close()


def run_printed_commands(kubelet, text):
    """Run each ``kubectl exec`` of a message of the chart. Return their outputs."""
    commands = re.findall(rf"kubectl -n {kubelet.namespace} exec (\S+) -- (.*)", text)
    return [kubelet.exec(pod, *shlex.split(command)) for pod, command in commands]


def follow_the_manual(kubelet, heading):
    """Run the commands in a section of the manual."""
    section = (ROOT / "docs" / "kubernetes.md").read_text("utf-8").split(f"# {heading}\n")[1].split("\n#")[0]
    lines = re.findall(r"(?m)^ {4,}((?:kubectl|helm) .*)", section.replace("\\\n", ""))
    assert lines
    for line in lines:
        if " exec " in line:
            kubelet.shell(line)
        else:
            local = line.replace("-n artemis", f"-n {kubelet.namespace}")
            local = local.replace("configs/helm/artemis", shlex.quote(str(CHART)))
            succeeds(kubelet.plane.run(*shlex.split(local), *(["--wait=false"] if " delete " in line else [])))


@contextmanager
def connections_through_the_service(kubelet):
    """Keep connecting to every endpoint, and count the outcomes."""
    outcomes, done = Counter(), threading.Event()

    def connect():
        while not done.wait(0.05):
            for ip in kubelet.endpoints():
                try:
                    socket.create_connection((ip, 8080), timeout=30).close()
                except OSError as exc:
                    outcomes[repr(exc)] += 1
                else:
                    outcomes["connected"] += 1

    (thread := threading.Thread(target=connect)).start()
    try:
        yield outcomes
    finally:
        done.set()
        thread.join()


def addresses_in_dns(kubelet, pod, service):
    query = dns.message.make_query(f"{service}.service.artemis.", "A")
    response = dns.query.tcp(query, kubelet.containers[pod].ip, port=8600, timeout=30)
    return [record.address for records in response.answer for record in records]


class Writes:
    """Registers instances through the first running pod, which succeeds only while there is a quorum."""

    def __init__(self, kubelet):
        self.kubelet = kubelet
        self.acknowledged = set()

    def call(self, path, body=None, pod=None):
        url = f"http://{self.kubelet.containers[pod or min(self.kubelet.containers)].ip}:8080/api/{path}"
        try:
            response = self.kubelet.http.request("POST" if body else "GET", url, json=body)
        except httpx.TransportError:
            return {}
        return response.json() if response.is_success else {}

    def write(self):
        name = f"write-{len(self.acknowledged)}"
        instance = {"service_id": "proof", "instance_id": name, "ip": "192.0.2.1", "port": 80, "status": "up"}
        body = {"instances": [{**instance, "lease_ttl_ms": 3_600_000}]}
        until(lambda: self.call("registry/register", body).get("response_status", {}).get("status"), equals="success")
        self.acknowledged.add(name)

    def assert_all_are_voters_and_have_every_write(self, count):
        names = {f"artemis-{ordinal}" for ordinal in range(count)}
        until(lambda: {m["node_id"] for m in self.call("status/report").get("members", ()) if m["votes"]}, equals=names)
        for pod in names:
            until(
                lambda pod=pod: {each["instance_id"] for each in self.call("instances", pod=pod).get("instances", ())},
                equals=self.acknowledged,
            )


@pytest.mark.repetition(
    of="kubernetes/test_members.py::test_after_two_volumes_are_lost_the_survivor_serves_and_the_manual_recovers_and_restores"
)
def test_upgrades_a_lost_volume_and_scaling_never_cost_the_quorum(plane, namespace, kubelet):
    """Whenever pods have stopped, the others must commit a write before any is replaced."""
    writes = Writes(kubelet)
    notes = succeeds(helm(namespace, "install"))
    kubelet.settle(3)
    writes.write()
    assert "artemis-2" in run_printed_commands(kubelet, notes)[0]

    # All pods return under their names at other addresses.
    addresses = {each.ip for each in kubelet.containers.values()}
    for name in list(kubelet.containers):
        plane.delete(namespace.name, f"pods/{name}", at_once=False)
    kubelet.settle(3)
    assert addresses.isdisjoint(each.ip for each in kubelet.containers.values())
    writes.assert_all_are_voters_and_have_every_write(3)

    # The first pod loses its volume, and a rolling upgrade follows as soon as it is ready.
    kubelet.on_stopped = lambda: (writes.write(), kubelet.wipe("data-artemis-0"))
    plane.delete(namespace.name, "persistentvolumeclaims/data-artemis-0")
    plane.delete(namespace.name, "pods/artemis-0", at_once=False)
    kubelet.settle(3)
    kubelet.on_stopped, kubelet.stopped = writes.write, []
    succeeds(helm(namespace, "upgrade", {"settings": {"log_level": "warning"}}))
    kubelet.settle(3)
    assert kubelet.stopped == ["artemis-2", "artemis-1", "artemis-0"]
    writes.assert_all_are_voters_and_have_every_write(3)

    steps = refusal(helm(namespace, "upgrade", {"replicas": 5}))
    assert "first run `artemis member add`" in steps
    assert len(run_printed_commands(kubelet, steps)) == 2
    succeeds(helm(namespace, "upgrade", {"replicas": 5, "confirmReplicas": 5}))
    kubelet.settle(5)
    writes.assert_all_are_voters_and_have_every_write(5)

    steps = refusal(helm(namespace, "upgrade", {"replicas": 3, "confirmReplicas": 3}))
    assert "first run `artemis member remove`" in steps
    assert "Still ready, and so not removed: artemis-4, artemis-3" in steps
    assert len(run_printed_commands(kubelet, steps)) == 2
    until(lambda: [kubelet.containers[name].process.exit_code for name in ("artemis-3", "artemis-4")], equals=[3, 3])
    kubelet.settle(5, unready={"artemis-3", "artemis-4"})
    succeeds(helm(namespace, "upgrade", {"replicas": 3, "confirmReplicas": 3}))
    kubelet.settle(3)
    writes.assert_all_are_voters_and_have_every_write(3)


def test_the_manual_upgrades_with_a_hold_rolls_back_and_finalizes(plane, namespace, kubelet, tmp_path):
    def assert_members_have(version, log_format):
        kubelet.settle(3)
        writes.assert_all_are_voters_and_have_every_write(3)

        def observed():
            reports = [writes.call("status/report", pod=pod) for pod in kubelet.containers]
            return {(report.get("version"), report.get("log_format")) for report in reports}

        until(observed, equals={(version, log_format)})

    release = previous_release()
    held_format = PREVIOUS_FORMAT
    kubelet.programs[f"artemis:{release.version}"] = release.install()
    writes = Writes(kubelet)
    chart = released_configs(release, tmp_path / "released") / "helm" / "artemis"
    succeeds(helm(namespace, "install", {"admissionPolicy": {"enabled": True}}, chart=chart))
    kubelet.settle(3)
    kubelet.on_stopped = writes.write

    follow_the_manual(kubelet, "Upgrading")
    assert_members_have(VERSION, held_format)
    assert "To keep the hold, add --set" in refusal(helm(namespace, "upgrade", {"settings": {"log_level": "error"}}))
    old_image = {"image": {"tag": release.version}}
    assert "use helm rollback" in refusal(helm(namespace, "upgrade", old_image, "--reuse-values"))
    follow_the_manual(kubelet, "Rolling back")
    assert_members_have(release.version, held_format)

    follow_the_manual(kubelet, "Upgrading")
    assert_members_have(VERSION, held_format)
    follow_the_manual(kubelet, "Finalizing")
    assert_members_have(VERSION, LOG_FORMAT)

    # A rollback that comes too late stops at its first pod, and another one undoes it.
    def exit_codes():
        kubelet.step()
        return {name: each.process.exit_code for name, each in kubelet.containers.items()}

    succeeds(plane.run("helm", "rollback", "artemis", "1", f"--namespace={namespace}"))
    until(exit_codes, equals={"artemis-0": None, "artemis-1": None, "artemis-2": 1})
    follow_the_manual(kubelet, "Rolling back")
    assert_members_have(VERSION, LOG_FORMAT)


@pytest.mark.repetition
def test_the_previous_chart_upgrades_and_then_rotates_its_secret_without_a_gap(plane, namespace, kubelet, tmp_path):
    release = previous_release()
    kubelet.programs[f"artemis:{release.version}"] = release.install()
    writes = Writes(kubelet)
    chart = released_configs(release, tmp_path / "released") / "helm" / "artemis"
    sync = {"enabled": True, "cluster": "prod", "import": {"namespaces": [namespace.name]}}
    succeeds(helm(namespace, "install", {"sync": sync}, chart=chart))
    kubelet.settle(3)
    writes.write()
    assert release.version in kubelet.exec("artemis-0", "artemis", "--version")

    # --reuse-values hides the defaults of all new values from the templates.
    kubelet.on_stopped = writes.write
    succeeds(helm(namespace, "upgrade", {}, "--reuse-values"))
    kubelet.settle(3)
    assert kubelet.stopped == ["artemis-2", "artemis-1", "artemis-0"]
    assert namespace.items("deployments")["artemis-kubernetes"]["spec"]["replicas"] == 2
    assert release.version not in kubelet.exec("artemis-0", "artemis", "--version")

    plane.patch(namespace.name, "secrets/artemis", {"stringData": {"next": "the next secret of all members"}})
    kubelet.runs_hooks = True
    with connections_through_the_service(kubelet) as outcomes:
        succeeds(helm(namespace, "upgrade", {"secretKeys": ["secret", "next"]}))
        kubelet.settle(3)
    assert list(outcomes) == ["connected"], outcomes
    kubelet.runs_hooks = False
    for keys in (["next", "secret"], ["next"]):
        succeeds(helm(namespace, "upgrade", {"secretKeys": keys}))
        kubelet.settle(3)
    assert len(kubelet.stopped) == 12
    writes.assert_all_are_voters_and_have_every_write(3)


def test_after_two_volumes_are_lost_the_survivor_serves_and_the_manual_recovers_and_restores(plane, namespace, kubelet):
    def in_maintenance(heading):
        follow_the_manual(kubelet, "Entering maintenance mode")
        kubelet.settle(3, unready=everyone)
        follow_the_manual(kubelet, heading)
        follow_the_manual(kubelet, "Leaving maintenance mode")
        kubelet.settle(3)

    writes, everyone, lost = Writes(kubelet), {"artemis-0", "artemis-1", "artemis-2"}, {"artemis-1", "artemis-2"}
    values = {"dns": {"enabled": True, "allowed": ["127.0.0.0/8"]}, "backup": {"enabled": True}}
    succeeds(helm(namespace, "install", {**values, "admissionPolicy": {"enabled": True}}))
    kubelet.settle(3)
    until(lambda: len(list(kubelet.directory.glob("backup-artemis-*/*.backup"))), equals=3)
    writes.write()
    follow_the_manual(kubelet, "Backups")
    saved = set(writes.acknowledged)
    writes.write()

    for name in lost:
        kubelet.containers[name].process.strike()
        kubelet.containers[name].process.reap()
        kubelet.wipe(f"data-{name}")
        plane.delete(namespace.name, f"pods/{name}", at_once=False)
    survivor = kubelet.containers["artemis-0"].ip
    until(lambda: kubelet.http.get(f"http://{survivor}:8081/readyz").status_code, equals=503)
    kubelet.settle(3, unready=lost)
    until(kubelet.endpoints, equals=[survivor])
    assert addresses_in_dns(kubelet, "artemis-0", "proof") == ["192.0.2.1"]

    in_maintenance("Recovering from a survivor")
    writes.write()
    writes.assert_all_are_voters_and_have_every_write(3)

    in_maintenance("Restoring a backup")
    writes.acknowledged = saved
    writes.write()
    writes.assert_all_are_voters_and_have_every_write(3)


def test_with_tls_and_tokens_a_pod_is_found_in_dns(plane, new_namespace, namespace, kubelet):
    """The members and the sync run with nothing but what the chart gives them, and the names that the manual lists."""
    authority = CertificateAuthority.create("test")
    names = [f"artemis.{namespace}.svc", f"*.artemis-members.{namespace}.svc", "artemis-0", "artemis-1", "artemis-2"]
    issued = authority.issue("artemis", names)
    files = {"tls.crt": issued.certificate, "tls.key": issued.key, "ca.crt": authority.issued.certificate}
    namespace.secret("tls", files)
    shop = new_namespace()
    values = {
        "tls": {"existingSecret": "tls"},
        "tokens": {"access": "enforce"},
        "dns": {"enabled": True, "allowed": ["127.0.0.0/8"]},
        "sync": {"enabled": True, "cluster": "prod", "import": {"namespaces": [shop.name]}},
    }
    notes = succeeds(helm(namespace, "install", values))
    kubelet.settle(3)
    _members, operator_token, token = run_printed_commands(kubelet, notes)
    assert operator_token.strip()
    namespace.secret("token", {"token": token.encode()})
    succeeds(helm(namespace, "upgrade", {**values, "sync": {**values["sync"], "tokenSecret": "token"}}))
    shop.service("orders")
    shop.pod("orders-1", "192.0.2.1")
    spec = namespace.items("deployments")["artemis-kubernetes"]["spec"]["template"]["spec"]
    account = succeeds(plane.run("kubectl", "create", "token", spec["serviceAccountName"], f"--namespace={namespace}"))
    kubeconfig = plane.kubeconfig_for("secure-sync", account.strip())
    kubelet.start("sync", spec, replace={"--in-cluster": f"--kubeconfig={kubeconfig}"})
    until(lambda: addresses_in_dns(kubelet, "artemis-1", "orders"), equals=["192.0.2.1"])
    assert "192.0.2.1" in kubelet.exec("artemis-1", "artemis", "instances", "orders"), "needs no flags"
    assert "artemis-2" in kubelet.exec("artemis-1", "artemis", "member", "list")
    until(lambda: kubelet.probe("sync"), equals=True)
    first_line = kubelet.containers["sync"].process.log_path.read_text().splitlines()[0]
    assert json.loads(first_line)["message"] == "syncing cluster prod"

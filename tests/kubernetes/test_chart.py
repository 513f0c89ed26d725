"""What the chart renders, and what the API server makes of it."""

import json
import re
import shutil
import subprocess

import pytest
import yaml

from artemis.api.config.sources import load
from artemis.client import Instance
from tests.kubernetes.helm import helm, refusal, succeeds
from tests.kubernetes.kubelet import environment_of
from tests.kubernetes.workloads import Namespace, statuses
from tests.support.waiting import until_equal
from tools import manifests
from tools.releases import ROOT, releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SYNC = {"enabled": True, "cluster": "prod", "import": {"namespaces": ["shop"]}}
EVERYTHING = {
    "image": {"repository": "registry.example:5000/artemis", "tag": "1.10", "pullSecrets": ["pull"]},
    "replicas": 5,
    "admissionPolicy": {"enabled": True},
    "storage": {"size": "10Gi", "className": "fast"},
    "antiAffinity": "preferred",
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "registry", "operator": "Exists"}],
    "podAnnotations": {"note": "a: b # c"},
    "service": {"type": "LoadBalancer", "annotations": {"internal": "true"}},
    "advertise": "https://$(POD_IP):8080",
    "tls": {"existingSecret": "tls", "clientCertificates": "required"},
    "tokens": {"access": "enforce", "anonymousRead": ["10.0.0.0/8", "fd00::/8"]},
    "dns": {"enabled": True, "allowed": ["10.0.0.0/8"], "service": {"clusterIP": "198.51.100.253"}},
    "settings": {
        "quota_instances": 2_000_000,
        "console": False,
        "zone": 'a "$(NAMESPACE)" ü',
        "shutdown_timeout_s": 60,
    },
    "sync": {**SYNC, "tokenSecret": "token", "certSecret": "client", "export": {"services": ["a*", "B.c=b:80"]}},
}


@pytest.fixture
def anywhere(plane):
    """For tests that only render."""
    return Namespace(plane, "default")


@pytest.mark.usefixtures("plane")
@pytest.mark.parametrize("name", manifests.FILES)
def test_the_plain_manifests_are_those_of_the_chart(name):
    assert (manifests.CONFIGS / "kubernetes" / name).read_text("utf-8") == manifests.render(name), "make manifests"


def test_the_plain_manifests_have_every_object_of_the_chart(anywhere):
    built = succeeds(anywhere.plane.run("kubectl", "kustomize", manifests.CONFIGS / "kubernetes"))
    rendered = succeeds(helm(anywhere, "template", {"image": {"repository": "registry.example/artemis"}}))
    plain, chart = (list(yaml.safe_load_all(text)) for text in (built, rendered))
    for each in plain:
        del each["metadata"]["namespace"]
    assert len(plain) == len(chart) == 4
    assert all(each in chart for each in plain)


def test_the_chart_passes_lint(plane, tmp_path):
    (tmp_path / "values.json").write_text(json.dumps({**EVERYTHING, "serviceMonitor": {"enabled": True}}))
    for flags in ((), (f"--values={tmp_path / 'values.json'}",)):
        succeeds(plane.run("helm", "lint", "--strict", manifests.CHART, *flags))


def test_every_value_is_accepted_by_kubernetes_and_by_the_node(namespace):
    values = {**EVERYTHING, "sync": {**EVERYTHING["sync"], "import": {"namespaces": [namespace.name]}}}
    assert "create secret generic artemis" in succeeds(helm(namespace, "install", values))
    until_equal(lambda: (len(namespace.items("pods")), len(namespace.items("persistentvolumeclaims"))), (5, 5))
    pod = namespace.items("pods")["artemis-4"]["spec"]
    fields = {"metadata.name": "artemis-4", "metadata.namespace": namespace.name, "status.podIP": "192.0.2.4"}
    config = load({}, environment_of(pod["containers"][0], fields))
    assert list(config.peers) == [f"artemis-{ordinal}" for ordinal in range(5)]
    assert config.advertise == "https://192.0.2.4:8080"
    assert (config.http.zone_id, config.http.console) == ('a "$(NAMESPACE)" ü', False)
    assert pod["terminationGracePeriodSeconds"] > config.shutdown_timeout_s + 5
    assert pod["containers"][0]["image"] == "registry.example:5000/artemis:1.10"
    assert not [volume for volume in pod["volumes"] if "projected" in volume]  # no token of a service account
    succeeds(helm(namespace, "upgrade", {**values, "image": {"tag": "next"}}))
    assert [name for name in namespace.items("secrets") if not name.startswith("sh.helm.")] == []
    succeeds(namespace.plane.run("helm", "uninstall", "artemis", f"--namespace={namespace}"))
    assert "data-artemis-3 is left from a cluster with more than 3 members" in refusal(helm(namespace, "install"))


def test_the_service_monitor_selects_each_pod_once(anywhere):
    values = {"sync": SYNC, "serviceMonitor": {"enabled": True, "labels": {"release": "monitoring"}}}
    objects = list(yaml.safe_load_all(succeeds(helm(anywhere, "template", values))))
    (monitor,) = (each for each in objects if each["kind"] == "ServiceMonitor")
    (selector,), (endpoint,) = monitor["spec"]["selector"]["matchExpressions"], monitor["spec"]["endpoints"]
    scraped = {
        each["metadata"]["name"]
        for each in objects
        if each["kind"] == "Service"
        and each["metadata"]["labels"][selector["key"]] in selector["values"]
        and endpoint["port"] in [port["name"] for port in each["spec"]["ports"]]
    }
    assert scraped == {"artemis-members", "artemis-kubernetes"}
    assert monitor["metadata"]["labels"]["release"] == "monitoring"


@pytest.mark.parametrize(
    ("values", "error"),
    [
        ({"replica": 5}, "'replica' not allowed"),
        ({"replicas": 2}, "/replicas"),
        ({"settings": {"peers": "a=b:1"}}, "settings.peers: the chart manages this setting; see the value replicas"),
        ({"dns": {"enabled": True}}, "dns.enabled requires dns.allowed"),
        ({"tls": {"existingSecret": "tls"}, "advertise": "http://$(POD_IP):8080"}, "advertise must begin with https"),
        ({"sync": {"enabled": True}}, "sync.enabled requires sync.cluster"),
        ({"sync": {"enabled": True, "cluster": "prod"}}, "requires sync.import.namespaces, sync.export.services"),
        ({"sync": {**SYNC, "cluster": "Prod 1"}}, "/sync/cluster"),
    ],
)
def test_bad_values_are_named(anywhere, values, error):
    assert error in refusal(helm(anywhere, "template", values))


def test_an_installation_of_each_release_can_be_upgraded_and_taken_over_by_helm(new_namespace, tmp_path):
    def apply(namespace, directory):
        kustomization = directory / "kustomization.yaml"
        kustomization.write_text(kustomization.read_text().replace("namespace: artemis", f"namespace: {namespace}"))
        succeeds(namespace.plane.run("kubectl", "apply", "--kustomize", directory))
        return namespace.items("statefulsets")["artemis"]["metadata"]["uid"]

    tested = 0
    for release in releases():
        archive = subprocess.run(
            ["git", "archive", f"{release.commit}:configs"], cwd=ROOT, capture_output=True, check=True
        )
        (released := tmp_path / release.version).mkdir()
        subprocess.run(["tar", "--extract"], cwd=released, input=archive.stdout, check=True)
        if (released / "kubernetes").exists():
            namespace, tested = new_namespace(), tested + 1
            uid = apply(namespace, released / "kubernetes")
            assert apply(namespace, shutil.copytree(manifests.CONFIGS / "kubernetes", released / "current")) == uid
            succeeds(helm(namespace, "install", {}, "--take-ownership", "--force-conflicts"))
            succeeds(helm(namespace, "upgrade", {"image": {"tag": "next"}}))
            assert namespace.items("statefulsets")["artemis"]["metadata"]["uid"] == uid
    assert tested


def test_an_upgrade_that_would_cost_the_quorum_is_refused(namespace):
    succeeds(helm(namespace, "install"))
    until_equal(lambda: len(namespace.items("pods")), 3)

    def attempt(ready, values):
        for ordinal in range(3):
            namespace.set_status(f"artemis-{ordinal}", ordinal in ready)
        return helm(namespace, "upgrade", values, "--dry-run=server")

    assert "not ready: artemis-0. Restarting another member" in (text := refusal(attempt({1, 2}, {})))
    assert "--set forceRevision=2" in text
    succeeds(attempt({1, 2}, {"forceRevision": 2}))
    refusal(attempt({0, 2}, {"forceRevision": 1}))  # left over from an earlier upgrade
    succeeds(attempt({0, 1}, {}))  # a rollout that is stuck at its first pod can be corrected
    succeeds(attempt({2}, {}))  # there is no quorum to lose
    healthy = {0, 1, 2}
    assert "one step in each upgrade" in refusal(attempt(healthy, {"tls": {"existingSecret": "tls"}}))
    succeeds(attempt(healthy, {"tls": {"existingSecret": "tls", "members": "accept"}}))
    assert "name cannot change from artemis to other" in refusal(attempt(healthy, {"name": "other"}))
    elsewhere = {"sync": {**SYNC, "externalServers": ["http://192.0.2.1:8080"]}}
    assert "would delete the members" in refusal(attempt(healthy, elsewhere))
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    namespace.plane.create(
        namespace.name, "persistentvolumeclaims", {"metadata": {"name": "data-artemis-3"}, "spec": claim}
    )
    assert "delete pvc data-artemis-3" in refusal(attempt(healthy, {"replicas": 5, "confirmReplicas": 5}))


def test_the_admission_policy_refuses_what_bypasses_the_checks_of_an_upgrade(plane, new_namespace):
    namespace, unguarded, guard = new_namespace(), new_namespace(), {"admissionPolicy": {"enabled": True}}
    succeeds(helm(unguarded, "install"))
    succeeds(helm(namespace, "install", guard))

    def run(line, where=namespace):
        return plane.run(*line.split(), f"--namespace={where}")

    def set_ready(count):
        for ordinal in range(3):
            namespace.set_status(f"artemis-{ordinal}", ordinal < count)
        until_equal(lambda: namespace.items("statefulsets")["artemis"]["status"].get("readyReplicas", 0), count)

    scale = "kubectl scale statefulset artemis --dry-run=server --replicas"
    until_equal(lambda: "scaling does not change the members" in run(f"{scale}=1").stderr, True)  # once it is loaded
    refusal(run(f"{scale}=0"))
    succeeds(run(f"{scale}=1", unguarded))

    until_equal(lambda: len(namespace.items("pods")), 3)
    restart = "kubectl set image statefulset/artemis artemis=artemis:next --dry-run=server"
    set_ready(2)
    assert "restarting another would cost the quorum" in refusal(run(restart))
    for count in (3, 1, 0):  # without a quorum there is nothing to lose
        set_ready(count)
        succeeds(run(restart))

    # An upgrade that changes nothing does not approve the next change.
    succeeds(helm(namespace, "upgrade", guard))
    assert "member remove" in refusal(run('kubectl patch statefulset artemis --patch={"spec":{"replicas":1}}'))

    succeeds(helm(namespace, "upgrade", {**guard, "replicas": 5, "confirmReplicas": 5}))
    text = refusal(run("helm rollback artemis 2"))
    assert "to go from 5 to 3 replicas, first run `artemis member remove`" in text
    succeeds(plane.run(*re.search(r"kubectl .*?approve=\d+", text)[0].split()))
    succeeds(run("helm rollback artemis 2"))
    assert namespace.items("statefulsets")["artemis"]["spec"]["replicas"] == 3
    assert "to go from 3 to 5 replicas" in refusal(run("helm rollback artemis 3")), "an approval counts once"
    succeeds(run("helm uninstall artemis"))


def test_the_sync_works_with_the_roles_of_the_chart_and_has_no_others(plane, new_namespace, server, client, start_sync):
    home, pods, machines = new_namespace(), new_namespace(), new_namespace()
    sync_values = {
        "import": {"namespaces": [pods.name]},
        "export": {"namespace": machines.name, "services": ["role-*"]},
    }
    succeeds(helm(home, "install", {"sync": {**SYNC, "cluster": "roles", "externalServers": [server], **sync_values}}))
    assert home.items("statefulsets") == {}
    spec = home.items("deployments")["artemis-kubernetes"]["spec"]["template"]["spec"]
    token = succeeds(plane.run("kubectl", "create", "token", spec["serviceAccountName"], f"--namespace={home}")).strip()
    kubeconfig = plane.kubeconfig_for("sync", token)

    def permissions(namespace):
        body, headers = {"spec": {"namespace": namespace.name}}, {"authorization": f"Bearer {token}"}
        review = plane.http.post("/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", json=body, headers=headers)
        rules = review.json()["status"]["resourceRules"]
        return {name: set(rule["verbs"]) for rule in rules for name in rule["resources"] if "selfsubject" not in name}

    read, write = {"list", "watch"}, {"get", "create", "update", "delete"}
    until_equal(lambda: permissions(pods), {"services": read, "endpointslices": read})
    until_equal(lambda: permissions(machines), {"services": read | write, "endpointslices": read | write})
    assert permissions(home) == {}

    pods.service("role-web")
    pods.pod("role-web-1", "192.0.2.1")
    database = Instance(service_id="role-db", instance_id="1", url="postgresql://192.0.2.2:5432/")
    client.register(database)
    arguments = [each for each in spec["containers"][0]["args"] if not each.startswith(("--in-cluster", "--probe"))]
    sync = start_sync(*arguments, server=None, kubeconfig=kubeconfig)
    until_equal(lambda: statuses(client, "role-web"), {("192.0.2.1", 8080): "up"})
    assert machines.endpoints("role-db") == {("192.0.2.2", 5432): True}
    registration = client.register(database.replace(status="down"))
    until_equal(lambda: machines.endpoints("role-db"), {("192.0.2.2", 5432): False})
    registration.unregister()
    until_equal(lambda: machines.slices("role-db"), [])
    assert "403" not in sync.get("/readyz").text
    sync.close()

    # A namespace without a Role is reported, and does not hold up the others.
    sync = start_sync(*arguments, f"--import-namespace={home}", server=None, kubeconfig=kubeconfig, wait=False)
    pods.pod("role-web-2", "192.0.2.3")
    until_equal(lambda: len(statuses(client, "role-web")), 2)
    assert f"[-]import: cannot list and watch Services in namespace {home}: HTTP 403" in sync.get("/readyz").text

"""What the API server makes of the chart, and the checks that read the cluster."""

import json
import re
import shutil

import pytest
import yaml

from artemis.api.config.sources import load
from artemis.client import Instance
from jepsen_lite.waiting import until
from tests.kubernetes.helm import EVERYTHING, SYNC, helm, refusal, released_configs, succeeds
from tests.kubernetes.kubelet import environment_of
from tests.kubernetes.workloads import Namespace, statuses
from tools import manifests
from tools.releases import ROOT, previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def anywhere(plane):
    """For tests that only render."""
    return Namespace(plane, "default")


@pytest.mark.usefixtures("plane")
@pytest.mark.parametrize("name", manifests.FILES)
def test_the_plain_manifests_are_those_of_the_chart(name):
    assert (manifests.CONFIGS / "kubernetes" / name).read_text("utf-8") == manifests.render(name), "make manifests"


def test_the_plain_manifests_have_every_object_of_the_chart(anywhere, tmp_path):
    members = shutil.copytree(manifests.CONFIGS / "kubernetes", tmp_path / "manifests") / "members.yaml"
    members.write_text(members.read_text().replace("# - {name", "- {name"))  # chooses the access mode
    built = succeeds(anywhere.plane.run("kubectl", "kustomize", members.parent))
    values = {"image": {"repository": "registry.example/artemis"}, "tokens": {"access": "enforce"}}
    rendered = succeeds(helm(anywhere, "template", values))
    plain, chart = (list(yaml.safe_load_all(text)) for text in (built, rendered))
    for each in (*plain, *chart):
        del each["metadata"]["namespace"]
        each["metadata"].pop("annotations", None)  # for Helm alone
    assert len(plain) == len(chart) == 4
    assert all(each in chart for each in plain)


def test_the_chart_passes_lint(plane, tmp_path):
    (tmp_path / "values.json").write_text(json.dumps({**EVERYTHING, "serviceMonitor": {"enabled": True}}))
    for flags in (("--set=tokens.access=warn",), (f"--values={tmp_path / 'values.json'}",)):
        succeeds(plane.run("helm", "lint", "--strict", manifests.CHART, *flags))


def test_every_value_is_accepted_by_kubernetes_and_by_the_node(namespace):
    values = {**EVERYTHING, "sync": {**EVERYTHING["sync"], "import": {"namespaces": [namespace.name]}}}
    assert "create secret generic artemis" in succeeds(helm(namespace, "install", values))
    until(lambda: (len(namespace.items("pods")), len(namespace.items("persistentvolumeclaims"))), equals=(5, 10))
    pod = namespace.items("pods")["artemis-4"]["spec"]
    fields = {"metadata.name": "artemis-4", "metadata.namespace": namespace.name, "status.podIP": "192.0.2.4"}
    config = load({}, environment_of(pod["containers"][0], fields))
    assert list(config.peers) == [f"artemis-{ordinal}" for ordinal in range(5)]
    assert config.advertise == "https://artemis-4.artemis.example.com:8080"
    assert (config.http.zone_id, config.http.console) == ('a "$(NAMESPACE)" ü', False)
    assert pod["terminationGracePeriodSeconds"] > config.shutdown_timeout_s + 5
    assert pod["containers"][0]["image"] == "registry.example:5000/artemis:1.10"
    assert not [volume for volume in pod["volumes"] if "projected" in volume]  # no token of a service account
    succeeds(helm(namespace, "upgrade", {**values, "image": {"tag": "next"}}))
    assert [name for name in namespace.items("secrets") if not name.startswith("sh.helm.")] == []
    succeeds(namespace.plane.run("helm", "uninstall", "artemis", f"--namespace={namespace}"))
    assert "data-artemis-3 is left from a cluster with more than 3 members" in refusal(helm(namespace, "install"))


def test_an_installation_of_the_previous_release_can_be_upgraded_and_taken_over_by_helm(namespace, tmp_path):
    def apply(directory):
        kustomization = directory / "kustomization.yaml"
        kustomization.write_text(kustomization.read_text().replace("namespace: artemis", f"namespace: {namespace}"))
        succeeds(namespace.plane.run("kubectl", "apply", "--kustomize", directory))
        return namespace.items("statefulsets")["artemis"]["metadata"]["uid"]

    released = released_configs(previous_release(), tmp_path / "released")
    uid = apply(released / "kubernetes")
    assert apply(shutil.copytree(manifests.CONFIGS / "kubernetes", released / "current")) == uid
    succeeds(helm(namespace, "install", {}, "--take-ownership", "--force-conflicts"))
    succeeds(helm(namespace, "upgrade", {"image": {"tag": "next"}}))
    assert namespace.items("statefulsets")["artemis"]["metadata"]["uid"] == uid


def test_the_notes_and_the_manual_lead_from_pending_pods_to_a_trial(namespace):
    notes = succeeds(helm(namespace, "install"))
    until(lambda: len(namespace.items("pods")), equals=3)
    uninstall, delete_claims = re.findall(r"(?m)^  (.+)", notes.partition("--set replicas=1")[2])
    succeeds(namespace.plane.run(*uninstall.split()))
    # Claims that are older than the installation may hold data.
    assert "delete pvc" not in succeeds(helm(namespace, "install", {}, "--dry-run=server"))
    succeeds(namespace.plane.run(*delete_claims.split()))

    manual = (ROOT / "docs" / "kubernetes.md").read_text("utf-8")
    (flags,) = re.findall(r"helm install artemis configs/helm/artemis -n artemis (.*replicas=1)", manual)
    assert "pending" not in succeeds(helm(namespace, "install", {}, *flags.split()))
    until(lambda: list(namespace.items("pods")), equals=["artemis-0"])


@pytest.mark.repetition  # test_members.py upgrades with --reuse-values too
def test_reused_values_of_the_last_release_render_the_defaults(namespace, tmp_path):
    def manifest():
        return succeeds(namespace.plane.run("helm", "get", "manifest", "artemis", f"--namespace={namespace}"))

    released = released_configs(previous_release(), tmp_path / "released") / "helm" / "artemis"
    succeeds(helm(namespace, "install", chart=released))
    assert "pending" not in succeeds(helm(namespace, "upgrade", {}, "--reuse-values"))
    assert manifest().strip() == succeeds(helm(namespace, "template")).strip()


def test_an_upgrade_that_would_cost_the_quorum_is_refused(namespace):
    succeeds(helm(namespace, "install"))
    until(lambda: len(namespace.items("pods")), equals=3)

    def attempt(ready, values):
        values = {"image": {"tag": "next"}, **values}
        for ordinal in range(3):
            namespace.set_status(f"artemis-{ordinal}", ordinal in ready)
        return helm(namespace, "upgrade", values, "--dry-run=server")

    assert "not ready: artemis-0. Restarting another member" in (text := refusal(attempt({1, 2}, {})))
    assert "--set forceRevision=2" in text
    succeeds(attempt({1, 2}, {"forceRevision": 2}))
    refusal(attempt({0, 2}, {"forceRevision": 1}))  # left over from an earlier upgrade
    succeeds(attempt({0, 1}, {}))  # a rollout that is stuck at its first pod can be corrected
    succeeds(attempt({2}, {}))  # there is no quorum to lose
    succeeds(attempt({1, 2}, {"image": {}, "sync": SYNC, "service": {"type": "NodePort"}}))  # restarts no member
    assert "delete pod -l" in succeeds(attempt({1, 2}, {"maintenance": True}))
    healthy = {0, 1, 2}
    assert "set backup.existingClaim" in refusal(attempt(healthy, {"backup": {"enabled": True}}))
    succeeds(attempt(healthy, {"backup": {"enabled": True, "existingClaim": "shared"}}))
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
    # Otherwise the controller would replace the pods while this test sets their status.
    on_delete = json.dumps({"spec": {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}}})
    succeeds(namespace.plane.run("kubectl", "patch", "sts/artemis", f"--patch={on_delete}", f"--namespace={namespace}"))
    succeeds(namespace.plane.run("kubectl", "set", "image", "sts/artemis", "artemis=other", f"--namespace={namespace}"))
    assert "not ready: artemis-0" in refusal(attempt({1, 2}, {"image": {}})), "undoing that restarts the members"


def test_a_step_of_a_secret_rotation_cannot_be_skipped(namespace):
    namespace.secret("artemis", {"secret": b"the old secret, 0123", "next": b"the new secret, 0123"})
    namespace.secret("copy", {"secret": b"the old secret, 0123\n"})
    namespace.secret("other", {"secret": b"the new secret, 0123"})
    succeeds(helm(namespace, "install"))
    until(lambda: len(namespace.items("pods")), equals=3)
    for name in namespace.items("pods"):
        namespace.set_status(name, True)

    def attempt(values):
        return helm(namespace, "upgrade", values, "--dry-run=server")

    for values in ({"secretKeys": ["next"]}, {"secretKeys": ["next", "secret"]}, {"existingSecret": "other"}):
        text = refusal(attempt(values))
        assert "Rotate the secret in three upgrades" in text
        assert "0123" not in text
    assert "has no key nxt" in refusal(attempt({"secretKeys": ["secret", "nxt"]}))
    succeeds(attempt({"existingSecret": "copy"}))
    succeeds(helm(namespace, "upgrade", {"secretKeys": ["secret", "next"]}))
    assert "wait for each rollout" in refusal(attempt({"secretKeys": ["next", "secret"]}))


def test_more_replicas_than_the_claims_of_an_earlier_installation_are_refused(namespace):
    succeeds(helm(namespace, "install", {"replicas": 1}))
    until(lambda: list(namespace.items("persistentvolumeclaims")), equals=["data-artemis-0"])
    succeeds(namespace.plane.run("helm", "uninstall", "artemis", f"--namespace={namespace}"))
    assert "left from a cluster with fewer than 3 members" in refusal(helm(namespace, "install"))
    succeeds(helm(namespace, "install", {"replicas": 1}, "--dry-run=server"))
    succeeds(helm(namespace, "install", {"confirmReplicas": 3}, "--dry-run=server"))


def test_the_admission_policy_refuses_what_bypasses_the_checks_of_an_upgrade(plane, new_namespace):
    namespace, unguarded, guard = new_namespace(), new_namespace(), {"admissionPolicy": {"enabled": True}}
    succeeds(helm(unguarded, "install"))
    succeeds(helm(namespace, "install", guard))

    def run(line, where=namespace):
        return plane.run(*line.split(), f"--namespace={where}")

    def set_ready(count):
        for ordinal in range(3):
            namespace.set_status(f"artemis-{ordinal}", ordinal < count)
        until(lambda: namespace.items("statefulsets")["artemis"]["status"].get("readyReplicas", 0), equals=count)

    scale = "kubectl scale statefulset artemis --dry-run=server --replicas"
    until(lambda: "scaling does not change the members" in run(f"{scale}=1").stderr, equals=True)  # once it is loaded
    refusal(run(f"{scale}=0"))
    succeeds(run(f"{scale}=1", unguarded))

    until(lambda: len(namespace.items("pods")), equals=3)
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
    until(lambda: permissions(pods), equals={"services": read, "endpointslices": read})
    until(lambda: permissions(machines), equals={"services": read | write, "endpointslices": read | write})
    assert permissions(home) == {}

    pods.service("role-web")
    pods.pod("role-web-1", "192.0.2.1")
    database = Instance(service_id="role-db", instance_id="1", url="postgresql://192.0.2.2:5432/")
    client.register(database)
    arguments = [each for each in spec["containers"][0]["args"] if not each.startswith(("--in-cluster", "--probe"))]
    sync = start_sync(*arguments, server=None, kubeconfig=kubeconfig)
    until(lambda: statuses(client, "role-web"), equals={("192.0.2.1", 8080): "up"})
    assert machines.endpoints("role-db") == {("192.0.2.2", 5432): True}
    registration = client.register(database.replace(status="down"))
    until(lambda: machines.endpoints("role-db"), equals={("192.0.2.2", 5432): False})
    registration.unregister()
    until(lambda: machines.slices("role-db"), equals=[])
    assert "403" not in sync.get("/readyz").text
    sync.close()

    # A namespace without a Role is reported, and does not hold up the others.
    sync = start_sync(*arguments, f"--import-namespace={home}", server=None, kubeconfig=kubeconfig, wait=False)
    pods.pod("role-web-2", "192.0.2.3")
    until(lambda: len(statuses(client, "role-web")), equals=2)
    assert f"[!]import: cannot list and watch Services in namespace {home}: HTTP 403" in sync.get("/readyz").text

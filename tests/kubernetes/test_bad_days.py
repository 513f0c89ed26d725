"""Real sync processes, kubectl and controllers.

``tests/unit/api/programs/kubernetes/test_kubernetes_faults.py`` has the other faults."""

import json

import pytest

from artemis.client import ArtemisClient, Instance, RetryPolicy
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.kubernetes.workloads import IMPORT, changes_since, statuses

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_standby_replaces_a_frozen_sync_which_then_writes_no_more(namespace, client, start_sync):
    namespace.service("guarded")
    for number in (1, 2):
        namespace.pod(f"guarded-{number}", f"192.0.2.{number}")
    flags = (f"--cluster={namespace}", f"--import-namespace={namespace}", "--ttl=90")
    first = start_sync(*flags)
    until(lambda: len(statuses(client, "guarded")), equals=2)
    second = start_sync(*flags)
    assert second.metric("artemis_kubernetes_standby") == 1
    revision = client.lookup("guarded").revision
    first.pause()
    try:
        namespace.plane.delete(namespace.name, "pods/guarded-2")
        until(lambda: statuses(client, "guarded"), equals={("192.0.2.1", 8080): "up"}, seconds=60)
        assert second.metric("artemis_kubernetes_writes_total", operation="renew") >= 2
    finally:
        first.resume()
    until(lambda: first.metric("artemis_kubernetes_standby"), equals=1)
    assert changes_since(client, "guarded", revision) == [("delete", "192.0.2.2")]


@pytest.mark.parametrize("options", [(), ("--server-side", "--force-conflicts")], ids=["client", "server"])
def test_an_application_moves_into_the_cluster(options, plane, namespace, client, start_sync, tmp_path):
    name = f"moving-{namespace}"
    client.register(Instance(service_id=name, instance_id="1", url="http://192.0.2.1:8080/"))
    flags = (f"--cluster={namespace}", f"--import-namespace={namespace}", f"--export-namespace={namespace}")
    sync = start_sync(*flags, f"--export={name}")
    until(lambda: namespace.endpoints(name), equals={("192.0.2.1", 8080): True})
    address = namespace.items("services")[name]["spec"]["clusterIP"]
    namespace.pod(f"{name}-1", "192.0.2.2", port=9090)
    manifest = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": namespace.name, "annotations": IMPORT},
        "spec": {"selector": {"app": name}, "ports": [{"name": "http", "port": 8080, "targetPort": "web"}]},
    }
    (tmp_path / "service.json").write_text(json.dumps(manifest))
    done = plane.run("kubectl", "apply", *options, "-f", tmp_path / "service.json")
    assert done.returncode == 0, done.stderr
    theirs = namespace.items("services")[name]
    until(lambda: "has been taken over: it has a selector" in sync.get("/readyz").text, equals=True)
    until(lambda: statuses(client, name).get(("192.0.2.2", 9090)), equals="up")
    until(lambda: namespace.endpoints(name), equals={("192.0.2.2", 9090): True})
    assert sync.terminate(30) == 0
    start_sync(*flags, "--export=other")
    assert namespace.items("services")[name] == theirs
    assert theirs["spec"]["clusterIP"] == address


def test_a_failed_pod_is_down_although_its_address_is_published(plane, namespace, client, start_sync, tmp_path):
    """The sync logs in through a plugin, and a watch event has a line break that JSON does not escape."""
    config = json.loads(plane.kubeconfig.read_text())
    version = "client.authentication.k8s.io/v1"
    credential = json.dumps({"apiVersion": version, "kind": "ExecCredential", "status": config["users"][0]["user"]})
    plugin = {"apiVersion": version, "command": "echo", "args": [credential], "interactiveMode": "Never"}
    config["users"][0]["user"] = {"exec": plugin}
    (tmp_path / "config").write_text(json.dumps(config))
    sync = start_sync(f"--cluster={namespace}", f"--import-namespace={namespace}", kubeconfig=tmp_path / "config")
    namespace.service("published", {**IMPORT, "note": "a\x85b"}, publishNotReadyAddresses=True)
    namespace.pod("published-1", "192.0.2.1")
    until(lambda: statuses(client, "published"), equals={("192.0.2.1", 8080): "up"})
    namespace.set_status("published-1", False)
    until(lambda: statuses(client, "published"), equals={("192.0.2.1", 8080): "down"})
    assert "cannot list and watch" not in sync.log_path.read_text()


def test_a_sync_whose_token_cannot_take_locks_works_alone(namespace, start_sync, tmp_path):
    namespace.service("alone")
    namespace.pod("alone-1", "192.0.2.1")
    with Cluster(tmp_path / "registry", size=1, arguments=["--access=enforce"]) as cluster:
        url = cluster.addresses[cluster.ids[0]].url
        secret = cluster.data_dir(cluster.ids[0]) / "admin-token"
        until(secret.exists, equals=True)
        token = secret.read_text().strip()
        with ArtemisClient([url], token=token, policy=RetryPolicy(budget_s=30, read_timeout_s=15)) as admin:
            created = admin.request("/api/tokens/create", body={"id": "sync", "right": "register"})
            (tmp_path / "token").write_text(created.content["token"])
            flags = (f"--cluster={namespace}", f"--import-namespace={namespace}", f"--token-file={tmp_path / 'token'}")
            sync = start_sync(*flags, server=url)
            until(lambda: statuses(admin, "alone"), equals={("192.0.2.1", 8080): "up"})
            assert "[!]alone: works without the lock" in sync.get("/readyz").text

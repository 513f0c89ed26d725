"""Pods become instances."""

import pytest

from artemis.client import Instance
from jepsen_lite.waiting import until
from tests.kubernetes.watching import assert_a_deletion_is_found_after_a_watch_from
from tests.kubernetes.workloads import IMPORT, NODE, ZONE, changes_since, statuses

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FIRST, SECOND, THIRD = ("192.0.2.1", 8080), ("192.0.2.2", 8080), ("192.0.2.3", 8080)


def importing(namespace, *flags):
    return (f"--cluster={namespace}", f"--import-namespace={namespace}", *flags)


def test_an_instance_follows_its_pod_from_starting_to_gone(plane, namespace, client, start_sync):
    sync = start_sync(*importing(namespace, "--region=eu"))
    namespace.service("web", {**IMPORT, "artemis/metadata.team": "Größe \u0085 & <b>"})
    namespace.service("private", {})
    namespace.pod("private-1", "192.0.2.9")
    namespace.pod("web-1", *FIRST, ready=False)
    until(lambda: statuses(client, "web"), equals={FIRST: "down"})
    namespace.set_status("web-1", True)
    until(lambda: statuses(client, "web"), equals={FIRST: "up"})
    assert client.lookup("web").instances == (
        Instance(
            service_id="web",
            instance_id=f"{namespace}:{namespace}:web-1:http",
            region_id="eu",
            zone_id=ZONE,
            machine_name=NODE,
            ip="192.0.2.1",
            port=8080,
            url="http://192.0.2.1:8080/",
            status="up",
            metadata={
                "team": "Größe \u0085 & <b>",
                "source": "kubernetes",
                "kubernetes_cluster": namespace.name,
                "kubernetes_namespace": namespace.name,
                "kubernetes_service": "web",
                "kubernetes_pod": "web-1",
            },
        ),
    )
    namespace.annotate("web", {"artemis/metadata.team": None})
    namespace.pod("web-2", "192.0.2.2", port=9090)  # in a second slice
    plane.delete(namespace.name, "pods/web-1", at_once=False)
    until(lambda: statuses(client, "web"), equals={FIRST: "down", ("192.0.2.2", 9090): "up"})
    plane.delete(namespace.name, "pods/web-1")
    until(lambda: statuses(client, "web"), equals={("192.0.2.2", 9090): "up"})
    assert statuses(client, "private") == {}
    assert sync.get("/livez").status_code == 200
    until(lambda: sync.metric("artemis_kubernetes_synced", direction="import"), equals=1)
    plane.delete(namespace.name, "services/web")
    until(lambda: statuses(client, "web"), equals={})


def test_watchers_see_nothing_of_a_restart_but_what_changed_meanwhile(plane, namespace, client, start_sync):
    namespace.service("steady")
    for number, address in enumerate((FIRST, SECOND, THIRD), 1):
        namespace.pod(f"steady-{number}", *address, ready=address != SECOND)
    sync = start_sync(*importing(namespace))
    until(lambda: statuses(client, "steady"), equals={FIRST: "up", SECOND: "down", THIRD: "up"})
    client.pull_out(client.lookup("steady").instances[0], by="ann", reason="lookups do not show it")
    revision = client.lookup("steady").revision
    assert sync.terminate(30) == 0
    sync.start_ready(plane.reaper)
    assert sync.metric("artemis_kubernetes_writes_total", operation="renew") >= 3
    assert changes_since(client, "steady", revision) == []
    sync.strike()
    sync.reap()
    plane.delete(namespace.name, "pods/steady-3")
    until(lambda: len(namespace.endpoints("steady")), equals=2)
    sync.start_ready(plane.reaper)
    # It is a standby until the lock of the killed process has expired.
    until(lambda: changes_since(client, "steady", revision), equals=[("delete", THIRD[0])])


def test_two_clusters_share_a_service_and_the_instances_of_a_dead_sync_expire(new_namespace, client, start_sync):
    """Both clusters have a namespace and a pod of the same name, as two real ones would."""
    namespace = new_namespace()
    namespace.service("shared")
    namespace.pod("shared-1", *FIRST)
    client.register(Instance(service_id="shared", instance_id="east:machine", url="http://192.0.2.7/"))
    east = start_sync("--cluster=east", f"--import-namespace={namespace}", "--ttl=6")
    west = start_sync("--cluster=west", f"--import-namespace={namespace}", "--ttl=6")
    start_sync("--cluster=west", f"--import-namespace={new_namespace()}")  # another team's sync in the same cluster

    def ids():
        return {instance.instance_id for instance in client.lookup("shared").instances}

    survivors = {"east:machine", f"west:{namespace}:shared-1:http"}
    until(ids, equals={*survivors, f"east:{namespace}:shared-1:http"})
    east.strike()
    until(ids, equals=survivors)
    assert west.metric("artemis_kubernetes_writes_total", operation="unregister") == 0


def test_mistakes_are_logged_counted_and_take_nothing_down(new_namespace, client, start_sync):
    first, second = new_namespace(), new_namespace()
    first.service("cart")
    first.pod("cart-1", *FIRST)
    sync = start_sync(*importing(first, f"--import-namespace={second}"))
    until(lambda: statuses(client, "cart"), equals={FIRST: "up"})
    second.service("cart")
    second.pod("cart-1", *SECOND)
    until(lambda: sync.metric("artemis_kubernetes_problems", reason="name-conflict"), equals=1)
    assert statuses(client, "cart") == {FIRST: "up"}
    for each in (first, second):
        each.annotate("cart", {"artemis/service-id": "cart"})
    until(lambda: statuses(client, "cart"), equals={FIRST: "up", SECOND: "up"})
    first.annotate("cart", {"artemis/prot": "http"})
    until(lambda: sync.metric("artemis_kubernetes_problems", reason="annotation"), equals=1)
    message = f"Service {first}/cart is not imported: unknown annotation artemis/prot; did you mean artemis/port?"
    assert message in sync.log_path.read_text()
    assert sync.get("/readyz").text == f"[!]import: {message}\nreadyz check passed\n"
    first.set_status("cart-1", False)
    until(lambda: statuses(client, "cart"), equals={FIRST: "down", SECOND: "up"})


def test_a_load_balancer_stands_for_its_pods(plane, namespace, client, start_sync):
    namespace.service("edge", {**IMPORT, "artemis/address": "load-balancer"}, type="LoadBalancer")
    namespace.pod("edge-1", *FIRST)
    sync = start_sync(*importing(namespace))
    assert sync.metric("artemis_kubernetes_problems", reason="no-address") == 1
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}}}
    plane.patch(namespace.name, "services/edge/status", status)
    until(lambda: statuses(client, "edge"), equals={("192.0.2.200", 80): "up"})


@pytest.mark.repetition(
    of="unit/api/programs/kubernetes/test_kubernetes_faults.py::test_during_an_outage_a_removed_instance_is_not_registered_again"
)
def test_an_outage_of_the_api_server_loses_no_deletion_and_leases_outlast_it_for_a_while(
    plane, namespace, client, start_sync
):
    namespace.service("outage")
    namespace.pod("outage-1", *FIRST)
    namespace.pod("outage-2", *SECOND)
    patient = start_sync(*importing(namespace))
    impatient = start_sync("--cluster=impatient", f"--import-namespace={namespace}", "--ttl=6", "--outage-limit=1")

    def addresses(cluster):
        return {each.ip for each in client.lookup("outage").instances if each.instance_id.startswith(f"{cluster}:")}

    until(lambda: (addresses(namespace), addresses("impatient")), equals=({FIRST[0], SECOND[0]},) * 2)
    plane.api_server.strike()
    plane.api_server.reap()
    try:
        until(lambda: addresses("impatient"), equals=set())
        # This one starts without a list, and must keep what it finds.
        assert patient.terminate(30) == 0
        patient.start(plane.reaper)
        until(lambda: patient.metric("artemis_kubernetes_api_outage_seconds") > 0, equals=True)
        until(lambda: patient.metric("artemis_kubernetes_writes_total", operation="renew") >= 2, equals=True)
        assert addresses(namespace) == {FIRST[0], SECOND[0]}
        assert "[-]import: cannot list and watch" in patient.get("/readyz").text
        assert patient.get("/livez").status_code == 200
        impatient.pause()  # it has the old lists, and does not see the deletion happen
    finally:
        plane.start_api_server()
        plane.restart_controllers()
    plane.delete(namespace.name, "pods/outage-2")
    until(lambda: len(namespace.endpoints("outage")), equals=1)
    impatient.resume()
    until(lambda: (addresses(namespace), addresses("impatient")), equals=({FIRST[0]},) * 2)
    until(lambda: (patient.is_ready(), impatient.is_ready()), equals=(True, True))
    assert_a_deletion_is_found_after_a_watch_from("1", namespace)  # 410 Gone: the restart has dropped the history

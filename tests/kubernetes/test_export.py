"""Instances become Services with EndpointSlices."""

import subprocess

import pytest

from artemis.client import Instance
from jepsen_lite.waiting import until
from tests.kubernetes.workloads import statuses
from tools.control_plane import path_of
from tools.sync_process import PROGRAM

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def machine(service_id, ip, port=8080, **fields):
    return Instance(service_id=service_id, instance_id=f"{ip}-{port}", ip=ip, port=port, url="http://unused/", **fields)


def exporting(namespace, *services):
    return (f"--cluster={namespace}", f"--export-namespace={namespace}", *(f"--export={each}" for each in services))


def test_endpoints_follow_instances_and_those_that_kubernetes_rejects_are_left_out(namespace, client, start_sync):
    first = machine("Billing.API", "192.0.2.1", zone_id="Zone A / Süd")
    good = [first, machine("billing.api", "192.0.2.2", status="down"), machine("billing.api", "2001:DB8:0::1", 9090)]
    bad = ["127.0.0.1", "169.254.0.9", "0.0.0.0", "224.0.0.9", "::1", "fe80::1", "::ffff:127.0.0.1", "db.example"]
    twin = first.replace(instance_id="twin", status="down")
    registrations = client.register_all([*good, twin, *(machine("billing.api", ip) for ip in bad)])
    sync = start_sync(*exporting(namespace, "billing.api"))
    expected = {("192.0.2.1", 8080): True, ("192.0.2.2", 8080): False, ("2001:db8::1", 9090): True}
    assert namespace.endpoints("billing-api") == expected
    assert sync.metric("artemis_kubernetes_left_out", reason="unusable-address") == len(bad)
    assert f"service 'billing.api': left out {len(bad)}" in sync.log_path.read_text()
    service = namespace.items("services")["billing-api"]
    assert "selector" not in service["spec"]
    assert [(port["name"], port["port"]) for port in service["spec"]["ports"]] == [("default", 8080)]
    for each in namespace.slices("billing-api"):
        assert each["ports"][0]["name"] == "default"
        assert each["metadata"]["ownerReferences"][0]["uid"] == service["metadata"]["uid"]

    registrations[3].unregister()
    client.pull_out(first, by="ann", reason="test")
    until(lambda: namespace.endpoints("billing-api"), equals=expected | {("192.0.2.1", 8080): False})
    client.bring_back(first, by="ann", reason="test")
    until(lambda: namespace.endpoints("billing-api"), equals=expected)
    client.close()
    until(lambda: namespace.slices("billing-api"), equals=[])
    assert namespace.items("services")["billing-api"] == service  # callers keep its name and address


def test_a_foreign_service_stays_byte_for_byte(plane, namespace, client, start_sync):
    namespace.service("taken", {}, selector=None)
    labels = {"kubernetes.io/service-name": "free", "endpointslice.kubernetes.io/managed-by": "somebody"}
    foreign_slice = {"metadata": {"name": "theirs", "labels": labels}, "addressType": "IPv4", "endpoints": []}
    plane.create(namespace.name, "endpointslices", foreign_slice)

    def foreign():
        paths = (path_of(namespace.name, each) for each in ("services/taken", "endpointslices/theirs"))
        return [plane.http.get(path).content for path in paths]

    before = foreign()
    client.register_all([machine(name, "192.0.2.1") for name in ("taken", "free", "dup.a", "dup_a")])
    sync = start_sync(*exporting(namespace, "taken", "free", "dup*"))
    assert set(namespace.items("services")) == {"taken", "free"}
    assert namespace.slices("taken") == []
    assert sync.metric("artemis_kubernetes_problems", reason="name-conflict") == 3
    assert f"Service {namespace}/taken exists, and this sync did not create it" in sync.log_path.read_text()
    assert sync.terminate(30) == 0

    start_sync(*exporting(namespace, "dup.a=dup:80"))  # removes its own Service, and nothing else
    assert set(namespace.items("services")) == {"taken", "dup"}
    assert namespace.endpoints("dup") == {("192.0.2.1", 8080): True}
    assert foreign() == before


def test_damage_is_repaired_and_nothing_changes_without_artemis(plane, registry, namespace, client, start_sync):
    instances = [machine("large", f"192.0.2.{number}") for number in range(1, 251)]
    client.register_all(instances)
    expected = {(each.ip, 8080): True for each in instances}
    sync = start_sync(*exporting(namespace, "large"))
    assert sorted(len(each["endpoints"]) for each in namespace.slices("large")) == [50, 100, 100]
    first, second, _ = (f"endpointslices/{each['metadata']['name']}" for each in namespace.slices("large"))
    plane.delete(namespace.name, first)
    plane.patch(namespace.name, second, {"endpoints": [{"addresses": ["192.0.2.255"], "conditions": {"ready": True}}]})
    until(lambda: namespace.endpoints("large"), equals=expected)
    plane.delete(namespace.name, "services/large")

    def is_restored():
        service, slices = namespace.items("services").get("large"), namespace.slices("large")
        owners = {each["metadata"]["ownerReferences"][0]["uid"] for each in slices}
        return bool(service) and owners == {service["metadata"]["uid"]} and namespace.endpoints("large") == expected

    until(is_restored, equals=True)
    versions = namespace.versions()
    (node,) = registry.ids
    registry.kill(node)
    try:
        assert sync.terminate(30) == 0
        sync.start(plane.reaper)
        until(lambda: "[-]export: cannot watch Artemis" in sync.get("/readyz").text, equals=True)
    finally:
        registry.restart(node)
    until(sync.is_ready, equals=True)
    assert namespace.versions() == versions


def test_both_directions_at_once_make_no_loop(namespace, client, start_sync):
    namespace.service("both", {})
    namespace.pod("both-1", "192.0.2.1")
    namespace.service("both-pods", {})
    namespace.pod("both-pods-1", "192.0.2.3")
    client.register(machine("both", "192.0.2.2"))
    flags = (*exporting(namespace, "both=both-machines", "both*"), f"--import-namespace={namespace}", "--import-all")
    sync = start_sync(*flags, "--ttl=6")
    until(lambda: statuses(client, "both"), equals={("192.0.2.1", 8080): "up", ("192.0.2.2", 8080): None})
    until(lambda: statuses(client, "both-pods"), equals={("192.0.2.3", 8080): "up"})
    until(lambda: namespace.endpoints("both-machines"), equals={("192.0.2.2", 8080): True})
    versions = namespace.versions()
    renewals = sync.metric("artemis_kubernetes_writes_total", operation="renew")
    until(lambda: sync.metric("artemis_kubernetes_writes_total", operation="renew") > renewals + 2, equals=True)
    assert namespace.versions() == versions
    assert set(namespace.items("services")) == {"both", "both-pods", "both-machines"}
    assert namespace.endpoints("both-machines") == {("192.0.2.2", 8080): True}
    assert statuses(client, "both-machines") == {}
    assert len(statuses(client, "both")) == 2


def test_a_missing_namespace_is_reported(client, start_sync):
    client.register(machine("homeless", "192.0.2.1"))
    sync = start_sync(*exporting("missing", "homeless", "misspelt"))
    until(lambda: 'namespaces "missing" not found' in sync.get("/readyz").text, equals=True)
    assert "--export misspelt: Artemis has no such instance" in sync.get("/readyz").text


def test_a_dry_run_prints_its_writes_and_makes_none(plane, namespace, server, client):
    namespace.service("dry")
    namespace.pod("dry-1", "192.0.2.1")
    until(lambda: len(namespace.endpoints("dry")), equals=1)
    client.register(machine("dry-machines", "192.0.2.2"))
    versions = namespace.versions()
    flags = (*exporting(namespace, "dry-machines"), f"--import-namespace={namespace}", "--dry-run")
    command = [PROGRAM, f"--kubeconfig={plane.kubeconfig}", f"--server={server}", *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        f"register dry {namespace}:{namespace}:dry-1:http http://192.0.2.1:8080/ up",
        f"create Service {namespace}/dry-machines",
        f"create EndpointSlice {namespace}/dry-machines-ipv4-8080-* 192.0.2.2",
    ]
    assert (namespace.versions(), statuses(client, "dry")) == (versions, {})
    namespace.annotate("dry", {"artemis/port": "grpc"})
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1
    assert "artemis/port must be the name or number of one of its ports, http (80), not 'grpc'" in done.stderr

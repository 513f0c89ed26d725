"""Which instances the sync derives from Services and slices, and which writes it makes for them."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.api.programs.kubernetes.importer import Importer
from artemis.api.programs.kubernetes.instances import assign_ids, instances_of
from artemis.api.programs.kubernetes.selection import select
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.status import Status
from artemis.api.programs.mirror.registry import Registry
from artemis.client import Instance
from artemis.client.testing import registry

SETTINGS = Settings(cluster="prod", import_namespaces=("shop", "lab"))
IMPORT = {"artemis/import": "true"}
EXPLICIT = {**IMPORT, "artemis/service-id": "Web"}
PORTS = [
    {"name": "http", "port": 80},
    {"name": "https-admin", "port": 443},
    {"name": "dns", "port": 53, "protocol": "UDP"},
]


def service(annotations=IMPORT, namespace="shop", name="web", labels=None, **spec):
    metadata = {"name": name, "namespace": namespace, "annotations": annotations, "labels": labels}
    return Service.from_dict({"metadata": metadata, "spec": {"ports": PORTS, **spec}})


def endpoint(number, **conditions):
    return {"addresses": [f"192.0.2.{number}"], "conditions": conditions, "targetRef": {"name": f"web-{number}"}}


def slice_of(*endpoints, name="web-a", ports=None, family="IPv4", labels=None):
    return EndpointSlice.from_dict(
        {
            "metadata": {
                "name": name,
                "labels": {"kubernetes.io/service-name": name.partition("-")[0], **(labels or {})},
            },
            "addressType": family,
            "endpoints": list(endpoints) or None,
            "ports": [{"name": key, "port": port} for key, port in (ports or {"dns": 5353, "http": 8080}).items()],
        }
    )


def imported(*slices, annotations=IMPORT):
    (spec,) = select([service(annotations)], {}, import_all=False).accepted.values()
    found, problems = instances_of(spec, slices, SETTINGS)
    return SimpleNamespace(instances=assign_ids(found, {}), problems=problems)


@pytest.mark.parametrize(
    ("conditions", "status"),
    [
        ({}, "up"),
        ({"ready": True, "terminating": False}, "up"),
        ({"ready": False}, "down"),
        ({"ready": False, "serving": True, "terminating": True}, "down"),
        ({"ready": True, "terminating": True}, "down"),  # with publishNotReadyAddresses
        ({"ready": True, "serving": False}, "down"),  # likewise
    ],
)
def test_an_instance_is_up_if_its_endpoint_is_ready_and_not_terminating(conditions, status):
    assert [each.status for each in imported(slice_of(endpoint(1, **conditions))).instances.values()] == [status]


@pytest.mark.parametrize(
    ("port", "url"),
    [(None, "http://192.0.2.1:8080/"), (" 443\n", "https://192.0.2.1:8443/"), ("dns", "udp://192.0.2.1:5353/")],
)
def test_the_service_chooses_the_port_and_the_slice_has_its_number(port, url):
    found = imported(
        slice_of(endpoint(1), ports={"dns": 5353, "https-admin": 8443, "http": 8080}),
        annotations={**IMPORT, **({"artemis/port": port} if port else {})},
    )
    assert [each.url for each in found.instances.values()] == [url]


@given(st.lists(st.lists(st.tuples(st.integers(1, 5), st.booleans()), max_size=4), max_size=4), st.randoms())
def test_each_pod_is_one_instance_however_the_slices_overlap(contents, random):
    slices = [slice_of(*(endpoint(number, ready=ready) for number, ready in each)) for each in contents]
    found = imported(*slices)
    listed = {pair for each in contents for pair in each}
    expected = {f"prod:shop:web-{number}:http": "up" if (number, True) in listed else "down" for number, _ in listed}
    assert {each.instance_id: each.status for each in found.instances.values()} == expected
    random.shuffle(slices)
    assert imported(*slices) == found


def test_endpoints_that_cannot_be_imported_are_counted():
    six = slice_of({"addresses": ["2001:db8::1"]}, family="IPv6")
    assert [(each.reason, each.left_out) for each in imported(six).problems] == [("address-family", 1)]
    assert imported(six, slice_of(endpoint(1))).problems == []
    found = imported(slice_of(endpoint(1)), slice_of(endpoint(2), ports={"dns": 53}))
    assert (len(found.instances), [each.reason for each in found.problems]) == (1, ["no-port"])


def test_what_was_exported_is_never_imported():
    exported = service({}, labels={"app.kubernetes.io/managed-by": "artemis-kubernetes"})
    selection = select([exported], {}, import_all=True)
    assert (selection.accepted, selection.refused) == ({}, {})
    ours = slice_of(endpoint(1), labels={"endpointslice.kubernetes.io/managed-by": "artemis-kubernetes"})
    assert imported(ours).instances == {}


@pytest.mark.parametrize(
    ("annotations", "import_all", "is_chosen"),
    [
        ({}, False, False),
        ({}, True, True),
        ({"artemis/import": "False"}, True, False),
        ({"artemis/import": "True "}, False, True),
    ],
)
def test_the_annotation_overrides_the_setting(annotations, import_all, is_chosen):
    selection = select([service(annotations)], {}, import_all=import_all)
    assert (bool(selection.accepted), selection.refused) == (is_chosen, {})


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (service({"artemis/import": "yes"}), """must be "true" or "false", not 'yes'"""),
        (service({"artemis/imprt": "true"}), "did you mean artemis/import?"),
        (service({"Artemis/Import": "true"}), "unknown annotation Artemis/Import"),
        (service({"artemis/port": "http"}), "it has artemis/port, but not artemis/import"),
        (service({}, labels=IMPORT), "must be an annotation, not a label"),
        (service({**IMPORT, "artemis/port": "8080"}), "http (80), https-admin (443), dns (53), not '8080'"),
        (service({**IMPORT, "artemis/service-id": " "}), "artemis/service-id must be"),
        (service({**IMPORT, "artemis/service-id": "a,b"}), "without a comma"),
        (service({**IMPORT, "artemis/address": "node"}), 'must be "pod" or "load-balancer"'),
        (service({**IMPORT, "artemis/address": "load-balancer"}), "requires a Service of type LoadBalancer"),
        (service({**IMPORT, "artemis/metadata.kubernetes_cluster": "other"}), "is reserved"),
        (service({**IMPORT, "artemis/metadata.a": "x" * 20_000}), "may have 16384 bytes"),
        (service(ports=None), "it has no ports"),
        (service(type="ExternalName"), "has no endpoints"),
        (service(labels={"app.kubernetes.io/managed-by": "artemis-kubernetes"}), "would make a loop"),
    ],
)
def test_a_bad_service_is_refused_with_the_reason(bad, message):
    selection = select([bad, service(name="good")], {}, import_all=False)
    (problem,) = selection.refused.values()
    assert problem.message.startswith("Service shop/web is not imported: ")
    assert message in problem.message
    assert list(selection.accepted) == [("shop", "good")]


@pytest.mark.parametrize(
    ("annotations", "holders", "accepted"),
    [
        ((IMPORT, IMPORT), "", ""),
        ((IMPORT, EXPLICIT), "", ""),
        ((EXPLICIT, EXPLICIT), "", "ab"),
        ((IMPORT, EXPLICIT), "a", "a"),
        ((IMPORT, EXPLICIT), "ab", ""),
        ((EXPLICIT, EXPLICIT, IMPORT), "ab", "ab"),
        ((IMPORT,), "z", ""),  # a namespace that cannot be listed at the moment
    ],
)
def test_namespaces_share_a_service_id_only_if_all_ask_for_it(annotations, holders, accepted):
    services = [service(each, namespace) for each, namespace in zip(annotations, "abc", strict=False)]
    selection = select(services, {"web": set(holders)}, import_all=False)
    assert "".join(ref.namespace for ref in selection.accepted) == accepted
    assert len(selection.refused) == len(services) - len(accepted)


class World:
    """An importer whose informers the test fills, and a registry in memory."""

    def __init__(self, memory, runner):
        self.memory, self.runner = memory, runner
        self.client = memory.async_client()
        self.restart()

    def restart(self, settings=SETTINGS):
        self.status = Status(["import"])
        self.importer = Importer(settings, None, Registry(self.client), self.status)
        self.shop = self.importer.namespaces["shop"]
        for informer in self.importer.namespaces["lab"]:
            informer.is_listed = True

    def listed(self, informer, *objects):
        informer.objects = {each.metadata.name: each for each in objects}
        informer.is_listed, informer.failing_since = True, None
        informer._lists_served = informer._lists_requested

    def has(self, *endpoints, annotations=IMPORT):
        self.listed(self.shop.services, service(annotations))
        self.listed(self.shop.slices, slice_of(*endpoints))

    def sync(self):
        """Make a pass, and return the status of each instance by the last byte of its address."""
        assert self.runner.run(self.importer.reconcile()), self.status.describe()
        found = self.runner.run(self.client.lookup("web"))
        self.revision = found.revision
        return {int(each.ip.rpartition(".")[2]): each.status for each in found.instances}

    def advance(self, seconds):
        self.memory.advance(seconds)
        self.importer.reconciler.renew_at -= seconds


@pytest.fixture
def world():
    with registry() as memory, asyncio.Runner() as runner:
        world = World(memory, runner)
        world.has(endpoint(1), endpoint(2))
        assert world.sync() == {1: "up", 2: "up"}
        yield world
        runner.run(world.client.close())


def test_nothing_is_removed_before_services_and_slices_are_both_listed(world):
    revision = world.revision
    world.restart()
    world.listed(world.shop.services, service())
    assert world.sync() == {1: "up", 2: "up"}
    assert not world.status.is_ready
    world.shop.slices.failing_since = time.monotonic()
    assert (world.sync(), world.revision) == ({1: "up", 2: "up"}, revision)
    world.listed(world.shop.slices, slice_of(endpoint(1)))
    assert (world.sync(), world.revision) == ({1: "up"}, revision + 1)


def test_leases_are_renewed_during_an_outage_until_its_limit(world):
    revision = world.revision
    world.shop.slices.failing_since = time.monotonic() - 500
    for _ in range(3):
        world.advance(100)
        assert (world.sync(), world.revision) == ({1: "up", 2: "up"}, revision)
    world.shop.slices.failing_since -= 101
    world.advance(100)
    assert world.sync() == {1: "up", 2: "up"}
    assert "left to expire" in world.status.describe()[0]
    world.advance(100)
    assert world.sync() == {}
    world.shop.slices.failing_since = None
    assert world.sync() == {1: "up", 2: "up"}


def test_a_lost_lease_is_registered_again(world):
    world.advance(200)
    assert world.sync() == {}  # not before a new list has confirmed the pods
    world.has(endpoint(1), endpoint(2))
    assert world.sync() == {1: "up", 2: "up"}


def test_a_new_ttl_or_region_replaces_the_registrations(world):
    for options, expected in (({"ttl_s": 30}, (None, 30_000)), ({"region": "EU"}, ("EU", 120_000))):
        world.restart(Settings(cluster="prod", import_namespaces=("shop", "lab"), **options))
        world.has(endpoint(1), endpoint(2))
        world.sync()
        rows = world.runner.run(world.client.request("/api/instances")).content["instances"]
        assert [(row.get("region_id"), row["lease_ttl_ms"]) for row in rows] == [expected] * 2


@pytest.mark.slow
def test_only_instances_of_this_cluster_and_its_namespaces_are_removed(world):
    others = [("preprod", "shop"), ("prod", "elsewhere"), ("", "")]
    for number, (cluster, namespace) in enumerate(others, 7):
        metadata = {"kubernetes_cluster": cluster, "kubernetes_namespace": namespace}
        instance_id, ip = f"{cluster or 'prod'}:{number}", f"192.0.2.{number}"
        instance = Instance(service_id="web", instance_id=instance_id, ip=ip, url="http://x/", metadata=metadata)
        world.runner.run(world.client.register(instance))
    world.restart()
    world.has()
    assert set(world.sync()) == {7, 8, 9}


def test_a_refused_service_keeps_its_living_instances_even_across_a_restart(world):
    world.restart()
    world.has(endpoint(1, ready=False), endpoint(3), annotations={"artemis/import": "ture"})
    assert world.sync() == {1: "down"}


def test_an_instance_that_artemis_rejects_does_not_hold_up_the_others(world):
    bad = service({**IMPORT, "artemis/metadata.artemis.check": "nonsense"}, name="bad")
    world.listed(world.shop.services, service(), bad)
    world.listed(world.shop.slices, slice_of(endpoint(3)), slice_of(endpoint(4), name="bad-a"))
    assert world.sync() == {3: "up"}
    (problem,) = world.status.problems("import")
    assert (problem.reason, problem.left_out) == ("rejected", 1)
    assert problem.message.startswith(
        "Service shop/bad: left out 1, such as 'prod:shop:web-4:http': Artemis rejects it"
    )


@pytest.mark.slow
def test_large_instances_are_sent_in_requests_that_a_node_accepts(world):
    world.has(*map(endpoint, range(1, 151)), annotations={**IMPORT, "artemis/metadata.a": "x" * 16_000})
    assert len(world.sync()) == 150

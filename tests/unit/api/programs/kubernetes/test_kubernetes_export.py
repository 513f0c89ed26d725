"""Which Services and slices the sync derives from instances."""

import re
from itertools import count

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from lightkube.resources.core_v1 import Service

from artemis.api.programs.kubernetes import slices
from artemis.api.programs.kubernetes.catalog import Catalog
from artemis.api.programs.kubernetes.ownership import exported_from
from artemis.api.programs.kubernetes.services import assign_names, desired_service, service_name
from artemis.api.programs.kubernetes.settings import ExportRule, Settings
from artemis.api.programs.kubernetes.slices import endpoints_of, plan_slices
from artemis.api.programs.kubernetes.status import Status
from artemis.client import ClusterUnavailable, Instance, WatchBookmark, WatchInterrupted, WatchState
from artemis.model import is_serving
from tests.support.examples import examples


def exporting(*rules):
    return Settings(cluster="prod", export_namespace="shop", exports=tuple(map(ExportRule.parse, rules)))


def machine(ip, port=8080, **fields):
    return Instance(**{"service_id": "db", "instance_id": f"{ip}:{port}", "ip": ip, "port": port, **fields})


def exported(*listed, hidden=()):
    down = [each for each in listed if not is_serving(each)]
    return endpoints_of("db", filter(is_serving, listed), [*down, *hidden], "prod")


def flat(found):
    return {
        (address, group.port): endpoint.conditions.ready
        for group, endpoints in found.groups.items()
        for address, endpoint in endpoints.items()
    }


def ours(name, service_id):
    service = desired_service(name, service_id, exported(machine("192.0.2.1")), None, exporting("*"))
    service.metadata.uid = f"uid-{name}"
    return service


@given(st.text("aZ09-._@ üİ\n", max_size=80))
@example("a" * 62 + ".b")
@example("1" * 70)
@example("-")
def test_every_service_id_maps_to_a_name_that_kubernetes_accepts(service_id):
    name = service_name(service_id)
    assert re.fullmatch("[a-z]([-a-z0-9]*[a-z0-9])?", name)
    assert len(name) <= 63
    assert service_name(name) == name


def test_names_stay_recognizable():
    assert [service_name(each) for each in ("Stock", "a.b_c", "1a", "orders@eu")] == [
        "stock",
        "a-b-c",
        "svc-1a",
        "orders-eu",
    ]


@pytest.mark.parametrize(
    ("instance", "expected"),
    [
        (machine("2001:DB8:0:0::1"), ("2001:db8::1", 8080)),
        (machine("::ffff:192.0.2.1"), ("192.0.2.1", 8080)),
        (machine(" 192.0.2.1 "), ("192.0.2.1", 8080)),
        (machine(None, 0, url="https://192.0.2.1/shop"), ("192.0.2.1", 443)),
        *(
            (machine(ip), "unusable-address")
            for ip in ("127.1.2.3", "::", "ff02::1", "fe80::1%eth0", "192.0.2.01", "db", None)
        ),
        (machine("192.0.2.1", 0), "no-port"),
        (machine("192.0.2.1", 70_000), "no-port"),
    ],
)
def test_an_address_is_normalized_or_left_out(instance, expected):
    found = exported(instance)
    assert [*flat(found), *(problem.reason for problem in found.problems)] == [expected]


def test_an_endpoint_is_ready_if_any_listed_instance_at_its_address_is_up():
    up, down = machine("192.0.2.1", status="UP"), machine("192.0.2.1", status="starting")
    assert flat(exported(up, down)) == flat(exported(down, up, hidden=[up])) == {("192.0.2.1", 8080): True}
    assert flat(exported(down)) == flat(exported(hidden=[up])) == {("192.0.2.1", 8080): False}


def test_instances_of_other_clusters_are_exported_and_our_own_are_not():
    own, other = (
        machine(ip, instance_id=f"{cluster}:shop:db-0:sql", metadata={"kubernetes_cluster": cluster})
        for ip, cluster in (("192.0.2.1", "prod"), ("192.0.2.2", "west"))
    )
    assert list(flat(exported(own, other, hidden=[own]))) == [("192.0.2.2", 8080)]


PLACES = st.tuples(st.sampled_from([*(f"192.0.2.{n}" for n in range(1, 9)), "2001:db8::1"]), st.sampled_from([80, 81]))


@settings(max_examples=examples(60))
@given(st.lists(st.dictionaries(PLACES, st.booleans(), max_size=14), max_size=5))
def test_slices_converge_and_no_endpoint_that_stays_is_ever_missing(history):
    service, stored, numbers = ours("db", "db"), {}, count()

    def listed():
        return [
            ((endpoint.addresses[0], each.ports[0].port), endpoint.conditions.ready)
            for each in stored.values()
            for endpoint in each.endpoints
        ]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slices, "SLICE_SIZE", 3)
        for wanted in history:
            groups = exported(*(machine(*place, status="up" if up else "down") for place, up in wanted.items())).groups
            staying = dict(listed()).keys() & wanted.keys()
            writes = plan_slices(service, list(stored.values()), groups, "prod")
            for each in (*writes.create, *writes.update):
                each.metadata.name = each.metadata.name or f"slice-{next(numbers)}"
                stored[each.metadata.name] = each
                assert 0 < len(each.endpoints) <= 3
                assert {":" in endpoint.addresses[0] for endpoint in each.endpoints} == {each.addressType == "IPv6"}
                assert staying <= dict(listed()).keys()
            for each in writes.delete:
                del stored[each.metadata.name]
            assert sorted(listed()) == sorted(wanted.items())
            assert not any(plan_slices(service, list(stored.values()), groups, "prod"))


def test_one_change_writes_one_slice():
    service, instances = ours("db", "db"), [machine(f"192.0.2.{number}") for number in range(1, 251)]
    existing = plan_slices(service, [], exported(*instances).groups, "prod").create
    assert list(map(len, plan_slices(service, existing, exported(*instances[1:]).groups, "prod"))) == [0, 1, 0]


def test_the_port_of_a_service_is_the_most_common_one_and_then_stays():
    found = exported(machine("192.0.2.1", 80), machine("192.0.2.1", 9090), machine("192.0.2.2", 9090))
    service = desired_service("db", "db", found, None, exporting("db"))
    assert service.spec.ports[0].port == 9090
    assert desired_service("db", "db", exported(machine("192.0.2.1", 80)), service, exporting("db")) == service
    assert desired_service("db", "db", found, service, exporting("d*=:1", "db=:5432")).spec.ports[0].port == 5432


def test_a_name_goes_to_nobody_on_a_collision_unless_one_has_it_already():
    names, problems = assign_names(["a.b", "a_b", "c"], {}, exporting("*"))
    assert (names, len(problems)) == ({"c": "c"}, 2)
    names, (problem,) = assign_names(["a.b", "a_b"], {"a-b": ours("a-b", "a_b")}, exporting("*"))
    assert names == {"a-b": "a_b"}
    assert "'a.b' is not exported: 'a_b' also maps to the name a-b" in problem.message
    assert assign_names(["a.b", "a_b"], {}, exporting("*", "a.b=dot")) == ({"dot": "a.b", "a-b": "a_b"}, [])


def test_a_service_without_instances_keeps_its_name_while_it_is_chosen():
    assert assign_names([], {"db": ours("db", "db")}, exporting("d*"))[0] == {"db": "db"}
    assert assign_names([], {"db": ours("db", "db")}, exporting("other"))[0] == {}


def test_a_copy_and_the_service_of_another_sync_are_foreign():
    service = ours("db", "db")
    assert (exported_from(service, "prod"), exported_from(service, "west")) == ("db", None)
    copy = Service.from_dict(service.to_dict())
    copy.metadata.name = "copy"
    assert exported_from(copy, "prod") is None


def test_nothing_is_exported_during_an_outage_or_right_after_the_registry_lost_its_data():
    catalog = Catalog(exporting("db"), None, Status(["export"]), lambda: None)
    interrupted = WatchInterrupted(error=ClusterUnavailable("watch", "its deadline passed", ()), revision=1)
    events = [
        (WatchState(because="start", services=(), revision=1), True),
        (interrupted, False),
        (WatchBookmark(revision=1), True),
        (WatchState(because="rebuilt", services=(), revision=0), False),
        (WatchBookmark(revision=0), False),
    ]
    for event, is_current in events:
        catalog.apply(event)
        assert catalog.is_current == is_current, event


@pytest.mark.parametrize(
    ("before", "after", "is_current"),
    [(7, 50_000, True), (7, 1_800_000_000_000_000, False), (1_800_000_000_000_000, 1_800_000_030_000_000, False)],
    ids=["compaction", "restore", "second restore"],
)
def test_nothing_is_exported_right_after_a_restore(before, after, is_current):
    catalog = Catalog(exporting("db"), None, Status(["export"]), lambda: None)
    catalog.apply(WatchState(because="start", services=(), revision=before))
    assert catalog.is_current
    catalog.apply(WatchState(because="compacted", services=(), revision=after))
    assert catalog.is_current == is_current

"""The management plane in the state machine: what operations hide, and what routes a look-up shows."""

from __future__ import annotations

import pytest

from artemis import snapshot
from artemis.catalog.commands import Unregister
from artemis.changes import Compacted, wire_instance
from artemis.commands import Entry, Proposal
from artemis.model import Instance
from artemis.outcomes import Managed
from artemis.registry import Registry
from artemis.traffic import sweep
from artemis.traffic.edits import (
    Begin,
    DeleteGroup,
    Edit,
    End,
    Manage,
    PutGroup,
    PutLink,
    PutLogical,
    PutMembers,
    PutRule,
    PutTags,
    ReleaseLink,
    SetRetention,
)
from artemis.traffic.model import Author, GroupKey, LogBounds, Target
from artemis.traffic.routes import MEMBERS_MAX, Route, RoutedGroup, Routes
from tests.support.replica import NO_LIMIT_MS, Replica, frozen_bytes, instance, register, unregister

BY = Author("u1", "t1", "create", at_ms=1_700_000_000_000)
BLUE = GroupKey("svc.b", "SHA", "jq", "Blue")


def manage(replica: Replica, *edits: Edit) -> None:
    assert isinstance(replica.propose(Manage(edits, BY)), Managed)


def listed(registry: Registry, service_id: str = "orders") -> list[str]:
    view = registry.service(service_id)
    return [] if view is None else [record.instance.instance_id for record in view.records]


def told(registry: Registry, since: int = 0) -> list[tuple[str, str, str | None]]:
    found = registry.changes_since(since)
    assert not isinstance(found, Compacted)
    return [(change.type, wire_instance(change).instance_id, change.because) for change in found]


def again(replica: Replica) -> Registry:
    """The registry after a snapshot. It must be the same in every respect."""
    restored = snapshot.decode(frozen_bytes(replica.registry))
    assert restored == replica.registry
    assert restored.state_digest() == replica.registry.state_digest()
    return restored


def test_an_instance_is_out_until_its_last_operation_has_ended() -> None:
    replica = Replica()
    replica.register(instance(instance_id="a"), instance(instance_id="b"))
    target = Target("instance", "LAB", "Orders", name="A")
    manage(replica, Begin(target, "pull-out"), Begin(target, "maintenance"))
    assert listed(replica.registry) == ["b"]
    assert told(replica.registry, 2) == [("delete", "a", "pulled-out")]
    manage(replica, End(target, "pull-out"))
    assert listed(again(replica)) == ["b"]
    manage(replica, End(target, "maintenance"))
    assert listed(replica.registry) == ["a", "b"]
    assert told(replica.registry, 3) == [("new", "a", "brought-back")]


def test_an_instance_that_is_out_renews_registers_again_and_ends_unseen() -> None:
    replica = Replica()
    target = Target("instance", "lab", "orders", name="a")
    manage(replica, Begin(target, "pull-out"))
    replica.register(instance(instance_id="a"), instance(instance_id="b"))
    replica.register(instance(instance_id="a", port=9))
    assert listed(again(replica)) == ["b"]
    replica.propose(unregister(instance(instance_id="a")))
    assert told(replica.registry) == [("new", "b", None)]
    assert [change.type for change in replica.registry.history()] == ["new", "new", "change", "delete"]
    replica.register(instance(instance_id="a"))
    manage(replica, End(target, "pull-out"))
    assert listed(replica.registry) == ["b", "a"]


def test_a_server_takes_its_instances_out_of_all_services() -> None:
    replica = Replica()
    replica.register(
        instance("a", "1", ip="10.0.0.1"),
        instance("b", "1", ip="10.0.0.1"),
        instance("b", "2", ip="10.0.0.2"),
        instance("b", "3", ip="10.0.0.1", region_id="other"),
    )
    manage(replica, Begin(Target("server", "lab", name="10.0.0.1"), "pull-out"))
    assert listed(replica.registry, "a") == []
    assert listed(replica.registry, "b") == ["2", "3"]
    assert [view.service_id for view in replica.registry.services()] == ["b"]


def test_an_instance_goes_out_and_returns_by_moving() -> None:
    replica = Replica()
    manage(replica, Begin(Target("zone", "lab", "orders", "jq"), "pull-out"))
    replica.register(instance(instance_id="a", zone_id="oy"))
    replica.register(instance(instance_id="a", zone_id="JQ"))
    replica.register(instance(instance_id="a", zone_id="oy"))
    assert told(replica.registry) == [("new", "a", None), ("delete", "a", "pulled-out"), ("new", "a", "brought-back")]


def test_an_operation_ends_by_itself_also_without_leases() -> None:
    replica = Replica()
    replica.epoch_ms = BY.at_ms
    manage(replica, Begin(Target("instance", "lab", "orders", name="a"), "pull-out", for_ms=60_000))
    assert replica.registry.clock_needed
    replica.step(59_999)
    replica.register(instance(instance_id="a"))
    assert listed(replica.registry) == []
    again(replica)
    replica.step(60_000)
    assert listed(replica.registry) == ["a"]
    row = replica.registry.traffic.log.rows()[-1]
    assert (row.complete, row.by.at_ms, row.by.reason) == (True, BY.at_ms + 60_000, "its time was up")


def story() -> Replica:
    """Section 4.7 of the contract, before step A."""
    replica = Replica()
    places = [
        ("10.0.1.1", "jq", "default"),
        ("10.0.1.2", "jq", None),
        ("10.0.1.3", "jq", "blue"),
        ("10.0.1.4", "oy", "blue"),
    ]
    for name, zone, group in places:
        replica.register(instance("svc.b", name, region_id="SHA", zone_id=zone, group_id=group))
    manage(
        replica,
        PutGroup(GroupKey("svc.b", "SHA", "jq", "default"), "100", None, "active"),
        PutGroup(BLUE, "100", "d", "active"),
        PutRule("svc.b", "my-rule", None, "active", "weighted-round-robin"),
    )
    return replica


def routes(replica: Replica) -> Routes:
    view = replica.registry.service("svc.b")
    assert view is not None
    assert view.routes is not None
    return view.routes.with_members(record.instance for record in view.records)


def weights(replica: Replica) -> dict[str, int]:
    return {group.key.path: group.weight for rule in routes(replica).rules for group in rule.groups}


def test_weights_count_after_their_release() -> None:
    replica = story()
    assert routes(replica).rules == ()
    manage(replica, PutLink("my-rule", BLUE, 20))
    assert weights(replica) == {"svc.b/sha/jq/blue": 5}
    manage(replica, ReleaseLink("my-rule", BLUE))
    assert weights(replica) == {"svc.b/sha/jq/blue": 20}
    revision = replica.registry.revision
    manage(replica, PutLink("my-rule", BLUE, 0))
    assert replica.registry.revision == revision, "nothing that callers see has changed"
    manage(replica, ReleaseLink("my-rule", BLUE), PutTags(BLUE, {"subenv": "fat1"}), PutMembers(BLUE, ("10.0.1.1",)))
    assert told(replica.registry, revision) == [("reload", "reload", None)]
    (group,) = routes(replica).rules[0].groups
    assert (group.weight, group.instance_ids, group.tags) == (0, ("10.0.1.1",), {"subenv": "fat1"})
    again(replica)


def test_operations_on_a_group_follow_the_path_and_count_while_it_exists() -> None:
    replica = story()
    manage(replica, PutMembers(BLUE, ("10.0.1.1",)), Begin(BLUE.target, "pull-out"))
    assert listed(replica.registry, "svc.b") == ["10.0.1.1", "10.0.1.2", "10.0.1.4"]
    manage(replica, PutGroup(BLUE, "100", None, "inactive"))
    assert "10.0.1.3" not in listed(again(replica), "svc.b")
    manage(replica, DeleteGroup(BLUE))
    assert "10.0.1.3" in listed(replica.registry, "svc.b")
    manage(replica, PutGroup(BLUE, "100", None, "active"))
    assert "10.0.1.3" not in listed(replica.registry, "svc.b")
    assert replica.registry.traffic.routing.groups[BLUE.canonical].id == 2


def test_a_logical_instance_is_out_of_traffic_like_others() -> None:
    replica = story()
    logical = Instance(service_id="svc.b", instance_id="lg-1", region_id="SHA", ip="10.9.9.9", status="starting")
    manage(replica, PutLogical(logical, None))
    assert [(each.instance_id, each.status) for each in routes(replica).logical] == [("lg-1", "up")]
    revision = replica.registry.revision
    manage(replica, Begin(Target("server", "sha", name="10.9.9.9"), "pull-out"))
    assert routes(replica).logical == ()
    assert told(replica.registry, revision) == [("reload", "reload", None)]


def test_the_canary_rule_lists_the_members_that_are_in_traffic() -> None:
    replica = story()
    canary = GroupKey("svc.b", "SHA", "canary", "100500")
    manage(
        replica,
        PutRule("svc.b", "canary-route-rule", None, "active", "weighted-round-robin", create_only=True),
        PutGroup(canary, "100500", None, "active", create_only=True),
        PutLink("canary-route-rule", canary, 5, create_only=True),
        PutMembers(canary, ("10.0.1.1", "10.0.1.99"), exact=True),
    )

    def members() -> list[str]:
        (group,) = routes(replica).rules[-1].groups
        return [each.instance_id for each in group.instances or ()]

    assert members() == ["10.0.1.1"]
    manage(replica, Begin(Target("instance", "sha", "svc.b", name="10.0.1.1"), "pull-out"))
    assert members() == []
    manage(replica, PutMembers(canary, ("10.0.1.2",), exact=True))
    assert members() == ["10.0.1.2"]


def test_a_canary_group_lists_a_bounded_number_of_instances() -> None:
    """It is in each answer about its service, which leaves turns to others only between instances."""
    listed = [instance("svc.b", f"i{number}", region_id="SHA", zone_id="Canary") for number in range(MEMBERS_MAX + 1)]
    key = GroupKey("svc.b", "sha", "canary", "default")
    group = RoutedGroup(key, 5, (), None)
    routes = Routes((Route("canary-route-rule", "weighted-round-robin", (group,)),))
    (found,) = routes.with_members(listed).rules[0].groups
    assert found.instances == tuple(listed[:MEMBERS_MAX])


def test_the_log_is_bounded_and_says_from_when_it_is_complete() -> None:
    replica = Replica()
    replica.propose(SetRetention(LogBounds(rows=2)))
    for at_ms in (10, 20, 30):
        edit = Begin(Target("instance", "lab", "orders", name="a"), f"at-{at_ms}")
        replica.propose(Manage((edit,), Author(at_ms=at_ms)))
    log = again(replica).traffic.log
    assert [(row.id, row.operation) for row in log.rows()] == [(2, "at-20"), (3, "at-30")]
    assert log.complete_since_ms == 10


def test_a_change_names_the_address_of_the_client_that_asked_for_it() -> None:
    replica = Replica()
    replica.entry(
        Proposal("n1", 1, 1, None, NO_LIMIT_MS, register(instance(), ttl_ms=1_000), "10.0.0.7"),
        Proposal("n1", 1, 2, None, NO_LIMIT_MS, register(instance(instance_id="i2"))),
    )
    replica.entry(Proposal("n1", 1, 3, None, NO_LIMIT_MS, Unregister(()), "10.0.0.8"))
    replica.step(5_000)
    found = [(change.type, change.address) for change in replica.registry.history()]
    assert found == [("new", "10.0.0.7"), ("new", None), ("delete", None)]


def test_a_machine_is_pulled_out_in_the_same_order_after_a_snapshot() -> None:
    """A snapshot lists records by service, so the index of machines has another order after it."""
    steady, restarted = Replica(), Replica()
    for replica in (steady, restarted):
        replica.register(*(instance(service_id, name, ip="10.0.0.1") for service_id, name in ("a1", "b1", "a2")))
    restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
    for replica in (steady, restarted):
        replica.propose(Manage((Begin(Target("server", "lab", name="10.0.0.1"), "pull-out"),), Author()))
    assert steady.registry.revision == 6
    assert steady.registry.history() == restarted.registry.history()


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("fields", "machine"),
    [
        ({"url": "http://10.30.0.7:8080/a?b=http://c"}, "10.30.0.7"),
        ({"url": "10.30.0.7:8080"}, "10.30.0.7"),
        ({"url": "https://ann:a:b@Host-7.example#x", "ip": ""}, "host-7.example"),
        ({"url": "http://[2001:DB8:0:0::7]:8080/"}, "2001:db8::7"),
        ({"ip": "2001:db8:0:0:0:0:0:7"}, "2001:db8::7"),
        ({"ip": "::ffff:10.30.0.7"}, "10.30.0.7"),
        ({"ip": "10.30.0.7", "url": "http://gateway/"}, "10.30.0.7"),
    ],
)
@pytest.mark.parametrize("searched_max", [0, 2_000])
def test_a_machine_is_the_ip_or_else_the_host_of_the_url(fields, machine, searched_max, monkeypatch) -> None:
    monkeypatch.setattr(sweep, "_fits", lambda *_: bool(searched_max))
    replica = Replica()
    on_it = Instance(service_id="orders", instance_id="a", region_id="lab", **fields)
    replica.register(on_it, instance(instance_id="b", ip=None, url="http://10.30.0.70:8080/"))
    target = Target("server", "lab", name=machine)
    manage(replica, Begin(target, "pull-out"))
    replica.register(on_it.replace(instance_id="later"))
    assert listed(again(replica)) == ["b"]
    manage(replica, End(target))
    assert listed(replica.registry) == ["a", "b", "later"]


def test_a_pull_out_of_a_machine_covers_urls_from_the_upgrade_on() -> None:
    registry = Registry()
    by_url = instance(instance_id="a", ip=None, url="http://10.30.0.7/")
    commands = (register(by_url), Manage((Begin(Target("server", "lab", name="10.30.0.7"), "pull-out"),), BY))
    proposals = tuple(Proposal("n1", 1, seq, None, NO_LIMIT_MS, each) for seq, each in enumerate(commands, 1))
    registry.apply(1, Entry(0, proposals, format=5))
    restored = snapshot.decode(frozen_bytes(registry))
    for each in (registry, restored):
        assert listed(each) == ["a"]
        each.apply(2, Entry(0, format=6))
        assert listed(each) == []
    assert restored == registry


def test_a_zone_without_a_service_covers_all_services_and_those_that_register_later() -> None:
    replica = Replica()
    replica.register(*(instance(name, zone, zone_id=zone) for name in ("orders", "billing") for zone in "ab"))
    manage(replica, PutLogical(instance("db", "a", zone_id="a"), None))
    target = Target("zone", "lab", zone_id="A")
    manage(replica, Begin(target, "pull-out"))
    replica.register(instance("later", "a", zone_id="a"))
    registry = again(replica)
    assert [listed(registry, name) for name in ("orders", "billing", "later")] == [["b"], ["b"], []]
    assert registry.service("db").routes.logical == ()
    manage(replica, End(target))
    assert [listed(replica.registry, name) for name in ("orders", "later")] == [["a", "b"], ["a"]]
    assert len(replica.registry.service("db").routes.logical) == 1

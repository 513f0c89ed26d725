"""Each release of a service has a group of its own, and its rule stays small."""

import pytest
from msgspec.structs import replace

from artemis.api.service.traffic import former_groups
from artemis.api.service.traffic.former_groups import KEPT_MAX
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.traffic.edits import Begin, End, Manage, PutLink, PutMembers, PutTags
from artemis.traffic.model import GroupKey
from artemis.traffic.weights import CANARY
from tests.support import old_logs
from tests.support.life_cycles import ARTEMIS, JAVA, weigh
from tests.support.linked_node import SETTINGS, LinkedNode, at
from tests.support.work import bytecodes

ZONES = ("z1", "z2", "z3")
UNLIMITED = replace(SETTINGS, rate_limiting=False)


def group(number):
    return f"v{number:04}"


def instances(number):
    """One instance of a release in each zone."""
    found = [at("lab", "orders", place, zone_id=zone, group_id=group(number)) for place, zone in enumerate(ZONES, 1)]
    return [each.replace(instance_id=f"{group(number)}-{each.zone_id}") for each in found]


class Service:
    def __init__(self, log_format=None):
        self.linked = LinkedNode("eu", settings=UNLIMITED, log_format=log_format)
        self.number = 0
        self.linked.add(*instances(0))

    def post(self, path, **fields):
        response = self.linked.api.post(f"/api/{path}", {"by": "ann", "reason": "release", **fields})
        assert response.json()["response_status"]["error_code"] == "success", response.text
        return response.json()

    def change(self, path, **fields):
        return self.post(path, service_id="orders", rule="canary", **fields)

    def canary(self, percent, **fields):
        return self.change("rules/set", canary={"group_id": group(self.number), "percent": percent}, **fields)

    def staged(self, percent):
        self.canary(percent, stage=self.number > 1)  # a new rule cannot be staged
        self.change("release")

    def apply(self, percent):
        weights = {group(self.number - 1): 100 - percent, group(self.number): percent}
        groups = [{"group_id": name, "weight": weight} for name, weight in weights.items() if weight]
        result = self.post("apply", set="orders", objects={"rules": [{"service_id": "orders", "groups": groups}]})
        assert result["result"]["succeeded"], result

    def start_release(self):
        self.number += 1
        self.linked.add(*instances(self.number))

    def release(self, count=1, shift=None):
        for _ in range(count):
            self.start_release()
            for percent in 10, 100:
                (shift or Service.canary)(self, percent)
            self.linked.remove(*instances(self.number - 1))

    def linked_groups(self):
        (rule,) = self.linked.node.registry.traffic.routing.rules.values()
        return {link.group.name for link in rule.links}

    def serving(self):
        """The groups that a Consul client gets, which omits those without a share."""
        rows = self.linked.api.get("/v1/health/service/orders?passing").json()
        return {row["Service"]["ID"].partition("-")[0] for row in rows}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shift", "count"),
    [
        (Service.canary, 150),
        *((shift, 60) for shift in (Service.staged, Service.apply)),
        *(
            pytest.param(shift, 1_000, marks=pytest.mark.repetition)
            for shift in (Service.canary, Service.staged, Service.apply)
        ),
    ],
)
def test_the_last_release_costs_no_more_than_the_twentieth(shift, count):
    service = Service()
    management, log = service.linked.node.registry.traffic, service.linked.cluster.log

    def cost():
        start = len(log)
        work = bytecodes(lambda: service.release(1, shift))
        return work, sum(map(len, log[start:])), management.size_bytes

    service.release(19, shift)
    twentieth = cost()
    service.release(count - 21, shift)
    last = cost()
    # Larger ids and revisions take a few more bytes.
    assert last[0] <= twentieth[0] * 1.02
    assert all(later <= earlier * 1.1 for earlier, later in zip(twentieth, last, strict=True)), (twentieth, last)
    assert service.serving() == {group(count)}
    assert service.linked_groups() == set(map(group, range(count - KEPT_MAX - 1, count + 1)))


@pytest.mark.parametrize("shift", [Service.canary, Service.staged])
@pytest.mark.parametrize("group_id", [True, False])
def test_a_rollback_works_after_many_releases(group_id, shift):
    service = Service()
    service.release(20, shift)
    service.start_release()
    shift(service, 100)
    shift(service, 100)
    assert service.serving() == {group(21)}
    if group_id:
        service.canary(50)
    service.change("rules/rollback", **({"group_id": group(21)} if group_id else {}))
    assert service.serving() == {group(20)}


def key(zone="z2"):
    return GroupKey("orders", "lab", zone, group(1))


USES = {
    "instance": lambda linked: linked.add(at("lab", "orders", 9, group_id=group(1), zone_id="z9", status="down")),
    "failover": lambda linked: (linked.add(at("eu", "orders", 9, group_id=group(1))), linked.policy("orders", "eu")),
    "member": lambda linked: linked.commit(Manage((PutMembers(key(), ("absent",)),), JAVA)),
    "tag": lambda linked: linked.commit(Manage((PutTags(key(), {"owner": "ann"}),), JAVA)),
    "pull-out": lambda linked: linked.commit(Manage((Begin(key().target, "pull-out"),), ARTEMIS)),
}


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
def test_a_former_group_that_is_in_use_keeps_its_links(use):
    service = Service()
    service.release(3)
    USES[use](service.linked)
    service.release(KEPT_MAX + 4)
    assert service.linked_groups() & set(map(group, range(4))) == {group(1)}


@pytest.mark.slow
def test_a_staged_weight_is_not_unlinked_unseen():
    service = Service()
    service.release(KEPT_MAX)
    service.linked.commit(Manage((PutLink(CANARY, key(), 5),), JAVA))
    service.start_release()
    rule = service.linked.node.registry.traffic.routing.rules.of_service("orders")[0]
    assert any(link.unreleased_weight == 5 for link in rule.links)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(former_groups, "KEPT_MAX", 1)
        service.canary(10, force=True)
    assert service.linked_groups() == set(map(group, (1, KEPT_MAX - 1, KEPT_MAX, KEPT_MAX + 1)))


@pytest.mark.slow
def test_a_group_of_weight_0_still_gets_the_requests_when_no_other_has_an_instance():
    service = Service()
    service.release(3)
    service.linked.add(*instances(1), at("lab", "orders", 9, group_id="outside"))
    service.release(KEPT_MAX + 4)
    service.linked.remove(*instances(service.number))
    assert service.serving() == {group(1)}


@pytest.mark.parametrize("log_format", [11, None])
@pytest.mark.parametrize("first", ["canary", "apply", "rollback"])
@pytest.mark.parametrize("count", [40, pytest.param(120, marks=pytest.mark.repetition)])
def test_a_rule_that_is_already_too_large_can_be_changed_and_shrinks(log_format, first, count):
    service = Service(log_format)
    service.linked.remove(*instances(0))
    for number in range(count + 1):
        weight = {count - 1: 30, count: 3}.get(number, 0)
        edits = [
            edit for zone in ZONES for edit in weigh(GroupKey("orders", "lab", zone, group(number)), weight, CANARY)
        ]
        service.linked.commit(Manage(tuple(edits), ARTEMIS))
    old_logs.upgrade(service.linked.cluster)
    service.number = count
    service.linked.add(*instances(count - 1), *instances(count))
    if first == "rollback":
        service.change("rules/rollback", group_id=group(count))
    elif first == "apply":
        rules = [{"service_id": "orders", "groups": [{"group_id": group(count), "weight": 1}]}]
        assert service.post("apply", set="orders", adopt=True, objects={"rules": rules})["result"]["succeeded"]
    else:
        service.canary(100)
    assert service.serving() == {group(count - 1 if first == "rollback" else count)}
    service.release(count // 10)
    assert len(service.linked_groups()) <= KEPT_MAX + 4


@pytest.fixture
def crowded(monkeypatch, request):
    """A rule that rolled-back groups have filled until a new one was refused. Its last canary is still live.

    Only the rollbacks of the previous release, which name each zone, keep a group in its rule.
    """
    name_length, zone_count = request.param
    monkeypatch.setitem(globals(), "group", lambda number: f"v{number:0{name_length}}")
    monkeypatch.setitem(globals(), "ZONES", [f"zone-{number}" for number in range(zone_count)])
    service = Service(PREVIOUS_FORMAT)
    for _ in range(1_000):
        service.start_release()
        try:
            service.canary(10)
        except AssertionError as refusal:
            assert "bring back the groups that were rolled back" in str(refusal)  # noqa: PT017
            service.linked.remove(*instances(service.number))
            service.number -= 1
            service.linked.add(*instances(service.number))
            service.canary(10)
            return service
        service.change("rules/rollback", group_id=group(service.number))
        service.linked.remove(*instances(service.number))
    raise AssertionError("the rule has never become too large")


@pytest.mark.slow
def test_releases_that_were_rolled_back_leave_their_rule():
    service = Service()
    for _ in range(2 * KEPT_MAX):
        service.start_release()
        service.canary(10)
        service.change("rules/rollback", group_id=group(service.number))
        service.linked.remove(*instances(service.number))
    assert len(service.linked_groups()) <= KEPT_MAX + 2
    service.linked.add(*instances(1))
    service.linked.remove(*instances(0))
    assert service.serving() == set()


SHAPES = [(200, 8), pytest.param((30, 12), marks=pytest.mark.repetition)]
"""The length of a group's name, and its zones. With few zones, filling the rule takes hundreds of releases."""


@pytest.mark.slow
@pytest.mark.parametrize("crowded", SHAPES, indirect=True)
@pytest.mark.parametrize("remedy", ["bring-back", "delete", "promote"])
def test_a_rule_full_of_abandoned_releases_can_be_rolled_back_and_freed(crowded, remedy):
    service, before = crowded, len(crowded.linked_groups())
    if remedy != "bring-back":
        old_logs.upgrade(service.linked.cluster)
    assert service.serving() == {group(0), group(service.number)}
    service.change("rules/rollback", group_id=group(service.number))
    assert service.serving() == {group(0)}
    service.linked.remove(*instances(service.number))
    if remedy == "delete":
        service.change("rules/delete")
    elif remedy == "promote":
        service.change("rules/promote", group_id=group(0))
    else:
        service.linked.commit(Manage(tuple(map(End, service.linked.node.registry.traffic.operations)), ARTEMIS))
    service.start_release()
    service.canary(100)
    assert service.serving() == {group(service.number)}
    assert len(service.linked_groups()) < before

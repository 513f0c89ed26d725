"""The counts that follow changes equal a recount, through holds, large pull-outs, failovers and snapshots."""

import asyncio
from collections import Counter
from random import Random

import pytest

from artemis import snapshot
from artemis.api.common.instance_states import State
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.reports import counts, service_health
from artemis.api.service.reports.counts import ServiceCounter
from artemis.catalog.commands import Register, Registration, Renew, Unregister
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.commands import Proposal
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.part import StateLimits
from artemis.regions.commands import Confirmation, DeleteImport, ImportBatch, PutImport, SetFailover
from artemis.traffic import sweep
from artemis.traffic.model import Author, Target
from jepsen_lite.waiting import until_async
from tests.support.checks import TTL
from tests.support.http import NOW_MS
from tests.support.linked_node import LinkedNode, at
from tests.support.prometheus import service_series
from tests.support.regions import LINK, bring_back, delete, pull_out, put
from tests.support.replica import frozen_bytes

SERVICES = ("orders", "Users", "stock")
HEALTH = ("unhealthy", "unavailable", "down", "pulled-out", "starting", "failing", "warning", "held")


class Scenario(LinkedNode):
    def __init__(self, seed):
        self.random = Random(seed)
        super().__init__("eu", limits=StateLimits(changes_max=self.random.choice((3, 10_000))))
        self.counter = ServiceCounter(self.node)
        self.seen = Counter()
        self.apply(SetProtection(ProtectionSettings(leases_min=2, share_percent=10, hold_ms=20_000)))

    def apply(self, command):
        """Apply one entry, and leave the work that it queues for later ones."""
        self.cluster.order(Proposal("tests", 1, len(self.cluster.log), None, self.cluster.clock_ms, command))
        self.cluster.spread()

    def instance(self, region="lab"):
        pick = self.random.choice
        return at(region, pick(SERVICES), pick((1, 2, 3)), status=pick(("up", "up", "down")), zone_id=pick("ab"))

    def step(self):
        pick, who, remote = self.random.choice, self.instance(), self.instance("eu")
        link = self.node.registry.imports.by_name.get("eu")
        changes = tuple(pick((put, put, delete))(remote))
        confirmed = Confirmation(self.cluster.clock_ms, NOW_MS)
        targets = Target("zone", "lab", "", "a"), Target("server", "lab", name=who.ip), Target("zone", "eu", "", "b")
        commands = (
            *[Register((Registration(who, pick((4_000, 600_000))),))] * 3,
            RegisterChecked((CheckedRegistration(who, 0, (TTL,)),)),
            *[ReportTtl((TtlResult(who.key, None, pick(("passing", "warning", "failing"))),))] * 3,
            *[Renew(keys=tuple(self.instance().key for _ in range(9)))] * 2,
            Unregister((who.key,)),
            pull_out(pick(targets)),
            *[bring_back(pick(targets))] * 2,
            *[ImportBatch("eu", link.step if link else 0, "n1", changes, "c", 1, confirmed)] * 3,
            SetFailover("*", pick(((), ("eu",), ("eu",))), pick((1, 3)), Author()),
            DeleteImport("eu") if self.random.random() < 0.1 else PutImport("eu", LINK),
        )
        self.apply(pick(commands))
        self.cluster.advance(pick((0, 0, 0, 1_000, 3_000, 9_000)))
        if self.random.random() < 0.03:
            self.node._registry = snapshot.decode(frozen_bytes(self.node.registry))
        if self.random.random() < 0.005:
            restored = snapshot.decode(frozen_bytes(self.node.registry))
            restored.start_new_cluster(0)
            self.cluster.restore(restored, NOW_MS + len(self.cluster.log) * 1_000_000)

    def recount(self, region):
        registry = self.node.registry
        found = {}
        for service_id in registry.service_ids(region or None):
            view = registry.whole_service(service_id)
            found[service_id] = Counter(RoutingTable(view).state(record, record.instance) for record in view)
            self.seen.update((record.source, RoutingTable(view).state(record, record.instance)) for record in view)
        self.seen["sweep"] += bool(registry.sweep)
        return found

    async def compare(self):
        for region in ("", *self.node.registry.imports.by_name):
            table, expected = await self.counter.all(region), self.recount(region)
            kept = {
                name: +Counter({state: each.of(state) for state in State}) for name, each in table.by_service.items()
            }
            assert kept == expected
            assert table.not_all_up == {name for name, states in expected.items() if set(states) - {State.UP}}

    def compare_health(self):
        """The status report and ``/metrics/services`` agree with the list of each service's instances."""
        report = self.api.get("/api/status/report").json()  # first, while changed services are not yet recounted
        lost = {row["service_id"] for row in self.api.get("/api/lost-services").json()["services"]}
        marked = self.api.get("/api/lost-services?interrupted=true").json()["services"]
        interrupted = {row["service_id"] for row in marked}
        expected, unserved = {}, set()
        for name in map(str.lower, SERVICES):
            rows = self.api.get(f"/api/instances?service={name}").json()["instances"]
            serving = [row for row in rows if row["routing_state"] in ("up", "warning", "held")]
            if name in interrupted:
                assert not serving
                expected["interrupted", name] = 1
            if rows or name in lost or name in interrupted:
                own = Counter(row["routing_state"] for row in rows if "imported_from" not in row)
                expected |= {("instances", name, state): count for state, count in {"up": 0, **own}.items()}
            if any("imported_from" in row for row in rows):
                expected["failover_instances", name, "false"] = sum("imported_from" in row for row in serving)
            if name in lost:
                expected["lost", name] = 1
            elif rows and not serving:
                unserved.add(name)
        assert service_series(self.api.get("/metrics/services")) == expected
        assert {each["service"] for each in report["findings"] if each["code"] == "service-unavailable"} == unserved
        self.seen.update(["lost"] * len(lost) + ["unserved"] * len(unserved))

    def compare_lists(self):
        """A list of all services equals the lists of the single services, which do not use the counts."""

        def rows(path):
            return self.api.get(f"/api/{path}&limit=1000").json()[path.partition("?")[0]]

        for query in (*(f"health={each}" for each in HEALTH), "trouble=true", "trouble=true&warnings=true"):
            expected = [
                row for name in sorted(SERVICES, key=str.lower) for row in rows(f"instances?service={name}&{query}")
            ]
            assert rows(f"instances?{query}") == expected
            if query.startswith("health"):
                assert [row["service_id"] for row in rows(f"services?{query}")] == [
                    *dict.fromkeys(row["service_id"] for row in expected)
                ]
        machines = [row for row in rows("machines?text=") if row["up"] < row["registered"] or row["pulled_out"]]
        assert rows("machines?trouble=true") == machines


def run(seed):
    scenario = Scenario(seed)
    for number in range(400):
        scenario.step()
        if scenario.random.random() < 0.6:
            asyncio.run(scenario.compare())
        if number % 10 == 9:
            scenario.compare_health()
        if number % 100 == 99:
            scenario.compare_lists()
    return scenario.seen


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("first_seed", [0, 3, 6])
def test_the_counts_equal_a_recount(monkeypatch, first_seed):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 2)  # so that a pull-out takes several entries
    monkeypatch.setattr(service_health, "SEARCH_TIMEOUT_S", 60)
    seen = sum(map(run, range(first_seed, first_seed + 3)), Counter())
    assert {("own", state) for state in State} | {("failover", State.HELD), ("import", State.HELD), "sweep"} <= set(
        seen
    )
    assert seen["lost"] > 0 < seen["unserved"]


@pytest.fixture
def counted(monkeypatch):
    """The ids of the services that are counted, in order."""
    found, count_states = [], counts.count_states

    def recording(view, sequence):
        found.append(view.service_id)
        return count_states(view, sequence)

    monkeypatch.setattr(counts, "count_states", recording)
    return found


def test_only_changed_services_are_recounted_and_status_counts_none(counted):
    linked = LinkedNode()
    linked.add(at("lab", "orders"), at("lab", "stock"))
    for path in ("/api/status/report", "/readyz", "/api/services?text=orders"):
        linked.api.get(path)
    assert counted == ["orders"]
    linked.api.get("/api/services?trouble=true")
    linked.commit(Renew(keys=(at("lab", "orders").key,)))
    linked.add(at("lab", "stock", 2, status="down"))
    assert len(linked.api.get("/api/instances?health=unhealthy").json()["instances"]) == 1
    assert counted == ["orders", "stock", "stock"]


def test_changes_are_counted_in_the_background_after_the_first_read(counted, monkeypatch):
    monkeypatch.setattr(counts, "FOLLOW_INTERVAL_S", 0.001)

    async def scenario():
        linked = LinkedNode()
        table = await ServiceCounter(linked.node).all()
        for name in ("orders", "stock"):
            linked.add(at("lab", name, status="down"))
            await until_async(lambda name=name: name in table.not_all_up)

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_slow_recount_does_not_overwrite_a_later_one(monkeypatch):
    async def scenario():
        linked = LinkedNode()
        linked.commit(Register(tuple(Registration(at("lab", "orders", n), 60_000) for n in range(2_000))))
        counter = ServiceCounter(linked.node)
        slow = asyncio.create_task(counter.all())
        await asyncio.sleep(0)
        linked.commit(Unregister(tuple(at("lab", "orders", n).key for n in range(1, 2_000))))
        table = await counter.all()
        assert not slow.done()
        await slow
        assert table.by_service["orders"].registered == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("is_renewed", [True, False])
def test_a_hold_that_only_a_recount_has_seen_ends_in_the_counts(is_renewed):
    async def scenario():
        linked = LinkedNode()
        linked.commit(SetProtection(ProtectionSettings(leases_min=2, share_percent=10, hold_ms=600_000)))
        instances = [at("lab", "orders", number) for number in range(10)]
        linked.commit(Register(tuple(Registration(each, 4_000) for each in instances)))
        renew = Renew(keys=tuple(each.key for each in instances))
        linked.cluster.advance(1_000)
        linked.commit(renew)  # protection holds only leases that were renewed
        table = counts.CountTable(linked.node, "")
        table.collect()
        for _ in range(6):  # while the recount is busy with other services
            linked.cluster.advance(1_000)
        await table.recount(["orders"])
        assert table.by_service["orders"].of(State.HELD) == 10
        if is_renewed:
            linked.commit(renew)
        await table.refresh()
        assert table.by_service["orders"].of(State.UP if is_renewed else State.HELD) == 10
        assert table.not_all_up == (set() if is_renewed else {"orders"})

    asyncio.run(scenario())

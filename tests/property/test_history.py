"""The history agrees with the states before and after each log entry, on members that stop, lag or lose a disk."""

import asyncio
from collections import Counter, defaultdict

import pytest
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.history import model, schema
from artemis.api.service.history.chart import PERIODS
from artemis.changes import ALL_SOURCES, InstanceChange
from artemis.commands import decode_entry
from artemis.part import StateLimits
from artemis.registry import Registry
from artemis.traffic import sweep
from tests.support.disturbed_members import SERVICES, DisturbedMembers

EVERYTHING = {"optional_categories": model.Flag.KEYS | model.Flag.TOKENS | model.Flag.PRIMARIES, "key_prefixes": ("",)}


class Model:
    """Replays the log with unbounded buffers, and looks only at the states between entries."""

    def __init__(self):
        self.registry = Registry(StateLimits(changes_max=10**6))
        self.changes = {}
        """By revision: the change, and the serving instances of its service after its entry."""
        self.serving = defaultdict(list)
        """By service: the time and the number of serving instances after each entry."""
        self.ports = {}
        """By revision, for instances that one entry changed once: the port before and after."""

    def follow(self, log):
        registry = self.registry
        for index in range(registry.applied_index + 1, len(log) + 1):
            revision, before = registry.revision, self._instances()
            registry.apply(index, decode_entry(log[index - 1]))
            after = self._instances()
            changes = registry.changes_since(revision, hidden=True, sources=ALL_SOURCES)
            changes = [each for each in changes if isinstance(each, InstanceChange)]
            counts = Counter(each.key for each in changes)
            for change in changes:
                self.changes[change.revision] = change, self._serving(change.service_id)
                if counts[change.key] == 1 and change.key in before and change.key in after:
                    self.ports[change.revision] = before[change.key].port, after[change.key].port
            for service_id in map(str.lower, SERVICES):
                self.serving[service_id].append((registry.at_ms, self._serving(service_id)))

    def _instances(self):
        views = filter(None, map(self.registry.whole_service, SERVICES))
        return {record.key: record.instance for view in views for record in view}

    def _serving(self, service_id):
        view = self.registry.whole_service(service_id)
        return sum(RoutingTable(view).state(record, record.instance).is_serving for record in view or ())

    def minimum(self, service_id, since_ms, until_ms):
        earlier = [count for at_ms, count in self.serving[service_id] if at_ms < since_ms]
        within = [count for at_ms, count in self.serving[service_id] if since_ms <= at_ms < until_ms]
        return min([*earlier[-1:], *within], default=None)


class Scenario(DisturbedMembers):
    def __init__(self, seed, directory):
        super().__init__(seed, directory)
        self.model = Model()

    async def compare_with_model(self):
        self.model.follow(self.cluster.log)
        member = self.steady
        rows = await member.rows()
        for name in SERVICES:
            rows += [row for row in await member.rows(f"{name.lower()}@eu") if row.source == model.REVISION]
        events = {row.number: row for row in rows if row.source == model.REVISION}
        assert events.keys() == self.model.changes.keys()
        for revision, (change, serving) in self.model.changes.items():
            row, event = events[revision], events[revision].event
            assert (row.at, event.actor, event.serving, event.in_traffic) == (
                change.at_ms,
                change.actor,
                serving,
                change.listed,
            )
            old, new = self.model.ports.get(revision, (None, None))
            if old is not None:
                ports = [(each.before, each.after) for each in event.changes if each.field == "port"]
                assert ports == ([] if old == new else [(str(old), str(new))])
            is_corrected = event.event == "replaced" and change.because.startswith("check-")
            assert is_corrected or event.event == (
                change.because or {"new": "registered", "change": "changed", "delete": "removed"}[change.type]
            )
            self.seen.update([event.event, *["corrected"] * is_corrected, *["token"] * bool(event.deleted_token)])

        # Collapsing hides exactly the effects that it counts.
        collapsed = await member.rows(collapse=True)
        local = sum(bool(row.flags & model.Flag.LOCAL_INSTANCES) for row in rows)
        assert sum(row.effects + bool(row.flags & model.Flag.LOCAL_INSTANCES) for row in collapsed) == local
        for action in collapsed:
            effects = [row.event for row in rows if getattr(row.event, "action", None) == (action.at, action.number)]
            if action.effects and schema.subject_of(action.event) != schema.WIDE_ACTIONS:
                assert action.serving == effects[0].serving
            else:
                assert action.serving is None
        self.seen["effects"] += sum(row.effects for row in collapsed)

        # Filters and pages select from the same events.
        whole = await member.rows()
        for name in map(str.lower, SERVICES):
            expected = [row for row in whole if row.source == model.REVISION and row.event.service_id.lower() == name]
            for found in await member.rows(name, limit=37), await member.rows(scope=ServiceScope((name[:2],))):
                assert [row for row in found if row.source == model.REVISION] == expected

    async def compare_members(self):
        expected = await self.steady.rows(**EVERYTHING)
        assert (await self.restarting.page()).gaps == []
        assert without_actions(await self.restarting.rows(**EVERYTHING)) == without_actions(expected)

        page = await self.unlucky.page(**EVERYTHING, limit=10**6)
        self.seen["gaps"] += len(page.gaps)

        def outside_gaps(rows):
            return [row for row in rows if not any(gap.since_ms <= row.at <= gap.until_ms for gap in page.gaps)]

        found = await self.unlucky.rows(**EVERYTHING)
        assert outside_gaps(without_actions(found, tokens=False)) == outside_gaps(
            without_actions(expected, tokens=False)
        )
        assert {row.position for row in found} <= {row.position for row in expected}
        since_ms = (await self.unlucky.page()).complete_since_ms
        complete = [
            {row.position for row in await each.rows() if row.at > since_ms} for each in (self.steady, self.unlucky)
        ]
        assert complete[0] == complete[1]

    async def compare_charts(self):
        for name in map(str.lower, SERVICES):
            first_ms = next((at_ms for at_ms, count in self.model.serving[name] if count), None)
            for period in PERIODS["1h"], PERIODS["24h"], PERIODS["7d"]:
                chart = await self.steady.charts.chart(name, period)
                assert (await self.restarting.charts.chart(name, period)).serving == chart.serving
                for number, found in enumerate(chart.serving):
                    since_ms = chart.since_ms + number * chart.step_ms
                    if first_ms is not None and since_ms > first_ms:
                        assert found == self.model.minimum(name, since_ms, since_ms + chart.step_ms)
                        self.seen["points"] += 1
                # A member with gaps may have missed a minimum, but invents none.
                if period is PERIODS["1h"]:
                    for found, real in zip(
                        (await self.unlucky.charts.chart(name, period)).serving, chart.serving, strict=True
                    ):
                        assert found is None or real is None or found >= real


def without_actions(rows, *, tokens=True):
    """A member that starts during a sweep cannot know whose effects the rest are, nor one with a gap every token."""
    unknown = {"action": None} if tokens else {"action": None, "deleted_token": None}
    return [
        model.Row(
            *row.position, 0, replace(row.event, **unknown) if row.flags & model.Flag.LOCAL_INSTANCES else row.event
        )
        for row in rows
    ]


async def run(seed, directory):
    directory.mkdir()
    scenario = Scenario(seed, directory)
    for number in range(300):
        scenario.write()
        await scenario.disturb()
        if number % 150 == 149:
            await scenario.compare_with_model()
            await scenario.compare_members()
            await scenario.compare_charts()
    for member in scenario.steady, scenario.restarting, scenario.unlucky:
        member.close()
    return scenario.seen


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("first_seed", [0, 2, 4, 6, 8])
def test_members_record_what_happened_or_report_a_gap(monkeypatch, tmp_path, first_seed):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 4)  # so that a pull-out takes several entries
    seen = sum((asyncio.run(run(seed, tmp_path / str(seed))) for seed in (first_seed, first_seed + 1)), Counter())
    assert set(seen) >= {"expired", "pulled-out", "failover", "elected", "corrected", "effects", "gaps", "points"}

"""The list of outages agrees with the routing table after each log entry, or says where it has a gap."""

import asyncio
from collections import Counter
from dataclasses import dataclass
from operator import attrgetter

import pytest

from artemis.access.scopes import ServiceScope
from artemis.api.common.instance_states import State
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.history.outages.model import PROGRESS_NAME
from artemis.catalog.commands import Unregister
from artemis.changes import ALL_SOURCES, InstanceChange
from artemis.commands import decode_entry
from artemis.outages.losses import DismissLosses
from artemis.part import StateLimits
from artemis.registry import Registry
from artemis.traffic import sweep
from tests.support.disturbed_members import SERVICES, SHORT, DisturbedMembers
from tests.support.recorded import RecordingMember

LOCAL = [name.lower() for name in SERVICES]
NAMES = [*LOCAL, *(f"{name}@eu" for name in LOCAL)]


@dataclass
class Period:
    service_id: str
    since_ms: int
    revisions: range
    """Those of the entry that began it."""
    is_orderly: bool
    is_drain: bool
    until_ms: int | None = None
    last_revision: int | None = None
    """That before the entry that ended it."""


def periods_of(log):
    """Replay a log, and look at the states of all instances after each entry."""
    registry, periods, open_periods, served = Registry(StateLimits(changes_max=10**6)), [], {}, set()
    for index, entry in enumerate(log, 1):
        revision = registry.revision
        registry.apply(index, decode_entry(entry))
        changes = registry.changes_since(revision, hidden=True, sources=ALL_SOURCES)
        for name in NAMES:
            view = registry.whole_service(name)
            states = [RoutingTable(view).state(record, record.instance) for record in view or ()]
            own = [each for each in changes if isinstance(each, InstanceChange) and each.service_id == name]
            causes = {each.because for each in own}
            has_failed = bool({State.FAILING, State.DOWN} & set(states) or {"expired", "check-removed"} & causes)
            if any(state.is_serving for state in states):
                served.add(name)
                if (period := open_periods.pop(name, None)) is not None:
                    period.until_ms, period.last_revision = registry.at_ms, revision
            elif name in open_periods:
                open_periods[name].is_orderly &= not has_failed
                open_periods[name].is_drain &= not has_failed
            elif name in served or has_failed:
                cause = None if has_failed else [each.because for each in own if not each.hidden][-1]
                revisions = range(revision + 1, registry.revision + 1)
                open_periods[name] = Period(
                    name, registry.at_ms, revisions, cause == "unregistered", cause == "pulled-out"
                )
                periods.append(open_periods[name])
    return periods


class OutageScenario(DisturbedMembers):
    """Services often lose all instances, and a fourth member is rolled back to a version that records only events."""

    def __init__(self, seed, directory):
        super().__init__(seed, directory)
        self.rolled_back = RecordingMember(self.cluster, directory / "n4", limits=SHORT)
        self.members = self.steady, self.restarting, self.unlucky, self.rolled_back

    def write(self):
        super().write()
        if self.random.random() < 0.15:
            view = self.cluster["n1"].registry.whole_service(self.random.choice(LOCAL))
            self.apply(Unregister(tuple(record.key for record in view or () if record.source == "own")))
        if self.random.random() < 0.1:
            self.apply(DismissLosses((self.random.choice(NAMES),)))

    async def roll_back(self, patch):
        member = self.rolled_back
        await member.sync()
        for name in ("add_transitions", "save_outage_progress"):
            patch.setattr(member.store, name, lambda _: None)
        for _ in range(self.random.choice((1, 20))):
            self.write()
        await member.sync()
        if self.random.random() < 0.5:
            member.save_snapshot()
        member.start()

    async def crash_before_saving(self):
        """The periods of a batch are written, but neither record of the progress is."""
        member = self.restarting
        await member.sync()
        saved = member.store._writer.execute("SELECT * FROM meta WHERE name IN ('progress', ?)", (PROGRESS_NAME,))
        saved = saved.fetchall()
        for _ in range(10):
            self.write()
        await member.sync()
        member.store._writer.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", saved)
        member.start()

    async def all_outages(self, member):
        found = await member.outages(has_orderly=True, limit=7)
        for name in LOCAL:
            found += await member.outages(service_id=f"{name}@eu", has_orderly=True)
        return found

    async def compare(self):
        expected = periods_of(self.cluster.log)
        found = await self.all_outages(self.steady)
        assert len(found) == len(expected)
        for outage in found:
            period = assert_is_exact(outage, expected)
            assert (outage.until_ms, outage.kind.is_orderly) == (period.until_ms, period.is_orderly)
            assert outage.notes.is_drain == period.is_drain
            assert (outage.notes.by == "ann") == (outage.event.event.action is not None)
            self.seen["dismissed"] += outage.notes.dismissal is not None
            self.seen.update([outage.kind.name, outage.event.event.event])
            self.seen["failed later"] += outage.event.event.event == "unregistered" and not period.is_orderly

        assert (await self.restarting.outage_page()).gaps == []
        assert list(map(summary, await self.all_outages(self.restarting))) == list(map(summary, found))
        await self.compare_filters([each for each in found if each.service_id in LOCAL])
        for member in self.unlucky, self.rolled_back:
            await self.compare_despite_gaps(member, expected)

    async def compare_filters(self, whole):
        since_ms, until_ms = sorted(self.random.choice(whole).since_ms + self.random.choice((-1, 0, 1)) for _ in "ab")
        within = [each for each in whole if each.since_ms <= until_ms and (each.until_ms or since_ms) >= since_ms]
        failures = [each for each in within if not each.kind.is_orderly]
        times = {"since_ms": since_ms, "until_ms": until_ms, "limit": 3}
        assert await self.steady.outages(**times, has_orderly=True) == within
        assert await self.steady.outages(**times) == failures
        ongoing = [each for each in failures if each.until_ms is None]
        assert await self.steady.outages(**times, is_open_only=True) == ongoing
        latest = {each.service_id: each for each in reversed(failures)}.values()
        assert await self.steady.outages(**times, is_latest_only=True) == [each for each in failures if each in latest]
        for name in LOCAL:
            own = [each for each in failures if each.service_id == name]
            assert await self.steady.outages(**times, service_id=name) == own
            assert await self.steady.outages(**times, scope=ServiceScope((name[:2],))) == own

    async def compare_despite_gaps(self, member, expected):
        found, gaps = await self.all_outages(member), (await member.outage_page()).gaps
        for outage in found:
            if outage.is_start_unknown:
                # Nothing served the service at the end of the gap, and since the stated time, if it had ever served.
                assert outage.revision in [gap.until_revision for gap in gaps]
                period = covering(expected, outage.service_id, outage.revision)
                assert period is None or period.since_ms <= outage.since_ms
                assert period or not any(
                    each.service_id == outage.service_id and each.revisions[0] <= outage.revision for each in expected
                )
            else:
                period = covering(expected, outage.service_id, outage.revision)
                assert period.since_ms == outage.since_ms or any(gap.until_ms >= period.since_ms for gap in gaps)
            if outage.is_end_unknown:
                self.seen["unknown ends"] += 1
            elif period is not None:
                assert outage.until_ms == period.until_ms
                # An instance that was lost in a gap may have been lost during the period.
                assert outage.kind.is_orderly or not period.is_orderly or outage.is_start_unknown
            self.seen["unknown starts"] += outage.is_start_unknown
            self.seen["through a gap"] += any(
                outage.revision < gap.until_revision and (outage.until_ms or 2**63) > gap.until_ms for gap in gaps
            )

        for period in expected:
            own = [each for each in found if each.service_id == period.service_id]
            if not any(gap.since_ms <= period.since_ms <= gap.until_ms for gap in gaps):
                last = max((each for each in own if each.revision <= period.revisions[-1]), key=attrgetter("revision"))
                # After a gap, a member cannot know that a service has never served, and begins its period early.
                is_first = covering(expected, period.service_id, last.revision) is None
                assert last.revision in period.revisions or (last.is_start_unknown and is_first)
                if not last.is_end_unknown:
                    assert (last.until_ms, last.kind.is_orderly) == (period.until_ms, period.is_orderly)
            if period.until_ms is None and self.cluster["n1"].registry.whole_service(period.service_id):
                assert any(each.until_ms is None for each in own)


def summary(outage):
    return outage.service_id, outage.position, outage.until_ms, outage.kind, outage.event.event.event, outage.notes


def covering(periods, service_id, revision):
    own = [each for each in periods if each.service_id == service_id and each.revisions[0] <= revision]
    return own[-1] if own and revision <= (own[-1].last_revision or revision) else None


def assert_is_exact(outage, periods):
    period = covering(periods, outage.service_id, outage.revision)
    assert (outage.since_ms, outage.revision in period.revisions) == (period.since_ms, True)
    assert (outage.is_start_unknown, outage.is_end_unknown) == (False, False)
    assert (outage.event.number, outage.event.event.serving) == (outage.revision, 0)
    return period


async def run(seed, directory):
    directory.mkdir()
    scenario = OutageScenario(seed, directory)
    for number in range(200):
        scenario.write()
        await scenario.disturb()
        if number % 40 == 20:
            with pytest.MonkeyPatch.context() as patch:
                await scenario.roll_back(patch)
            await scenario.crash_before_saving()
        if number % 100 == 99:
            await scenario.compare()
    for member in scenario.members:
        member.close()
    return scenario.seen


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("first_seed", [0, 2, 4, 6, 8])
def test_members_list_the_outages_or_report_a_gap(monkeypatch, tmp_path, first_seed):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 4)  # so that a pull-out takes several entries
    seen = sum((asyncio.run(run(seed, tmp_path / str(seed))) for seed in (first_seed, first_seed + 1)), Counter())
    assert set(seen) >= {"FAILURE", "ORDERLY", "IMPORTED_FAILURE", "failed later", "unknown starts", "unknown ends"}
    assert seen["dismissed"]

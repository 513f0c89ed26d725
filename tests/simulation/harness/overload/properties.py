"""The properties that every run checks together, by the names under which a ``Report`` lists their violations.

- *eviction*: no instance disappears within a TTL of a heartbeat that reached a working member in time.
- *expiry*: one client or one broken member does not delay the expiry of dead instances at other addresses.
- *session*: the session of a dead client is never held.
- *finding*: while anything is held, a finding names a member and a cause.
- *goodput*, *session-goodput*, *probes*: the fraction that the scenario requires succeeds.
- *recovery*: afterwards no request fails, the dead are gone, the living are listed, and no hold or finding remains.
- *watch*: in the end, every watcher has received each change of its services, once and in order.

*Held* means kept past its TTL because expiry is suspended. A *finding* is a problem shown by ``artemis status``.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from artemis.api.service.findings import HealthFinding
from artemis.changes import Change
from artemis.registry import Registry
from tests.simulation.harness.overload.clients import TTL_S, LeaseOwner, PythonClient, SessionClient
from tests.simulation.harness.overload.connections import ClientSide
from tests.simulation.harness.overload.scenarios import Scenario

IN_TIME_S = 2.0
"""The manual asks clients to renew this long before the deadline."""
EXPIRY_SLACK_S = 3.0
OWN_HOLD_S = 6.0
"""A heartbeat that has failed may keep its own instance listed for this long beyond a TTL."""
IN_FLIGHT_S = 5.0
"""A request of a client that has died may still take effect for this long."""
UNEXPLAINED_SAMPLES_MAX = 3
"""Consecutive samples that may show held instances without a finding. Findings refresh once per second at best."""
SESSION_TOLERANCE = 0.8
"""Factor applied to the required goodput of sessions. There are few of them, so their goodput varies more."""
QUIET_S = 10
"""Length of the final period of a run, in which no request may fail."""

_CAUSE = re.compile(r"CPU|disk|link|client|address")
_LOAD_FINDINGS = ("overloaded", "cpu-short", "cpu-headroom", "disk-slow", "link-slow")


class Sample(NamedTuple):
    """One second of a run."""

    second: int
    """Counted from the start of the first phase."""
    counts: Counter[str]
    cpu_s: list[float]
    """The CPU time that each member has used."""
    watches: int
    held: int
    findings: list[HealthFinding]


def total(samples: Sequence[Sample]) -> Counter[str]:
    return sum((sample.counts for sample in samples), Counter())


def busiest_cores(samples: Sequence[Sample]) -> float:
    """The fraction of a core that the busiest member has used."""
    by_member = zip(*[sample.cpu_s for sample in samples], strict=True)
    return max(map(sum, by_member)) / len(samples)


@dataclass
class Report:
    needed_cores: float = 0.0
    goodput: float = 0.0
    session_goodput: float = 0.0
    probes: float = 0.0
    violations: dict[str, str] = field(default_factory=dict)
    """The first violation of each property."""
    samples: list[Sample] = field(default_factory=list, repr=False)
    digest: str = ""

    def __str__(self) -> str:
        counts = total(self.samples)
        return (
            f"needed {self.needed_cores:.1%} of a core; renewals {self.goodput:.0%}, of sessions"
            f" {self.session_goodput:.0%}; probes {self.probes:.0%}; {counts['failures']} failures,"
            f" {counts['evicted']} evicted"
        )


class Properties:
    """Compares what the clients have done with what the cluster lists and reports."""

    def __init__(self, scenario: Scenario, side: ClientSide, report: Report) -> None:
        self.owners: dict[str, LeaseOwner] = {}
        self.watchers: list[PythonClient] = []
        self._scenario = scenario
        self._side = side
        self._world = side.world
        self._report = report
        self._listed: set[str] = set()
        self._changes: list[tuple[float, str, int]] = []
        """The time, the service and the revision of each change."""
        self._session_deadlines_ms: dict[str, int] = {}
        self._unexplained_samples = 0

    def _require(self, holds: object, name: str, text: str) -> None:
        if not holds:
            second = self._report.samples[-1].second if self._report.samples else None
            self._report.violations.setdefault(name, f"at second {second}: {text}")

    def on_change(self, change: Change) -> None:
        now = self._world.now
        self._changes.append((now, change.service_id, change.revision))
        owner = self.owners[change.instance.instance_id]
        if change.type != "delete":
            self._listed.add(owner.name)
            return
        self._listed.discard(owner.name)
        if now < owner.dies_at:
            self._side.counts["evicted"] += 1
            ages_s = [round(now - at, 1) for at in owner.heartbeats if IN_TIME_S < now - at < TTL_S - 0.5]
            self._require(not ages_s, "eviction", f"{owner.name} is evicted despite heartbeats {ages_s} s ago")

    def check_second(self, sample: Sample, registry: Registry) -> None:
        for owner in self.owners.values():
            if self._world.now < owner.dies_at + IN_FLIGHT_S:
                continue
            if isinstance(owner, SessionClient):
                # Measure the deadline on the replicated lease clock, which pauses while the cluster cannot commit.
                deadline_ms = self._session_deadlines_ms.setdefault(owner.name, registry.clock_ms + TTL_S * 1000)
                if registry.clock_ms > deadline_ms + registry.grace_ms + EXPIRY_SLACK_S * 1000:
                    self._require(not registry.sessions.find(owner.session_id), "session", f"{owner.name} is held")
            elif owner.name in self._listed and not self._scenario.may_hold_all:
                overdue_s = self._world.now - max(owner.last_request_at, owner.failed_at + OWN_HOLD_S) - TTL_S
                self._require(overdue_s < EXPIRY_SLACK_S, "expiry", f"{owner.name} is {overdue_s:.1f} s overdue")

        is_explained = any(
            each.code == "overloaded" and each.member and _CAUSE.search(each.message) for each in sample.findings
        )
        self._unexplained_samples = self._unexplained_samples + 1 if sample.held and not is_explained else 0
        text = f"{sample.held} instances are held, and no finding names a member and a cause"
        self._require(self._unexplained_samples <= UNEXPLAINED_SAMPLES_MAX, "finding", text)

    def check_goodput(self, samples: Sequence[Sample]) -> None:
        counts = total(samples)
        usual = Counter[str]()
        for owner in self.owners.values():
            if self._world.now < owner.dies_at:
                usual[owner.counter] += len(samples) / (sum(owner.interval_range_s) / 2)
        report, scenario = self._report, self._scenario
        report.goodput = counts["renewals"] / usual["renewals"]
        report.session_goodput = counts["session renewals"] / usual["session renewals"] if scenario.sessions else 1.0
        report.probes = counts["probes"] / max(1, counts["probes"] + counts["probe failures"])
        for name, fraction, required in (
            ("goodput", report.goodput, scenario.goodput_min),
            ("session-goodput", report.session_goodput, SESSION_TOLERANCE * scenario.goodput_min),
            ("probes", report.probes, scenario.probes_min),
        ):
            self._require(fraction >= required, name, f"{fraction:.0%} succeed, and {required:.0%} are required")

    def _living_instances(self) -> set[str]:
        instances = [owner for owner in self.owners.values() if not isinstance(owner, SessionClient)]
        return {owner.name for owner in instances if self._world.now < owner.dies_at}

    def missing_instances(self) -> set[str]:
        return self._living_instances() - self._listed

    def remaining_effects(self) -> list[str]:
        """Describe how the cluster still differs from one that was never slow."""
        last = self._report.samples[-1]
        counts = total(self._report.samples[-QUIET_S:])
        effects = {
            "recent failures": counts["failures"] + counts["watch failures"] + counts["probe failures"],
            "closed watches": len(self.watchers) - last.watches,
            "held instances": last.held,
            "dead instances": len(self._listed - self._living_instances()),
            "missing instances": len(self.missing_instances()),
            "findings": sorted({each.code for each in last.findings if each.code in _LOAD_FINDINGS}),
        }
        return [f"{name}: {value}" for name, value in effects.items() if value]

    def check_recovery(self) -> None:
        effects = self.remaining_effects()
        self._require(not effects, "recovery", ", ".join(effects))
        due = max(revision for at, _, revision in self._changes if at < self._world.now - 1)
        for watcher in self.watchers:
            expected = [
                revision
                for _, service, revision in self._changes
                if watcher.watched_from < revision <= due and service in watcher.watched
            ]
            received = [revision for revision in watcher.revisions if revision <= due]
            self._require(received == expected, "watch", f"{watcher.name} got {received}, not {expected}")

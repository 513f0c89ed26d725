"""The summary of a run, as text."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence

from jepsen_lite.checker import Verdict
from jepsen_lite.history import Event, pair
from jepsen_lite.witness import NANOSECONDS, faults_of, leader_changes

SHOWN_MAX = 12
DEEDS = ("join", "promote", "leave", "to-older", "to-newer", "unnoticed")


def summary(events: Sequence[Event], verdict: Verdict) -> str:
    """What happened, with the faults that struck, and the verdict."""
    operations, _ = pair(events)
    faults = faults_of(events)
    struck = Counter((fault.kind, fault.role) for fault in faults)
    lines = ["", f"{'fault':<15} {'leader':>8} {'follower':>8}"]
    for kind in sorted({fault.kind for fault in faults}):
        lines.append(f"{kind:<15} {struck[kind, 'leader']:>8} {struck[kind, 'follower']:>8}")
    counts = Counter(event.f for event in events if event.f in DEEDS)
    counts["two faults at once"] = sum(later.begin < (one.end or 0) for one, later in itertools.pairwise(faults))
    lines += ["", *(f"{name:<24} {count:>8}" for name, count in (*sorted(counts.items()), *verdict.stats.items()))]
    lines += [f"{'leader changes':<24} {leader_changes(operations):>8}"]
    lines += [f"{'longest without an ok add':<24} {_longest_gap(events):>7.2f} s", ""]
    lines += [f"{anomaly.kind}: {anomaly.detail}" for anomaly in verdict.anomalies[:SHOWN_MAX]]
    if len(verdict.anomalies) > SHOWN_MAX:
        lines.append(f"… and {len(verdict.anomalies) - SHOWN_MAX} more anomalies")
    lines += verdict.reasons
    return "\n".join([*lines, f"verdict: {verdict.result}"])


def _longest_gap(events: Sequence[Event]) -> float:
    """Seconds between two acknowledged adds, the longest of the run."""
    acknowledged = [event.time for event in events if event.f == "add" and event.type == "ok"]
    gaps = (after - before for before, after in itertools.pairwise(acknowledged))
    return max(gaps, default=0) / NANOSECONDS

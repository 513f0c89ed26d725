"""The results of the Spring estates, as a table of the run and as the tables of ``docs/sizing.md``."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from pathlib import Path

import msgspec

from benchmarks.report import hardware_of
from tools.reference import between

PAGE = Path(__file__).parents[2] / "docs" / "sizing.md"
BEGIN = "<!-- written by `python -m benchmarks spring --write` -->\n"
END = "<!-- end of the estates -->\n"
LABELS = {
    "consul-watch": "only the watch of the catalog",
    "consul-defaults": "the defaults, with Actuator",
    "consul-lean": "the same, [without the watch and Actuator's reads](#making-spring-cheaper)",
    "consul-recipe": "[the recipe](consul.md#spring-cloud-consul), with Actuator, calling two services",
    "eureka-defaults": "the defaults",
    "eureka-recipe": "[the recipe](eureka.md#spring-cloud-netflix)",
}
MISSED_SHARE_MAX = 0.03
USABLE_PERCENT = 3 * 100 * 2 / 3
"""Two thirds of one core on each of three members."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    seconds: int
    warm_up: int
    changes: int
    settle: bool


class Period(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one measured period."""

    cpu_percent: float
    """Of one core, for all three servers together."""
    requests_per_s: float
    probes_per_s: float
    full_lists: int
    missed_share: float
    """The fraction of the periodic requests that was not sent, because the previous one was late."""
    generator_cpu_percent: float


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One estate on one registry."""

    estate: str
    registry: str
    applications: int
    rest: Period
    deploy: Period
    memory_mb: float
    """Of the largest server, at the end."""
    failures: int

    @property
    def is_overloaded(self) -> bool:
        """Whether the load was not served in full. The CPU time then understates its cost."""
        return self.failures > 0 or max(self.rest.missed_share, self.deploy.missed_share) > MISSED_SHARE_MAX


class SpringReport(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    options: Options
    rows: list[Row]

    def table(self) -> str:
        lines = [
            textwrap.fill(self.about, 120),
            "",
            "CPU of three servers per 1,000 applications, in % of a core. In brackets, the first row's relative to it.",
            "",
            "| estate | applications | registry | at rest | deploy | requests per s: at rest / deploy | memory, MB |",
            "|---|---|---|---|---|---|---|",
        ]
        for row in self.rows:
            first = next(each for each in self.rows if each.estate == row.estate)
            costs = []
            for period, ours in ((row.rest, first.rest), (row.deploy, first.deploy)):
                ratio = "" if row is first else f" ({ours.cpu_percent / period.cpu_percent:.2f})"
                costs.append(f"{1000 * period.cpu_percent / row.applications:.1f}{ratio}")
            name = row.registry + (", overloaded" if row.is_overloaded else "")
            rates = f"{row.rest.requests_per_s:,.0f} / {row.deploy.requests_per_s:,.0f}"
            cells = row.estate, f"{row.applications:,}", name, *costs, rates, f"{row.memory_mb:,.0f}"
            lines.append(f"| {' | '.join(cells)} |")
        return "\n".join(lines)

    def in_page(self, page: str) -> str:
        """``page`` with a table for each protocol between its markers. Raises ``ValueError`` if it lacks them."""
        # The manual describes this version, so it leaves out the release, whose name has its version.
        current = [row for row in self.rows if not row.registry.startswith("Artemis ")]
        lines = []
        for protocol in ("consul", "eureka"):
            estates = [list(rows) for name, rows in groupby(current, attrgetter("estate")) if protocol in name]
            others = " | ".join(f"ratio to {row.registry}" for row in estates[0][1:])
            lines += [f"| with {protocol.title()}'s API | applications | at rest | deploy | {others} | extrapolated |"]
            lines += ["|---|---|---|---|---|---|", *map(_sizing_row, estates), ""]
        lines.append(textwrap.fill(f"Measured on: {hardware_of(self.about)}.", 120))
        return between(page, BEGIN, END, "\n".join([*lines, ""]))


def _sizing_row(rows: Sequence[Row]) -> str:
    ours, *others = rows
    rest, deploy = (1000 * period.cpu_percent / ours.applications for period in (ours.rest, ours.deploy))
    ratios = [_ratios(ours, other) for other in others]
    capacity = float(f"{1000 * USABLE_PERCENT / max(rest, deploy):.2g}")
    cells = LABELS[ours.estate], f"{ours.applications:,}", f"{rest:.1f}", f"{deploy:.1f}", *ratios, f"{capacity:,.0f}"
    return f"| {' | '.join(cells)} |"


def _ratios(ours: Row, other: Row) -> str:
    if other.is_overloaded:
        return f"none: {other.registry} fell behind"
    at_rest = ours.rest.cpu_percent / other.rest.cpu_percent
    return f"{at_rest:.2f} / {ours.deploy.cpu_percent / other.deploy.cpu_percent:.2f}"

"""``artemis-node`` that appends the declared labels of its metrics to the file given as its first argument.

A scrape shows labels only on samples, and many metrics have none until something happens, such as a failed import.
Each line of the file has the name of a metric family and then its labels, separated by spaces.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from prometheus_client import core

from artemis.api.programs.cli.node import main

FAMILIES = (core.CounterMetricFamily, core.GaugeMetricFamily, core.HistogramMetricFamily, core.SummaryMetricFamily)


def record_labels(family: Any, path: Path) -> None:
    """Make the constructor of the class ``family`` append its name and labels to ``path``."""
    construct = family.__init__

    def recording(metric: core.Metric, *arguments: Any, labels: Sequence[str] | None = None, **named: Any) -> None:
        construct(metric, *arguments, labels=labels, **named)
        with path.open("a", encoding="utf-8") as file:
            print(metric.name, *labels or (), file=file)

    family.__init__ = recording


if __name__ == "__main__":
    output = Path(sys.argv.pop(1))
    for each in FAMILIES:
        record_labels(each, output)
    sys.exit(main())

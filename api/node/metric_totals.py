"""The metrics of a node with workers: those that each process counts are combined into one series."""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.registry import Collector

from artemis.api.load.processes import Processes

NOT_SUMMED: dict[str, Callable[[float, float], float]] = {
    "artemis_watch_lag_revisions": max,
    "process_open_fds": max,
    "process_max_fds": max,
    "process_start_time_seconds": min,
}


class Family(NamedTuple):
    """A ``Metric`` that can be sent to another process. Samples are keyed by their name and their labels."""

    name: str
    documentation: str
    type: str
    samples: dict[tuple[str, tuple[tuple[str, str], ...]], float]


class Scrape(Collector):
    """The metrics of one moment."""

    def __init__(self, families: list[Family]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        for family in self._families:
            metric = Metric(family.name, family.documentation, family.type)
            for (name, labels), value in family.samples.items():
                metric.add_sample(name, dict(labels), value)
            yield metric


class MetricTotals:
    """Combines ``of_process`` from all processes with ``of_node`` from the consensus process."""

    def __init__(self, processes: Processes, of_node: CollectorRegistry, of_process: CollectorRegistry) -> None:
        self._name = processes.name
        self._of_node, self._of_process = of_node, of_process
        self._collect_all = processes.in_all("process metrics", self._collect)
        self._combine_in_consensus = processes.in_consensus("metrics", self._combine)
        # Keep each process's last counters, and those of exited processes, so that the totals do not decrease when a
        # worker misses a scrape or is replaced.
        self._last_counters: dict[str, tuple[int, list[Family]]] = {}
        self._ended_counters: list[Family] = []

    async def scrape(self) -> Collector:
        """Raises ``Unavailable`` if the consensus process does not respond."""
        return Scrape(await self._combine_in_consensus())

    def _collect(self) -> tuple[str, int, list[Family]]:
        return self._name, os.getpid(), _families(self._of_process)

    async def _combine(self) -> list[Family]:
        gauges: list[Family] = []
        for name, pid, families in await self._collect_all():
            last_pid, last = self._last_counters.get(name, (pid, []))
            if last_pid != pid:
                self._ended_counters = _combined([*self._ended_counters, *last])
            self._last_counters[name] = pid, [family for family in families if family.type != "gauge"]
            gauges += [family for family in families if family.type == "gauge"]
        counters = [family for _, families in self._last_counters.values() for family in families]
        return _families(self._of_node) + _combined([*gauges, *counters, *self._ended_counters])


def _families(registry: CollectorRegistry) -> list[Family]:
    return [
        Family(
            metric.name,
            metric.documentation,
            metric.type,
            {(sample.name, tuple(sample.labels.items())): float(sample.value) for sample in metric.samples},
        )
        for metric in registry.collect()
    ]


def _combined(families: Iterable[Family]) -> list[Family]:
    totals: dict[str, Family] = {}
    for family in families:
        combine = NOT_SUMMED.get(family.name, operator.add)
        samples = totals.setdefault(family.name, family._replace(samples={})).samples
        for key, value in family.samples.items():
            samples[key] = combine(samples[key], value) if key in samples else value
    return list(totals.values())

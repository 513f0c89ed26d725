"""Tells the cluster and the operator when this node is overloaded (``service/overload.py``)."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence

from prometheus_client.core import GaugeMetricFamily, Metric

from artemis.api.service.overload import CAUSES, Cause, OverloadDetector, Pressure
from artemis.consensus.node import Node

logger = logging.getLogger(__name__)

CALM_SAMPLES = 3
"""An overload ends after this many samples without a sign of it. Clients back off, so failures come in waves."""


class OverloadReporter:
    """Runs in the consensus process, on the samples of the ``CapacityJob``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._detector = OverloadDetector()
        self._calm_samples = 0
        self.cause: Cause | None = None
        """Why this node is overloaded; None if it is not."""

    def on_sample(self, processes: Sequence[Pressure]) -> None:
        """Judge one sample of all processes of the node."""
        cause = self._detector.cause(processes, self._node.serving_status())
        if cause is not None:
            if self.cause is None:
                logger.warning("this node is overloaded and misses heartbeats: %s", CAUSES[cause])
            self.cause = cause
            self._calm_samples = 0
        elif self.cause is not None:
            self._calm_samples += 1
            if self._calm_samples >= CALM_SAMPLES:
                logger.warning("this node is no longer overloaded")
                self.cause = None
        if self.cause is not None:
            # Repeated rather than confirmed: a report is lost if the leader changes.
            self._node.report_overload()

    def metrics(self) -> Iterator[Metric]:
        """One series for each cause."""
        text = "1 while this node misses heartbeats because it is slow. Leases and TTL checks are then held."
        gauge = GaugeMetricFamily("artemis_overloaded", text, labels=("cause",))
        for cause in CAUSES:
            gauge.add_metric((cause,), cause == self.cause)
        yield gauge

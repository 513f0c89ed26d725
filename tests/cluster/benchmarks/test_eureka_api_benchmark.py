"""The simulated Eureka clients work with Artemis and with the real Eureka server. Their speed is not tested."""

from __future__ import annotations

import pytest

from benchmarks.eureka_api import EurekaReport
from tests.support import spring
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition, pytest.mark.slow, pytest.mark.needs("java", "javac", "mvn")]


def test_a_few_clients_poll_both_servers() -> None:
    spring.class_path("eureka-server")  # here, so that the deadline of the benchmark does not include the build
    sizes = ("--clients", "5", "--instances", "20", "--redeployed", "2")
    report = figures_of("eureka-api", *sizes, "--seconds", "4", "--warm-up", "0", "--no-settle", kind=EurekaReport)
    for side in (report.artemis, report.eureka):
        assert side.failures == 0
        assert side.polls_per_s > 0
        assert side.cpu_percent > 0

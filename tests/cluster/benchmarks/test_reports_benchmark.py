"""The benchmark of reports runs, and its commands succeed. Their speed is not tested."""

import re

import pytest

from benchmarks.reports import COMMANDS, READS, SCRAPE
from tests.support.benchmark import output_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_every_read_is_measured_and_every_command_succeeds():
    output = output_of("reports", "--size", "1000", "--rounds", "1", "--pause", "0")
    assert re.findall(r"(?m)^\| (.+?) \| \d+ \| \d+ \| \d+ \|$", output) == [*READS, f"`{SCRAPE}`"]
    assert output.count("The slowest of those takes") == 2
    assert re.findall(r"`artemis (.+)` exits with 0 ", output) == list(COMMANDS)

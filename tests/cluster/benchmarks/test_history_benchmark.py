"""The benchmark of the history runs, and every read finds what it looks for. Their speed is not tested."""

import re

import pytest

from benchmarks.history import READS
from tests.support.benchmark import output_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_every_read_is_measured():
    output = output_of("history", "--events", "50000", "--rounds", "1")
    assert "holds 50,000 of 50,000 events" in output
    assert re.findall(r"(?m)^\| (.+?) \| \d+ \| \d+ \| \d+ \|$", output) == list(READS)

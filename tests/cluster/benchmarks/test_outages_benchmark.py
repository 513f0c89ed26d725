"""The benchmark of the list of outages runs. Its speed is not tested."""

import re

import pytest

from benchmarks.outages import READS
from tests.support.benchmark import output_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_every_read_is_measured():
    output = output_of("outages", "--instances", "1000", "--rounds", "1", "--history-bytes", str(8 << 20))
    assert re.findall(r"(?m)^\| (.+?) \| \d+ \| \d+ \|$", output) == 2 * list(READS)

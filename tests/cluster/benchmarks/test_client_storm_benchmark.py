"""The benchmark of Python clients in a storm measures what it says. Speed is not tested."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_it_reports_the_time_between_renewals():
    command = [sys.executable, "-m", "benchmarks", "client-storm", "--clients=3", "--ttl=6", "--busy=0"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    ttl, losses, expired, gaps = (cell.strip() for cell in done.stdout.splitlines()[-1].strip("|").split("|"))
    assert (ttl, losses.isdigit(), expired.isdigit()) == ("6", True, True)
    assert float(gaps.split("/")[1]) > 1, "renewals are a third of the TTL apart"

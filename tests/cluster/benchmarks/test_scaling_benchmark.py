"""The benchmark of scaling runs, and all its operations succeed. Their speed is not tested."""

import re

import pytest

from benchmarks.scaling import CONSOLE_PAGES, LISTS
from tests.support.benchmark import output_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def measured(*options):
    output = output_of("scaling", "--sizes", "20", "40", *options)
    return re.findall(r"(?m)^\| (.+?) \| \d+ \| \d+ \| \d+\.\d \|$", output)


def test_every_operation_has_two_figures_and_a_ratio():
    names = measured()
    assert {f"console: `/ui/{page}`" for page in CONSOLE_PAGES} < set(names)
    assert names[-1] == "`kv delete --prefix`"


def test_every_list_has_two_figures_and_a_ratio():
    assert measured("--lists") == [f"`/api/{path}`" for path in LISTS]

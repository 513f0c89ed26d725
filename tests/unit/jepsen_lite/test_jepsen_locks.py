"""The checker of jepsen-lite's lock workload finds each kind of violation, and only those."""

import pytest

from jepsen_lite.lock_checker import SharedCounter

pytestmark = pytest.mark.tools


def violations(*lines):
    counter = SharedCounter()
    for line in lines:
        counter.handle(*line.split(" ", 1))
    return [text.split(":")[0].split(" of ")[0] for text in counter.violations()]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["a held 1 1.0", "a held 1 2.0", "b held 5 2.1"], []),
        (["a held 1 1.0", "b held 5 2.0", "a held 1 3.0"], ["overlap"]),
        (["a held 1 1.0", "b held 5 2.0", "c held 6 3.0", "a held 1 4.0"], ["overlap", "overlap"]),
        (["a held 5 1.0", "b held 5 2.0"], ["the token does not increase after 5"]),
        (["a read 1", "b read 5", "b write 5 1", "a write 1 1"], []),
        (["a read 5", "b read 5", "b write 5 1", "a write 5 1"], ["lost update"]),
        (["a stored 1", "b stored 1"], ["lost update"]),
    ],
)
def test_histories_are_judged(lines, expected):
    assert violations(*lines) == expected

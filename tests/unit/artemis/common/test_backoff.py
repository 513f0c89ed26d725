"""Delays double up to their maximum, and jitter only shortens them."""

import pytest

from artemis.common.backoff import ExponentialBackoff, doubled


def delays(backoff: ExponentialBackoff, count: int) -> list[float]:
    return [backoff.next_delay_s() for _ in range(count)]


@pytest.mark.parametrize(("times", "expected_s"), [(0, 0.5), (1, 1), (4, 8), (5, 10), (100_000, 10)])
def test_a_delay_doubles_up_to_its_maximum(times, expected_s):
    assert doubled(0.5, 10, times) == expected_s


def test_a_reset_returns_to_the_first_delay():
    backoff = ExponentialBackoff(1, 5)
    assert delays(backoff, 5) == [1, 2, 4, 5, 5]
    backoff.reset()
    assert delays(backoff, 2) == [1, 2]


def test_the_first_delay_may_exceed_the_maximum():
    assert delays(ExponentialBackoff(60, 30), 3) == [60, 30, 30]


@pytest.mark.parametrize(
    ("jitter", "drawn", "expected_s"),
    [(1.0, 0.0, [0, 0, 0]), (1.0, 0.5, [2, 4, 5]), (0.5, 0.0, [2, 4, 5]), (0.25, 0.5, [3.5, 7, 8.75])],
)
def test_jitter_shortens_a_delay_but_does_not_slow_the_growth(jitter, drawn, expected_s):
    assert delays(ExponentialBackoff(4, 10, jitter=jitter, random=lambda: drawn), 3) == expected_s

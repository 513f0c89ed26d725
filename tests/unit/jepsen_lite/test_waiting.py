"""The blocking and the asynchronous wait accept, retry and report the same."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from jepsen_lite.waiting import WaitTimeout, eventually, until, until_async

pytestmark = pytest.mark.tools


@pytest.fixture(params=["blocking", "in a loop", "awaitable"])
def wait(request):
    """Waits on a condition that returns or raises the given outcomes in turn."""

    def wait(outcomes, **options):
        observe = (AsyncMock if request.param == "awaitable" else Mock)(side_effect=outcomes)
        if request.param == "blocking":
            return until(observe, "it works", **options)
        return asyncio.run(until_async(observe, "it works", **options))

    return wait


def test_the_first_accepted_result_is_returned(wait):
    assert wait([None, 0, "first", "second"]) == "first"
    assert wait([1, [], None], equals=None) is None
    assert wait([KeyError(), 1], ignoring=(KeyError,)) == 1


def test_other_exceptions_end_the_wait(wait):
    with pytest.raises(AssertionError, match="broken"):
        wait([AssertionError("broken"), 1], ignoring=(KeyError,))


@pytest.mark.parametrize(("outcome", "text"), [(1, "got 1, expected 2"), (AssertionError("refused"), "refused")])
def test_a_timeout_names_the_last_outcome(wait, outcome, text):
    with pytest.raises(WaitTimeout, match=f"not within 0 s: it works: {text}"):
        wait([outcome], seconds=0, equals=2, ignoring=(AssertionError,))


def test_an_attempt_succeeds_with_any_result():
    assert eventually(Mock(side_effect=[ConnectionError(), AssertionError(), None, 1]), "it works") is None

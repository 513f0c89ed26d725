"""Timed waits of the blocking client and of the wrappers end, however short their timeout is."""

import threading

import pytest

from artemis.api.programs.cli.wrapper.relay import SignalRelay
from artemis.client.runtime.signal_safe_event import SignalSafeEvent


def started(target, *arguments):
    thread = threading.Thread(target=target, args=arguments, daemon=True)
    thread.start()
    return thread


def has_ended(thread):
    thread.join(30)
    return not thread.is_alive()


@pytest.mark.parametrize("new_wait", [lambda: SignalSafeEvent().wait, lambda: SignalRelay(is_same_job=True).receive])
def test_a_timeout_that_passes_before_the_wait_begins_ends_it(new_wait):
    for timeout_s in [0, 1e-9, 1e-6, 1e-5] * 100:
        assert has_ended(started(new_wait(), timeout_s)), timeout_s


def test_an_event_blocks_after_it_is_cleared_and_then_wakes_all_waiters():
    event = SignalSafeEvent()
    event.set()
    event.set()
    event.clear()
    waiters = [started(event.wait, None) for _ in range(4)]
    event.wait(0.02)
    assert all(waiter.is_alive() for waiter in waiters)
    event.set()
    assert all(map(has_ended, waiters))

"""Which ends of a program ``artemis run`` reports as a crash."""

import signal
from signal import NSIG, SIGABRT, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGWINCH

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.api.programs.cli.wrapper.crashes import confirmed_crash, crash_of
from artemis.api.programs.cli.wrapper.relay import SignalRelay
from artemis.api.service import crashes

RETURN_CODES = st.integers(1 - NSIG, 255)
OTHER_SIGNALS = st.sets(st.sampled_from([SIGHUP, SIGUSR1, SIGWINCH]))


@pytest.mark.parametrize(
    ("return_code", "received", "crash"),
    [
        (0, [], None),
        (3, [], "3"),
        (143, [], "143"),
        (-SIGKILL, [], "SIGKILL"),
        (-SIGTERM, [], "SIGTERM"),
        (-SIGHUP, [], "SIGHUP"),
        (-SIGHUP, [SIGHUP], None),
        (129, [SIGHUP], None),
        (-SIGABRT, [SIGHUP], "SIGABRT"),
        (1, [SIGHUP], "1"),
        (-SIGUSR1, [SIGUSR1], "SIGUSR1"),
    ],
)
def test_a_crash_is_a_failure_that_nobody_asked_for(return_code, received, crash):
    assert crash_of(return_code, received) == crash


@given(RETURN_CODES, st.sampled_from([SIGTERM, SIGINT, SIGQUIT]), OTHER_SIGNALS)
def test_no_end_is_a_crash_after_a_request_to_stop(return_code, request, others):
    assert crash_of(return_code, {request, *others}) is None


def test_nodes_accept_the_report_of_every_failure():
    reports = [crash_of(code, ()) for code in range(1 - NSIG, 256) if code]
    assert all(map(crashes.is_valid, reports))
    assert len(set(reports)) == len(reports)


@pytest.mark.parametrize("is_queued", [True, False])
def test_a_signal_counts_although_the_program_died_before_the_wrapper_handled_it(is_queued):
    former_handler = signal.getsignal(SIGHUP)
    with SignalRelay(is_same_job=True) as signals:
        try:
            signals.handle(SIGHUP)
            if is_queued:
                signal.raise_signal(SIGHUP)
            assert confirmed_crash(-SIGHUP, (), signals) == (None if is_queued else "SIGHUP")
        finally:
            signal.signal(SIGHUP, former_handler)

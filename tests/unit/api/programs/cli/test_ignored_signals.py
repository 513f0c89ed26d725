"""Which ignored signals the program of a wrapper does not inherit."""

import signal
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM

import pytest

from artemis.api.programs.cli.wrapper.relay import SignalRelay


@pytest.mark.parametrize(
    ("ignored", "reads_terminal", "restored"),
    [
        pytest.param({SIGINT, SIGQUIT}, False, {SIGINT, SIGQUIT}, id="ampersand"),
        pytest.param({SIGHUP, SIGINT, SIGQUIT}, False, set(), id="nohup and ampersand"),
        pytest.param({SIGINT, SIGQUIT}, True, set(), id="trap in a terminal"),
        pytest.param({SIGINT}, False, set(), id="trap of fewer signals"),
        pytest.param({SIGINT, SIGQUIT, SIGTERM}, False, set(), id="trap of more signals"),
    ],
)
def test_only_the_state_that_an_ampersand_causes_is_undone(monkeypatch, ignored, reads_terminal, restored):
    with monkeypatch.context() as patch:
        patch.setattr(signal, "getsignal", lambda number: signal.SIG_IGN if number in ignored else signal.SIG_DFL)
        patch.setattr("os.isatty", lambda descriptor: reads_terminal)
        relay = SignalRelay(is_same_job=False)
    assert set(relay.inherited) == ignored - restored

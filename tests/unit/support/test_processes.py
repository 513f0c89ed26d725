"""Clean-ups cope with processes that exit at any moment."""

import signal
import subprocess

import pytest

from jepsen_lite.waiting import until
from tests.support import processes
from tests.support.processes import is_running, signal_group_unless_gone, signal_unless_gone, state_of

pytestmark = pytest.mark.tools


@pytest.mark.parametrize("send", [signal_unless_gone, signal_group_unless_gone])
def test_a_process_can_be_signalled_while_it_runs_as_a_zombie_and_once_it_is_gone(send):
    with subprocess.Popen(["sleep", "60"], start_new_session=True) as process:
        assert is_running(process.pid)
        send(process.pid)
        until(lambda: state_of(process.pid), equals="Z")
        assert not is_running(process.pid)
        send(process.pid)
    assert process.returncode == -signal.SIGKILL
    assert not is_running(process.pid)
    send(process.pid, 0)  # not a real signal, because the pid is no longer ours


@pytest.mark.parametrize(("state", "expected"), [*((state, True) for state in "RSDTt"), ("Z", False), ("X", False)])
def test_a_process_that_is_being_reaped_does_not_run_again(monkeypatch, state, expected):
    """The state X lasts for microseconds, so no real process can be held in it."""
    monkeypatch.setattr(processes, "state_of", lambda pid: state)
    assert is_running(1) is expected

"""The restart policy for child processes."""

import asyncio

import pytest

from artemis.api.jobs import supervisor
from artemis.api.jobs.supervisor import ChildProcess


def test_every_kind_of_failure_is_retried_with_a_backoff_that_a_stable_run_resets(monkeypatch):
    child, delays = ChildProcess("test", "unused", required=True), []
    outcomes = [OSError("no memory"), RuntimeError("bug"), *["it has exited"] * 6, "stable", None]

    async def session():
        outcome = outcomes.pop(0) if outcomes else asyncio.CancelledError()
        if isinstance(outcome, BaseException):
            raise outcome
        if outcome == "stable":
            child.mark_up()
        return outcome

    async def sleep(seconds):
        assert child.problem
        delays.append(seconds)

    monkeypatch.setattr(supervisor.asyncio, "sleep", sleep)
    monkeypatch.setattr(supervisor, "STABLE_S", 0)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(child.supervise(session))
    assert delays == [0.25, 0.5, 1, 2, 4, 8, 10, 10, 0.25, 0.25]
    assert child.failures == 9

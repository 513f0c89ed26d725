"""The benchmarks of teams measure every step. How fast they are is not tested."""

import subprocess
import sys

import pytest

from benchmarks import large_writes, teams

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_each_change_of_teams_is_reported(capsys, monkeypatch):
    monkeypatch.setattr(large_writes, "AFTERMATH_S", 0)
    teams.main(["full", "--size=2000"], standalone_mode=False)
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]
    assert len(rows) == 5
    assert all(int(leader_ms) > 0 for _, leader_ms, _, _ in rows)


def test_every_counted_write_is_accepted():
    command = [sys.executable, "-c", teams.WORKER, str(teams.TEAMS)]
    printed = subprocess.run(command, cwd=teams.ROOT, capture_output=True, text=True, timeout=300, check=True).stdout
    assert len(printed.splitlines()) == 8

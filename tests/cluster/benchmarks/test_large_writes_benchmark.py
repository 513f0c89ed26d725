"""The benchmark of large writes measures every step. How fast they are is not tested."""

import pytest

from benchmarks import large_writes

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_it_reports_each_write(capsys, monkeypatch):
    monkeypatch.setattr(large_writes, "AFTERMATH_S", 0)
    large_writes.main(["--size=200"], standalone_mode=False)
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]
    assert len(rows) == 6
    assert all(int(leader_ms) > 0 and int(follower_ms) > 0 for _, leader_ms, follower_ms, _ in rows)

"""The benchmark's arithmetic, and its refusal to measure what is not there."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks import wrk
from benchmarks.moments import Times
from benchmarks.peers import FAILOVER, Comparison, Row, main
from benchmarks.registry_load import register
from benchmarks.report import machine

pytestmark = pytest.mark.repetition

SAMPLE = 'RESULT {"requests":300,"duration_us":1500000,"bytes":60000,"p99_us":4000,'


def fake_wrk(directory: Path, output: str, code: int = 0) -> str:
    """A directory for ``PATH`` with a program ``wrk`` that prints ``output``."""
    program = directory / "wrk"
    program.write_text(f"#!/bin/sh\ncat <<'END'\n{output}\nEND\nexit {code}\n")
    program.chmod(0o755)
    return f"{directory}:/usr/bin:/bin"


def test_a_table_has_a_cell_for_each_system() -> None:
    """Medians of rounds and of their ratios, and the median and the worst of kills; what wrk limited is marked."""
    rows = [
        Row(name="reads", values={"a": [10_000.0, 20_000.0], "b": [0.123]}, limited=["a"]),
        Row(name="writes", values={"a": [1.0, 2.0, 9.0], "b": [2.0, 8.0, 3.0]}, limited=[]),
        Row(name=FAILOVER, values={"b": [600.0, 10.0, 700.0]}, limited=[]),
    ]
    table = Comparison(about="here", versions={"a": "1.0", "b": "2.0"}, rows=rows, failed=["c: none"]).table()
    assert table.splitlines() == [
        "here",
        "",
        "| three nodes each | a 1.0 | b 2.0 | ratio |",
        "| --- | --- | --- | --- |",
        "| reads | > 15,000 | 0.12 | 81300.81 |",
        "| writes | 2.00 | 3.00 | 0.50 |",
        f"| {FAILOVER} |  | 600 / 700 |  |",
        "c: none",
    ]


def test_percentiles_are_values_that_were_measured() -> None:
    times = Times.of([float(value) for value in range(100, 0, -1)])
    assert (times.percentile(50), times.percentile(99), times.percentile(100)) == (50.0, 99.0, 100.0)
    assert Times.of([7.0]).percentile(50) == 7.0


def test_a_sample_is_read_from_what_wrk_prints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", fake_wrk(tmp_path, SAMPLE + '"failed":0,"not_2xx":0}'))
    sample = wrk.drive("http://127.0.0.1:1", register(100), connections=1, seconds=1, scratch=tmp_path)
    assert (sample.per_second, sample.bytes_per_answer) == (200.0, 200.0)
    written = (tmp_path / "requests.txt").read_bytes().split(b"\n")
    requests = written[written.index(b"") + 1 : -1]
    assert len(requests) == len(register(100).bodies)
    assert all(one.startswith(b'POST /artemis/api/registry/register.json {"') for one in requests)


@pytest.mark.parametrize("errors", ['"failed":1,"not_2xx":0}', '"failed":0,"not_2xx":3}'])
def test_answers_that_are_errors_are_no_measurement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, errors: str
) -> None:
    monkeypatch.setenv("PATH", fake_wrk(tmp_path, SAMPLE + errors))
    with pytest.raises(wrk.BenchmarkError):
        wrk.drive("http://127.0.0.1:1", register(10), connections=1, seconds=1, scratch=tmp_path)


def test_a_failing_wrk_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", fake_wrk(tmp_path, "unable to connect", code=1))
    with pytest.raises(wrk.BenchmarkError, match="unable to connect"):
        wrk.drive("http://127.0.0.1:1", register(10), connections=1, seconds=1, scratch=tmp_path)


def test_a_missing_wrk_is_one_clear_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    result = CliRunner().invoke(main, [])
    assert result.exit_code == 1
    assert result.output.strip() == "Error: wrk is not installed: apt-get install wrk"


def test_what_is_not_there_to_measure_is_named() -> None:
    result = CliRunner().invoke(main, ["--only", "lookup"])
    assert result.exit_code == 2
    assert "look up 10, stale" in result.output


def test_the_machine_line_names_the_file_system_and_the_build(tmp_path: Path) -> None:
    assert "optimised)" in machine(tmp_path, "clients")
    assert "data on proc," in machine(Path("/proc"), "clients")

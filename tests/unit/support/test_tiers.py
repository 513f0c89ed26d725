"""Which tests a command line selects, and how many workers run them."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.support.scheduling import MOSTLY_WAITING, WAITING_WORKERS, WORKERS_MAX, worker_count, workers_here
from tests.support.tiers import NO_QUICK_TESTS

pytestmark = pytest.mark.tools

SAMPLED = """
import pytest

@pytest.mark.sample(1)
@pytest.mark.ci_sample(3)
@pytest.mark.parametrize("seed", range(7))
def test(seed): pass
"""
GIB = 2**30


@pytest.fixture
def run_pytest(tmp_path):
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_sampled.py").write_text(SAMPLED)
    plugins = [f"-p{name}" for name in ("xdist", "hypothesispytest", "tests.support.scheduling", "tests.support.tiers")]

    def run(*arguments):
        command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--hypothesis-profile=default"]
        return subprocess.check_output([*command, *plugins, *arguments], cwd=tmp_path, text=True)

    return run


@pytest.mark.parametrize(
    ("arguments", "seeds"),
    [
        (".", "0"),
        ("--tier=rest", "3 6"),
        ("--tier=repeats", "1 2 4 5"),
        ("-m slow", "3 6"),
        ("test_sampled.py", "0 1 2 3 4 5 6"),
    ],
)
def test_a_command_line_selects_its_cases(run_pytest, arguments, seeds):
    assert re.findall(r"::test\[(\d)\]", run_pytest("--collect-only", "-q", *arguments.split())) == seeds.split()


def test_the_contract_tests_are_sampled_by_default(run_pytest, tmp_path):
    for folder in ("contract/keys", "contract/golden", "unit"):
        path = tmp_path / "tests" / folder / f"test_{folder.rpartition('/')[2]}.py"
        path.parent.mkdir(parents=True)
        path.write_text("import pytest\n@pytest.mark.parametrize('number', range(6))\ndef test(number): pass\n")
    output = run_pytest("--collect-only", "-q", "-m", "slow", "tests")
    assert re.findall(r"test_(\w+)\.py::test\[(\d)\]", output) == [("keys", number) for number in "12345"]


def test_bare_pytest_runs_the_quick_tier_in_parallel_and_imports_no_slow_file(run_pytest, tmp_path):
    (tmp_path / "test_slow.py").write_text("raise RuntimeError\npytestmark = pytest.mark.slow\n")
    assert re.search(rf"\n{workers_here()} workers? \[1 item\]", run_pytest())


@pytest.mark.parametrize("waiting_files", [0, 3])
def test_every_file_runs_and_the_further_workers_take_only_those_that_wait(run_pytest, tmp_path, waiting_files):
    waiting, busy = MOSTLY_WAITING[1 : 1 + waiting_files], [f"test_busy_{number}.py" for number in range(20)]
    for name in (*waiting, *busy):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("import pytest\n@pytest.mark.slow\ndef test(): pass\n")
    output = run_pytest("--tier=rest", "-v")
    worker_of = {path: worker for worker, path in re.findall(r"(gw\d+)\].* PASSED (\S+)::", output)}
    assert worker_of.keys() == {*waiting, *busy, "test_sampled.py"}
    general = {worker_of[name] for name in busy}
    assert len(general) <= workers_here(extra=2)
    if waiting and workers_here(extra=2 + WAITING_WORKERS) > workers_here(extra=2):
        assert worker_of[waiting[0]] not in general


def test_the_files_that_mostly_wait_exist():
    assert [path for path in MOSTLY_WAITING if path.startswith("tests/") and not (ROOT / path).exists()] == []


@pytest.mark.parametrize(
    ("line", "is_ignored"),
    [
        ("pytestmark = [pytest.mark.cluster, pytest.mark.slow]", True),
        ("pytestmark = [\n    pytest.mark.tools,\n]", True),
        ("pytestmark = pytest.mark.cluster\nslow = pytest.mark.slow", False),
        ("pytestmark = pytest.mark.slow if LARGE else []", False),
        ("pytestmark = pytest.mark.parametrize('n', [1, pytest.param(2, marks=[pytest.mark.slow])])", False),
        ("class TestLarge:\n    pytestmark = pytest.mark.slow", False),
    ],
)
def test_only_a_mark_on_all_its_tests_excludes_a_file(line, is_ignored):
    assert bool(NO_QUICK_TESTS.search(f"import pytest\n{line}\n".encode())) == is_ignored


@pytest.mark.parametrize(
    ("cores", "memory", "workers"),
    [(2, 8 * GIB, 3), (0.5, 8 * GIB, 2), (64, 256 * GIB, WORKERS_MAX), (64, 2 * GIB, 3), (4, GIB // 2, 1)],
)
def test_workers_fit_the_machine(cores, memory, workers):
    assert worker_count(cores, memory, extra=1) == workers


def test_workers_follow_the_affinity_and_not_the_installed_cores(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {5}, raising=False)
    assert workers_here() == 1

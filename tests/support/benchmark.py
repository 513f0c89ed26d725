"""Runs a benchmark as users do."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import TypeVar

import msgspec

from benchmarks.scratch import RESULTS

ROOT = Path(__file__).parents[2]
DEADLINE_S = 600.0
"""Starting three Eureka servers can take minutes on a busy machine."""

T = TypeVar("T")


def figures_of(name: str, *options: str, kind: type[T]) -> T:
    """Run ``python -m benchmarks NAME OPTIONS --json`` and decode its output."""
    return msgspec.json.decode(output_of(name, *options, "--json"), type=kind)


def output_of(name: str, *options: str) -> str:
    """Run ``python -m benchmarks NAME OPTIONS``. Assert that it succeeds and leaves no result files."""
    before = set(RESULTS.glob(f"{name}-*"))
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks", name, *options],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT / "jepsen-lite")},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert set(RESULTS.glob(f"{name}-*")) == before
    return done.stdout

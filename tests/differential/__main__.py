"""Compare Artemis with a real Eureka or Consul server: make differential ARGS="consul --seconds 1200".

The module ``tests.differential.PEER.machine`` provides ``machines(directory)``: a context manager that starts both
servers, and yields a list of functions that each return a new ``DifferentialMachine`` for them.
"""

from __future__ import annotations

import argparse
import importlib
import random
import sys
import tempfile
import traceback
from pathlib import Path

from jepsen_lite.environment import isolate
from tests.differential.harness import run
from tools import differences


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare Artemis with a real Eureka or Consul server.")
    parser.add_argument("peer", choices=list(differences.load()))
    parser.add_argument("--seconds", type=float, default=60, help="start no new round after this time (default: 60)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="default: a random one")
    parser.add_argument("--keep-going", action="store_true", help="report every kind of difference, not only the first")
    arguments = parser.parse_args()
    module = importlib.import_module(f"tests.differential.{arguments.peer}.machine")
    print(f"{arguments.peer}, seed {arguments.seed}", flush=True)  # noqa: T201
    with tempfile.TemporaryDirectory() as directory, module.machines(Path(directory)) as new_machines:
        on_difference = traceback.print_exception if arguments.keep_going else None
        totals = run(*new_machines, seed=arguments.seed, seconds=arguments.seconds, on_difference=on_difference)
    print(totals)  # noqa: T201
    sys.exit(1 if totals.differences else 0)


if __name__ == "__main__":
    isolate()
    main()

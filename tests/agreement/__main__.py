"""Run the agreement test for a given time: make agreement ARGS="--seconds 1200"."""

from __future__ import annotations

import argparse
import random
import sys
import traceback

from jepsen_lite.environment import isolate
from tests.agreement.machine import AgreementMachine
from tests.differential.harness import run


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare every view of two linked clusters with the traffic rules.")
    parser.add_argument("--seconds", type=float, default=60, help="start no new round after this time (default: 60)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="default: a random one")
    parser.add_argument("--keep-going", action="store_true", help="report every kind of difference, not only the first")
    arguments = parser.parse_args()
    print(f"seed {arguments.seed}", flush=True)  # noqa: T201
    on_difference = traceback.print_exception if arguments.keep_going else None
    totals = run(AgreementMachine, seed=arguments.seed, seconds=arguments.seconds, on_difference=on_difference)
    print(totals)  # noqa: T201
    sys.exit(bool(totals.differences))


if __name__ == "__main__":
    isolate()
    main()

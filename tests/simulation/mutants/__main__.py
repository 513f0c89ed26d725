"""Entry point of ``make mutants``."""

import sys

from tests.simulation.mutants.runner import main

sys.exit(main())

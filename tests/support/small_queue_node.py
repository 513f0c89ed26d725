"""``artemis-node`` limited to 100 pending proposals instead of 20,000, so that a short test can fill the queue."""

from __future__ import annotations

import sys

from artemis.api.programs.cli.node import main
from artemis.consensus.settings import Limits

PENDING_PROPOSALS = 100

if __name__ == "__main__":
    defaults = Limits.__init__.__kwdefaults__ or {}
    if "pending_proposals" not in defaults:
        sys.exit("Limits has no pending_proposals")
    defaults["pending_proposals"] = PENDING_PROPOSALS
    sys.exit(main())

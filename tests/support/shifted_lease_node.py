"""``artemis-node`` with a planted bug: leases expire ``LEASES_SHIFTED_MS`` after their TTL, or early if negative.

That environment variable replaces ``LEASE_STAMP_ERROR_MS``, the safety margin normally added to each deadline.
"""

from __future__ import annotations

import os
import sys

from artemis.api.programs.cli.node import main
from artemis.leases import table

if __name__ == "__main__":
    if not hasattr(table, "LEASE_STAMP_ERROR_MS"):
        sys.exit("artemis.leases.table has no LEASE_STAMP_ERROR_MS")
    table.LEASE_STAMP_ERROR_MS = int(os.environ["LEASES_SHIFTED_MS"])
    sys.exit(main())

"""``artemis-node`` with a planted fault: every lease ends ``LEASES_SHIFTED_MS`` (environment) after its TTL, early if
negative, instead of after the bound of a stamp's error."""

from __future__ import annotations

import os
import sys

from artemis.api.cli.node import main
from artemis.leases import table

if __name__ == "__main__":
    if not hasattr(table, "LEASE_STAMP_ERROR_MS"):
        sys.exit("artemis.leases.table has no LEASE_STAMP_ERROR_MS")
    table.LEASE_STAMP_ERROR_MS = int(os.environ["LEASES_SHIFTED_MS"])
    sys.exit(main())

"""``artemis-node`` that takes a snapshot every 100 entries and retains 20 trailing entries.

A short run then covers snapshots under load, restarts from a snapshot and chunked snapshot transfers, which would
otherwise need 50,000 entries.
"""

from __future__ import annotations

import sys

from artemis.api.programs.cli.node import main
from artemis.consensus.settings import Limits

SMALL = {"snapshot_log_entries": 100, "snapshot_trailing_entries": 20, "snapshot_chunk_bytes": 4096}

if __name__ == "__main__":
    defaults = Limits.__init__.__kwdefaults__ or {}
    if missing := SMALL.keys() - defaults.keys():
        sys.exit(f"Limits has no {', '.join(sorted(missing))}")
    defaults.update(SMALL)
    sys.exit(main())

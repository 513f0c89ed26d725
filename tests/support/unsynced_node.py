"""``artemis-node`` with a planted bug: it never syncs file contents, so acknowledged writes are not durable.

The durability checkers must detect this bug.
"""

from __future__ import annotations

import sys

from artemis.api.programs.cli.node import main
from artemis.consensus.storage import disk


def skip(descriptor: int) -> None:
    """In place of fdatasync."""


if __name__ == "__main__":
    if not hasattr(disk, "_sync_data"):
        sys.exit("artemis.consensus.storage.disk has no _sync_data")
    disk._sync_data = skip
    sys.exit(main())

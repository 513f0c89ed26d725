"""``artemis-node`` with lower values of the sizes that a test cannot exceed within minutes."""

import sys
from importlib import import_module

LOWERED = {
    "artemis.consensus.storage.journal.SEGMENT_BYTES": 256 * 1024,
}

if __name__ == "__main__":
    from artemis.api.programs.cli.node import main
    from artemis.consensus.storage.journal import Journal

    for path, value in LOWERED.items():
        module, _, name = path.rpartition(".")
        getattr(import_module(module), name)  # fails if the constant is gone
        setattr(import_module(module), name, value)
    # This has copied the constant at import time.
    defaults = Journal.open.__func__.__kwdefaults__
    assert "segment_bytes" in defaults
    defaults["segment_bytes"] = LOWERED["artemis.consensus.storage.journal.SEGMENT_BYTES"]
    sys.exit(main())

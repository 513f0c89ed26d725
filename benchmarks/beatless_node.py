"""``python -m benchmarks.beatless_node``: ``artemis-node`` without the beat, for ``fleet --without-beat``."""

import sys
from math import inf
from unittest.mock import patch

from artemis.api.programs.cli import launcher
from artemis.api.protocols.artemis.registry.routes import RegistryRoutes
from artemis.api.service import pacing

if __name__ == "__main__":
    # No beat then comes early enough for a proposal, and clients are told of none.
    with patch.object(pacing, "LINGER_S", inf), patch.object(RegistryRoutes, "_beat_header", lambda *_: b""):
        sys.exit(launcher.main())

"""Entry point of ``artemis-node``: protects the process from SIGHUP before the slow imports begin."""

import signal
import sys


def main() -> int:
    """Run ``artemis-node``, and defer SIGHUP until the event loop can handle it."""
    if not sys.stderr.isatty():  # in a terminal, SIGHUP is meant to stop the node
        # Blocked, the signal stays pending until the event loop installs its handler. When that handler is removed
        # at shutdown, the signal is ignored again.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    from artemis.api.cli import node

    return node.main()

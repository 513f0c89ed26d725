"""Entry points of ``artemis-node`` and ``artemis``: what must happen before their modules are imported."""

import io
import os
import signal
import sys

from artemis.api.programs.cli.extras import CannotRun, is_unix, require_extra


def main() -> int:
    """Run ``artemis-node``, and handle signals until the event loop can."""
    # Without a handler, a stop during the imports would count as a failure, and process 1 of a container would ignore
    # it. The node has no work to finish yet. SystemExit will not do, because an import's callbacks can swallow it.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))
    if is_unix() and not sys.stderr.isatty():  # in a terminal, SIGHUP is meant to stop the node
        # Blocked, the signal stays pending until the event loop installs its handler. When that handler is removed
        # at shutdown, the signal is ignored again.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
    _exit_without("server", "artemis-node")
    from artemis.api.programs.cli import node

    return node.main()


def run_tools() -> int:
    """Run ``artemis``."""
    _exit_without("cli", "artemis")
    if not is_unix() and isinstance(sys.stdout, io.TextIOWrapper):
        # Windows encodes redirected output in a legacy code page, which lacks most characters that names may have.
        sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors)
    from artemis.api.programs.cli import tools

    return tools.main()


def _exit_without(extra: str, program: str) -> None:
    try:
        require_extra(extra, program)
    except CannotRun as exc:
        raise SystemExit(str(exc)) from None

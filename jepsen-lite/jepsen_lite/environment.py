"""Makes a test run independent of the shell that started it.

Proxies, locale, ``ARTEMIS_SERVERS``, ``CI`` and many other variables change what the tested programs do. A list of
those would never be complete, so only the variables that a run needs are kept.
"""

from __future__ import annotations

import atexit
import os
import re
import resource
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

KEPT = re.compile(
    r"""
    # Where programs, libraries and caches are
    PATH | HOME | USER | LOGNAME | TMPDIR | (DY)?LD_LIBRARY_PATH | XDG_(CACHE|CONFIG|DATA)_HOME | PYTHONPYCACHEPREFIX
    # Toolchains and their package mirrors
    | JAVA_HOME | GO(ROOT|PATH|CACHE|MODCACHE|PROXY|SUMDB|TOOLCHAIN) | (?i:npm_config_.*)
    | (ASDF|CARGO|MAVEN|MISE|NIX|PIP|PYENV|RUSTUP|UV)_.*
    # The test runner
    | PYTEST_(CURRENT_TEST|VERSION|XDIST_.*) | HYPOTHESIS_STORAGE_DIRECTORY | COVERAGE_.* | FOR_DOWNLOADS_.*
    # Tells the harness that it has already restarted itself in a mount namespace
    | JEPSEN_LITE_MOUNT_NAMESPACE
    # Options of single tests
    | AGAINST_CONSUL | (LINCHECK|SIMULATION|SWEEP)_.* | (PROBE|SYNC)_SEEDS | SPRING_DEFAULT_TIMINGS | WINDOWS_PYTHON
    | WINE.*
    """,
    re.VERBOSE,
)
NETWORK_ACCESS = re.compile(r"(?i:.*_proxy)|SSL_CERT_(FILE|DIR)|.*_CA_(BUNDLE|CERTS)|NETRC")
"""Variables that only package managers need. They get the prefix ``FOR_DOWNLOADS``, so that nothing else reads them."""
FOR_DOWNLOADS = "FOR_DOWNLOADS_"
FIXED = {
    "LANG": "en_US.UTF-8" if sys.platform == "darwin" else "C.UTF-8",
    "TZ": "UTC",
}
OPEN_FILES = 10_240
"""The largest soft limit that macOS always accepts."""


def isolate() -> None:
    """Reset the variables, umask, open-file limit and signals that this process has inherited and would pass on."""
    for name in list(os.environ):
        if not KEPT.fullmatch(name):
            value = os.environ.pop(name)
            if NETWORK_ACCESS.fullmatch(name):
                os.environ[FOR_DOWNLOADS + name] = value
    os.environ.update(FIXED)
    _hide_contexts()
    time.tzset()
    os.umask(0o022)

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), hard))

    # nohup and background jobs ignore these. With a handler this process still does, but its children do not.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


def _hide_contexts() -> None:
    """Keep commands from using the user's default context. Package managers still find their own settings."""
    directory = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))
    if os.path.exists(directory / "artemis"):
        substitute = Path(tempfile.mkdtemp(prefix="artemis-config-"))
        atexit.register(shutil.rmtree, substitute, ignore_errors=True)
        for each in directory.iterdir():
            if each.name != "artemis":
                (substitute / each.name).symlink_to(each.absolute())
        os.environ["XDG_CONFIG_HOME"] = str(substitute)


def download_environment() -> dict[str, str]:
    """Return the environment for a package manager, which includes the caller's proxies and certificate authorities."""
    return {name.removeprefix(FOR_DOWNLOADS): value for name, value in os.environ.items()}

"""A real PostgreSQL server on loopback."""

import os
import shutil
import signal
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from jepsen_lite.cluster import HOST

USER = "nobody" if os.geteuid() == 0 else None
"""PostgreSQL refuses to run as root."""


def find_program(name):
    """Find a PostgreSQL program, also in ``/usr/lib/postgresql``, which Debian does not put on ``PATH``."""
    return shutil.which(name) or max(map(str, Path("/usr/lib/postgresql").glob(f"*/bin/{name}")), default=None)


@contextmanager
def database_directory():
    """Yield an initialized data directory. It is outside pytest's temporary directory, which ``USER`` cannot enter."""
    with tempfile.TemporaryDirectory(prefix="artemis-postgres-") as directory:
        if USER:
            shutil.chown(directory, USER)
        command = [find_program("initdb"), "--no-sync", "--no-locale", "--auth=reject", directory]
        subprocess.run(command, user=USER, cwd=directory, check=True, stdout=subprocess.DEVNULL, timeout=120)
        yield directory


@contextmanager
def postgres(directory, port):
    command = [find_program("postgres"), "-D", directory, "-h", HOST, "-p", str(port), "-k", "", "-F"]
    with subprocess.Popen(command, user=USER, cwd=directory) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)  # "fast shutdown"

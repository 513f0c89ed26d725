"""Files without a name, for memory that processes share and for secrets that a library reads only from a path."""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress

MEMORY_DIRECTORY = "/dev/shm"
"""A tmpfs that is writable even in a container with a read-only root."""


def create_anonymous_file(label: str) -> int:
    """Return the descriptor of an empty file that disappears with its last descriptor. Raises ``OSError``."""
    # A Python that was built for a C library from before 2018 lacks the function, and a sandbox may deny the call.
    with suppress(AttributeError, OSError):
        return os.memfd_create(label)
    with suppress(OSError), tempfile.TemporaryFile(prefix=label, dir=MEMORY_DIRECTORY) as file:
        return os.dup(file.fileno())
    with tempfile.TemporaryFile(prefix=label) as file:
        return os.dup(file.fileno())

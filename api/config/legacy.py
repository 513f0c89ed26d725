"""Lets a node that was set up with version 0.1.0 keep its configuration.

That version had no ``access`` setting: a ``secret_file`` was enough to listen beyond loopback. Such a node runs as with
``access = "warn"`` until the operator sets ``access``. The exception is tied to the data directory, so that deleting
the ``access`` line of any other node fails instead of opening the registry to everyone.
"""

from __future__ import annotations

import os
from pathlib import Path

from artemis.api.config.settings import Config

MARKER_FILE = "legacy-access"
TOKEN_FILE = "admin-token"
"""Written at each start by versions after 0.1.0. If it exists, the exception applies only with ``MARKER_FILE``."""
ACCESS_WARNING = (
    'access is not set and data_dir comes from version 0.1.0, so this node runs as with access = "warn";'
    " set access to warn or enforce"
)


def qualifies(config: Config) -> bool:
    """Whether a configuration without ``access`` gets ``warn`` instead of an error."""
    if config.listen.is_loopback or config.insecure or not config.secret_file:
        return False
    try:
        names = os.listdir(config.data_dir)
    except OSError:
        return False
    return any(name.startswith("journal-") for name in names) and (TOKEN_FILE not in names or MARKER_FILE in names)


def exclude(data_dir: Path) -> None:
    """Mark a restored data directory, so that it is not mistaken for one from version 0.1.0. Raises ``OSError``."""
    (data_dir / TOKEN_FILE).touch(0o600)


def record(data_dir: Path, *, in_use: bool) -> None:
    """Remember for the next start whether the exception is still in use. Raises ``OSError``."""
    marker = data_dir / MARKER_FILE
    if not in_use:
        marker.unlink(missing_ok=True)
    elif not marker.exists():
        marker.write_text(ACCESS_WARNING + "\n", encoding="utf-8")

"""Reads the environment variables whose values the client uses as they are."""

from __future__ import annotations

import logging
import os

from artemis.common.text_files import env_file_warning

logger = logging.getLogger("artemis.client")

_logged: set[str] = set()


def read_variable(name: str) -> str | None:
    """Return an environment variable, or None. Logs a warning if its value looks malformed (``warn_about``)."""
    value = os.environ.get(name)
    warn_about(name, value or "")
    return value


def warn_about(name: str, value: str) -> None:
    """Log a warning, once in each process, if the value of a variable has a carriage return or literal quotes."""
    warning = env_file_warning(name, value)
    if warning is not None and warning not in _logged:
        _logged.add(warning)
        logger.warning("%s", warning)

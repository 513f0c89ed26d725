"""Checks for the undocumented parts of Gunicorn and uvicorn that the adapters use, which any release may remove.

An adapter checks everything that a feature needs before it applies the feature's first patch. If a part is missing,
the server runs without that feature, and each affected process logs one warning.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator
from operator import attrgetter
from types import FrameType

logger = logging.getLogger("artemis.client")

UVICORN_SERVER = "uvicorn's Server"
GUNICORN_ARBITER = "Gunicorn's arbiter"
GUNICORN_WORKER = "Gunicorn's worker"

_reported: set[tuple[str, str]] = set()
"""The problems and consequences that this process has logged. Several adapters may run in one server."""


def has_internals(owner: object, label: str, *paths: str, otherwise: str) -> bool:
    """Return whether ``owner`` has all attributes in ``paths``, which may be dotted. If not, log a warning.

    The warning calls the owner ``label``, and gives ``otherwise`` as the consequence.
    """
    missing = [path for path in paths if not has_path(owner, path)]
    if missing:
        warn_unsupported(f"{label} has no {', '.join(missing)}", otherwise)
    return not missing


def has_path(owner: object, path: str) -> bool:
    """Like ``hasattr``, for a dotted path such as ``config.load``."""
    try:
        attrgetter(path)(owner)
    except AttributeError:
        return False
    return True


def warn_unsupported(problem: str, consequence: str) -> None:
    if (problem, consequence) not in _reported:
        _reported.add((problem, consequence))
        logger.warning("%s, so %s; upgrade artemis-registry, or use an earlier server version", problem, consequence)


def has_warned_about(label: str) -> bool:
    """Whether this process has logged a problem of the object called ``label``."""
    return any(problem.startswith(label) for problem, _ in _reported)


def calling_frames() -> Iterator[FrameType]:
    """Yield the frames of the call stack, from the innermost to the outermost."""
    frame = inspect.currentframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def is_called_by(package: str) -> bool:
    """Whether the call stack has a function from a module of ``package``."""
    return any(str(frame.f_globals.get("__name__")).startswith(f"{package}.") for frame in calling_frames())

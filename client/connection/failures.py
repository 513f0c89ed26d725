"""Logs the failures of a background task, which has no caller to raise them to. No IO but the log."""

from __future__ import annotations

import logging
from collections.abc import Callable

from artemis.client.errors import Refused
from artemis.errors import ArtemisError, Unavailable

logger = logging.getLogger("artemis.client")

LASTING_S = 10.0
"""Unavailability is worth a warning after this long. An election or the loss of one node takes less."""


class FailureLog:
    """Warns once of each cause of failure, and again only after the task has worked in between.

    A refusal or an unexpected exception does not go away by itself, so it is logged at once. An outage of the whole
    registry is left out, because the client logs it once for all calls.
    """

    def __init__(self, what: str, clock: Callable[[], float], is_in_outage: Callable[[], bool]) -> None:
        """``what`` names the task in messages, such as ``the watch of the keys 'config/'``."""
        self._what = what
        self._clock = clock
        self._is_in_outage = is_in_outage
        self._unavailable_since: float | None = None
        self._logged_causes: set[object] = set()

    def succeeded(self) -> None:
        """Record that the task has made progress."""
        if self._logged_causes:
            logger.warning("%s works again", self._what)
            self._logged_causes.clear()
        self._unavailable_since = None

    def failed(self, error: BaseException) -> None:
        """Record a failure after which the task tries again."""
        cause = error.code if isinstance(error, Refused) else type(error)
        if cause in self._logged_causes or (isinstance(error, Unavailable) and not self._is_lasting()):
            logger.debug("%s has failed: %s", self._what, error)
            return
        self._logged_causes.add(cause)
        if isinstance(error, ArtemisError):
            logger.warning("%s fails, and the client keeps trying: %s", self._what, error)
        else:
            logger.error("unexpected error in %s; the client keeps trying: %r", self._what, error, exc_info=error)

    def _is_lasting(self) -> bool:
        now = self._clock()
        if self._unavailable_since is None or self._is_in_outage():
            self._unavailable_since = now
        return now - self._unavailable_since >= LASTING_S

"""Collects warnings while a registration is decoded.

This module does not depend on the HTTP layer, because the bridge also decodes registrations, outside any request.
"""

from __future__ import annotations

from collections.abc import Iterator

from artemis.api.service.registration.input_warnings import InputWarning, WarningReason

IGNORED = "It was ignored."


class WarningList:
    """Collects what a decoder has adjusted or ignored."""

    def __init__(self) -> None:
        self._warnings: list[InputWarning] = []

    def __iter__(self) -> Iterator[InputWarning]:
        return iter(self._warnings)

    def add(self, text: str, reason: WarningReason = "adjusted") -> None:
        self._warnings.append(InputWarning(reason, text))

    def clamped(self, name: str, value: int, least: int, most: int, unit: str = "") -> int:
        """Move ``value`` into a range, with a warning if it is outside."""
        within = min(max(value, least), most)
        if within != value:
            self.add(f"{name}: must be {least} to {most}{unit}. It counts as {within}{unit}.")
        return within

    def reject(self, message: str, consequence: str = IGNORED, reason: WarningReason = "invalid-value") -> None:
        """Add a warning about an invalid value, with what the decoder does instead."""
        self.add(f"{message}. {consequence}", reason)

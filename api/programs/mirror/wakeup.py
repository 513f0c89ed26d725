"""Wakes a reconciliation loop when something has changed."""

from __future__ import annotations

import asyncio
from contextlib import suppress

DEBOUNCE_S = 0.05
"""Delay after a change, so that a burst of events takes one pass."""


class Wakeup(asyncio.Event):
    """An event that one loop waits for between its passes."""

    async def pause(self, timeout_s: float) -> None:
        """Return soon after ``set``, or after ``timeout_s`` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.wait()
        await asyncio.sleep(DEBOUNCE_S)
        self.clear()

"""Lets timers fire together, at multiples of an interval on the event loop's clock.

After a sleep, code runs with cold caches. So a wake-up costs more than the work of most periodic jobs.
"""

from __future__ import annotations

import asyncio
from math import ceil


def on_grid(time: float, grid_s: float) -> float:
    """Round a time of the event loop up to a multiple of ``grid_s``."""
    return ceil(time / grid_s) * grid_s


def periodic_delay(interval_s: float) -> float:
    """The seconds until a job that runs every ``interval_s`` is due again: the multiple nearest to one interval on."""
    now = asyncio.get_running_loop().time()
    return on_grid(now + interval_s / 2, interval_s) - now

"""Notices when Consul is restored from a snapshot.

A restore keeps the servers, and the indexes pass their former values with the next write. So two reads cannot tell it
from a deletion of everything that the snapshot lacks. But a restore ends all blocking queries, including one that waits
for an index that Consul never reaches.
"""

from __future__ import annotations

import asyncio
import time

from artemis.api.programs.bridge.adapter import SourceError
from artemis.api.programs.bridge.consul.catalog import ONLY_THE_INDEX
from artemis.api.programs.bridge.http import TIMEOUT_S, Http
from artemis.api.programs.mirror.backoff import Backoff

WAIT_S = 10.0
UNREACHABLE_INDEX = 2**63


class _EndedEarly(Exception):
    """Consul has ended a query before its wait was over."""


class RestoreWatch:
    """Keeps blocking queries open while ``run`` runs."""

    def __init__(self, http: Http) -> None:
        self._http = http
        self.count = 0
        """How often Consul has ended a query early. A server that shuts down does that too."""
        self.period: object | None = None
        """A marker that keeps its identity while there is no restore and no gap in watching. None during a gap."""

    async def run(self) -> None:
        """Watch until cancelled."""
        backoff = Backoff(0.1, 2.0)
        while True:
            pause_s = 0.0
            self.period = object()
            try:
                # Consul adds jitter to each wait, during which a restore looks like a normal timeout. The queries
                # overlap, so that another one still ends early.
                async with asyncio.TaskGroup() as queries:
                    while True:
                        queries.create_task(self._block())
                        await asyncio.sleep(WAIT_S / 2)
                        backoff.reset()
            except* (SourceError, _EndedEarly) as errors:  # the bridge's regular polls report an outage
                pause_s = max(getattr(each, "retry_after_s", 0.0) for each in errors.exceptions)
            finally:
                self.period = None
            await backoff.sleep(pause_s)

    async def _block(self) -> None:
        params = {**ONLY_THE_INDEX, "index": str(UNREACHABLE_INDEX), "wait": f"{WAIT_S:g}s"}
        started = time.monotonic()
        await self._http.request("GET", "/v1/catalog/nodes", params=params, timeout_s=WAIT_S + TIMEOUT_S)
        if time.monotonic() - started < WAIT_S * 0.9:
            self.count += 1
            self.period = None
            raise _EndedEarly

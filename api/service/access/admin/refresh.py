"""Keeps the replicated keys of the issuers current.

The leader fetches them regularly. A member that receives a JWT which no stored key has signed fetches them itself, at a
bounded rate, so that the request can wait for the result. A failed fetch changes nothing: the stored keys stay in use.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from math import inf
from typing import Final

from artemis.access.issuers import Issuer, KeySource, SetIssuerKeys
from artemis.api.load.grid import periodic_delay
from artemis.api.load.processes import CALL_S, Processes
from artemis.api.service.access.admin.provider import FetchError, fetch_keys
from artemis.api.service.access.unknown_keys import FetchCounts
from artemis.api.service.replicated_registry import JOB_EXTENSION_MS_MAX, ReplicatedRegistry
from artemis.errors import Unavailable
from artemis.outcomes import Stored

logger = logging.getLogger(__name__)

FETCH_TIMEOUT_S: Final = 10.0
REFRESH_S = 60.0
"""How often the leader fetches the keys, and so how long a withdrawn key stays valid."""
DEMAND_INTERVAL_S = 10.0
"""JWTs with unknown keys cause one fetch in this time on each member, after a burst of ``DEMAND_BURST``."""
DEMAND_BURST: Final = 3
POLL_S = 1.0


@dataclass(slots=True)
class _Progress:
    """The fetches of one issuer by this member. Times are those of the event loop."""

    started_at: float = -inf
    next_demand_at: float = -inf
    task: asyncio.Task[None] | None = None
    failure: str | None = None
    failed_version: int = 0
    ended: int = 0
    """The number of finished fetches, including those that failed at the provider, but not those that failed to
    commit."""


class KeyRefresher:
    """Fetches and commits the keys of issuers. With workers, the consensus process does that for the whole node."""

    def __init__(self, node: ReplicatedRegistry, processes: Processes) -> None:
        self._node = node
        self._progress: dict[str, _Progress] = {}
        """By the name of the issuer."""
        self._requests: dict[str, asyncio.Future[FetchCounts | None]] = {}
        """The pending on-demand fetch for each issuer URL, which all requests of this process share."""
        self._demand_in_consensus = processes.in_consensus("refresh-keys", self._on_demand, FETCH_TIMEOUT_S + CALL_S)

    def request(self, url: str) -> asyncio.Future[FetchCounts | None]:
        """Fetch the keys of the issuers with this URL, if the rate allows it. The future ends with the attempt."""
        if url not in self._requests:
            self._requests[url] = asyncio.ensure_future(self._call_consensus(url))
        return self._requests[url]

    def failures(self) -> dict[str, str]:
        """Why this member's last fetch failed, by the name of the issuer."""
        found = {}
        for issuer in self._node.registry.issuers.by_name.values():
            progress = self._progress.get(issuer.name)
            if progress is not None and progress.failure is not None and progress.failed_version == issuer.version:
                found[issuer.name] = progress.failure
        return found

    async def run(self) -> None:
        """Fetch periodically while this node is the leader, and retry failed fetches on any node, until cancelled."""
        clock = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(periodic_delay(POLL_S))
            issuers = self._node.registry.issuers.by_name
            self._progress = {name: each for name, each in self._progress.items() if name in issuers}
            for issuer in issuers.values():
                status = self._node.serving_status()
                progress = self._progress.setdefault(issuer.name, _Progress())
                if progress.failure is not None:
                    interval_s = DEMAND_INTERVAL_S
                elif status.leader_id == status.node_id:
                    interval_s = REFRESH_S
                else:
                    continue
                if status.ready and clock() >= progress.started_at + interval_s:
                    self._start(issuer, progress)

    async def _call_consensus(self, url: str) -> FetchCounts | None:
        try:
            return await self._demand_in_consensus(url)
        except Unavailable as exc:
            logger.debug("the keys of %s were not refreshed: %s", url, exc)
            return None
        finally:
            del self._requests[url]

    async def _on_demand(self, url: str) -> FetchCounts:
        now = asyncio.get_running_loop().time()
        tasks, followed = [], []
        for issuer in self._node.registry.issuers.by_name.values():
            if issuer.url != url or issuer.source is None:
                continue
            progress = self._progress.setdefault(issuer.name, _Progress())
            followed.append(progress)
            if progress.task is None and now >= progress.next_demand_at:
                unused_since = max(progress.next_demand_at, now - (DEMAND_BURST - 1) * DEMAND_INTERVAL_S)
                progress.next_demand_at = unused_since + DEMAND_INTERVAL_S
                self._start(issuer, progress)
            if progress.task is not None:
                tasks.append(progress.task)
        before = min([each.ended for each in followed], default=0)
        if tasks:
            await asyncio.wait(tasks)
        return before, min([each.ended for each in followed], default=0)

    def _start(self, issuer: Issuer, progress: _Progress) -> None:
        if issuer.source is not None and progress.task is None:
            progress.started_at = asyncio.get_running_loop().time()
            progress.task = asyncio.ensure_future(self._refresh(issuer, issuer.source, progress))

    async def _refresh(self, issuer: Issuer, source: KeySource, progress: _Progress) -> None:
        try:
            _, keys = await fetch_keys(issuer.url, source, FETCH_TIMEOUT_S)
            if keys != issuer.keys:
                command = SetIssuerKeys(issuer.name, issuer.version, keys)
                outcome = await self._node.propose(command, timeout_ms=2_000, extension_ms_max=JOB_EXTENSION_MS_MAX)
                if isinstance(outcome, Stored):
                    logger.info("the signing keys of the issuer %s have changed; it has %d", issuer.name, len(keys))
            progress.failure = None
            progress.ended += 1
        except (FetchError, Unavailable) as exc:
            if progress.failure is None:
                logger.warning("the keys of the issuer %s cannot be refreshed, and stay in use: %s", issuer.name, exc)
            progress.failure = str(exc)
            progress.failed_version = issuer.version
            # Do not count a failed commit: the fetched keys were not stored, so a JWT's key may still be among them.
            progress.ended += isinstance(exc, FetchError)
        finally:
            progress.task = None

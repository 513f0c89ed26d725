"""Reports expired JWTs and rotated secrets that clients still send to any process of a node, as health findings."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from artemis.api.load.processes import Processes
from artemis.api.service.access.admin.findings import expired_jwt_findings, former_secret_findings
from artemis.api.service.access.outdated_credentials import OutdatedCredentials, OutdatedUse
from artemis.api.service.clock import WallClock
from artemis.api.service.findings import HealthFinding
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable

COLLECT_S: Final = 5.0


class CredentialMonitor:
    """Polls the worker processes. Runs in the consensus process, which shares the resulting findings with them."""

    def __init__(
        self, node: ReplicatedRegistry, outdated: OutdatedCredentials, clock: WallClock, processes: Processes
    ) -> None:
        self._node = node
        self._outdated = outdated
        self._clock = clock
        self._of_all = processes.in_all("outdated credentials", self._of_process)
        self._of_workers: list[OutdatedUse] = []

    def findings(self) -> Iterator[HealthFinding]:
        if uses := self._of_process() + self._of_workers:
            node_id = self._node.serving_status().node_id
            yield from expired_jwt_findings([each for each in uses if each.kind == "jwt"], node_id)
            secrets = [each for each in uses if each.kind == "secret"]
            yield from former_secret_findings(secrets, self._clock.now_ms(), node_id)

    async def run(self) -> None:
        """Ask the workers regularly, until cancelled."""
        while True:
            await asyncio.sleep(COLLECT_S)
            with suppress(Unavailable):
                self._of_workers = [use for uses in (await self._of_all())[1:] for use in uses]

    def _of_process(self) -> list[OutdatedUse]:
        return self._outdated.uses(self._clock.now_ms())

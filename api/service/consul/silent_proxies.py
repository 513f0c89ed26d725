"""Reports the trusted proxies that pass on agent registrations without ``X-Forwarded-For``.

All hosts behind such a proxy count as one agent. They replace each other's ids, and a client such as Nomad deregisters
what the others have registered.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from artemis.api.load.processes import Processes
from artemis.api.service.clock import WallClock
from artemis.api.service.findings import HealthFinding
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable

FINDING_MS: Final = 10 * 60_000
"""How long the finding lasts after the last such registration."""
PROXIES_MAX: Final = 10
"""The finding names this many proxies, the latest ones."""
CALL_S: Final = 1.0


class SilentProxies:
    """Keeps the proxies in the consensus process, which shares its findings with the workers."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock, processes: Processes) -> None:
        self._node = node
        self._clock = clock
        self._seen_at_ms: dict[str, int] = {}
        """By address, the latest last."""
        self._note_in_consensus = processes.in_consensus("silent proxy", self._note, CALL_S)

    async def note(self, address: str) -> None:
        """Record that a registration without the header has come from this trusted proxy."""
        with suppress(Unavailable):  # the registration has succeeded, and its response has a warning too
            await self._note_in_consensus(address)

    def findings(self) -> Iterator[HealthFinding]:
        now_ms = self._clock.now_ms()
        # The absolute value, so that a clock that is set back cannot prolong the finding for hours.
        if recent := [address for address, at_ms in self._seen_at_ms.items() if abs(now_ms - at_ms) < FINDING_MS]:
            text = (
                f"Consul registrations came without X-Forwarded-For from {', '.join(sorted(recent))} in"
                " consul_trusted_proxies, so all hosts behind it count as one, and may replace or deregister each"
                " other's services; have the proxy send that header"
            )
            yield HealthFinding("proxy-hides-hosts", "warning", text, self._node.serving_status().node_id)

    async def _note(self, address: str) -> None:
        self._seen_at_ms.pop(address, None)
        self._seen_at_ms[address] = self._clock.now_ms()
        if len(self._seen_at_ms) > PROXIES_MAX:
            del self._seen_at_ms[next(iter(self._seen_at_ms))]

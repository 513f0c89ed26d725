"""The finding ``service-lost``: which losses a status shows, the complete list, and dismissing them.

A service is lost when it has no listed instance left for one of the causes in ``_DESCRIPTIONS``. Interrupted services
(``artemis.outages.interruptions``) have no finding, but are listed and dismissed in the same way.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from heapq import nsmallest
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import counted, shown
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.findings import HealthFinding
from artemis.api.service.outages.listing import OutageList
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.api.service.sorting import Cursor, first_rows
from artemis.api.service.teams.usage import owner_of
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.model import DEADLINE_MS_MAX, canonical
from artemis.outages.interruptions import Interruption, InterruptionCause
from artemis.outages.losses import DismissLosses, LossCause, ServiceLoss
from artemis.outcomes import Reported
from artemis.registry import Registry
from artemis.teams.model import NO_TEAM

LOST_SERVICES_MAX = 50
"""The status report shows this many of the longest-lived lost services, plus as many of the most recently lost."""
DISMISSALS_MAX = 100
"""The most services in one command."""

_SAFE_IN_SHELL = re.compile(r"\w[\w.:/-]{0,99}", re.ASCII)
_DESCRIPTIONS: dict[LossCause, str] = {
    "expired": "has no instances: the last one expired",
    "check-removed": "has no instances: the last one was removed by a failing check",
    "checks-expired": "has no listed instances: the TTL checks of all of them have expired",
}


class LostService(Struct):
    """A lost service, with the key of the instance that it lost last. The ids are in lower case."""

    region_id: str
    service_id: str
    instance_id: str
    because: Annotated[
        Literal[LossCause, InterruptionCause], Meta(description="`crashed` occurs only among interrupted services.")
    ]
    at: Annotated[int, Meta(description="Milliseconds since 1970.")]
    lifetime_ms: Annotated[int, Meta(description="From the service's first registration until it was last seen alive.")]
    peak_instances: int
    team: Annotated[str, Meta(description="The team that owns it.")] | UnsetType = UNSET


def featured(losses: Sequence[ServiceLoss]) -> list[ServiceLoss]:
    """Choose the losses that the status report shows. ``losses`` has all of them, the oldest first."""
    established = nsmallest(LOST_SERVICES_MAX, losses, key=ServiceLoss.rank)
    chosen = {loss.key for loss in established}
    latest = [loss for loss in reversed(losses[-2 * LOST_SERVICES_MAX :]) if loss.key not in chosen]
    return established + latest[:LOST_SERVICES_MAX]


def service_findings(registry: Registry, now_ms: int, scope: ServiceScope | None = None) -> Iterator[HealthFinding]:
    """Yield a finding for each of the ``featured`` losses, and findings about losses that are omitted or dropped."""
    losses = registry.losses.current(now_ms, registry)
    if scope is not None:
        losses = [loss for loss in losses if scope.covers(loss.key.service_id)]
    listed = featured(losses)
    for loss in listed:
        service_id = loss.key.service_id
        argument = service_id if _SAFE_IN_SHELL.fullmatch(service_id) else "SERVICE"
        text = f"service {shown(service_id)} {_DESCRIPTIONS[loss.because]}"
        text += f"; if that is expected, run 'artemis dismiss {argument}'"
        yield HealthFinding("service-lost", "error", text, service=service_id)
    if more := len(losses) - len(listed):
        text = f"{counted(more, 'more service')} lost all instances; 'artemis lost' lists them"
        yield HealthFinding("more-services-lost", "error", text)
    if registry.losses.has_dropped(now_ms, registry) or registry.interruptions.has_dropped(now_ms, registry):
        text = "too many services were lost, so the shortest-lived ones are not reported; see 'artemis history'"
        yield HealthFinding("losses-dropped", "warning", text)


class LossService:
    """Lists lost services, and dismisses outages."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer, clock: WallClock, outages: OutageList) -> None:
        self._node = node
        self._outages = outages
        self._authorizer = authorizer
        self._clock = clock

    def current(self) -> list[ServiceLoss]:
        """All reported losses, the oldest first."""
        registry = self._node.registry
        return registry.losses.current(self._clock.now_ms(), registry)

    def interruptions(self) -> list[Interruption]:
        """All reported interruptions, the oldest first."""
        registry = self._node.registry
        return registry.interruptions.current(self._clock.now_ms(), registry)

    async def page(
        self,
        text: str,
        service_id: str,
        after: Cursor,
        limit: int,
        scope: ServiceScope | None,
        team: str = "",
        *,
        interrupted: bool = False,
    ) -> tuple[list[LostService], Cursor | None]:
        """One page of the lost services whose id contains ``text``, longest-lived first, and the next cursor.

        ``service_id``, ``team``: if not empty, only this service, or those of this team. All strings are canonical.
        ``interrupted``: list the interrupted services instead.
        """
        registry = self._node.registry
        rows: Sequence[ServiceLoss | Interruption] = self.interruptions() if interrupted else self.current()

        def cursor_of(loss: ServiceLoss | Interruption) -> Cursor | None:
            name = loss.key.service_id
            if text not in name or service_id not in ("", name) or not may_read(scope, name):
                return None
            if team and owner_of(registry, name) != team:
                return None
            # Cursors compare as text, so the numbers must be positive and equally long.
            return *[f"{number + DEADLINE_MS_MAX:020}" for number in loss.rank()], name

        found = await first_rows([rows], cursor_of, after, limit + 1, descending=False)
        following = found[limit - 1][0] if len(found) > limit else None
        return [_row(loss, owner_of(registry, loss.key.service_id)) for _, loss in found[:limit]], following

    async def dismiss(self, call: CallContext, service_ids: Sequence[str]) -> list[str]:
        """Dismiss outages. Returns the ids of the services that had one. Raises ``ArtemisError``."""
        command = DismissLosses(tuple(dict.fromkeys(map(canonical, service_ids))))
        call.describe = lambda: {"services": list(command.service_ids)}
        for service_id in command.service_ids:
            self._authorizer.require_service(call.principal, service_id)
        return await self._commit(call, command, idempotency_key(call.request_id, command))

    async def dismiss_prefix(self, call: CallContext, prefix: str) -> list[str]:
        """Like ``dismiss``, for all services with this prefix that have an outage, and that the caller may read."""
        prefix = canonical(prefix)
        call.describe = lambda: {"prefix": prefix}
        await read_barrier(self._node, call.deadline)
        key = idempotency_key(call.request_id, ("dismiss-prefix", prefix))
        first_attempt = earlier_result(self._node, key)
        wanted, dismissed = await self._with_outage(prefix, self._authorizer.read_scope(call.principal), first_attempt)
        call.describe = lambda: {"prefix": prefix, "services": wanted}
        for service_id in wanted:
            self._authorizer.require_service(call.principal, service_id)
        for start in range(0, len(wanted), DISMISSALS_MAX):
            # Only the first command of the first attempt has the key, which would make any other a mere repetition.
            is_first = start == 0 and first_attempt is None
            command = DismissLosses(tuple(wanted[start : start + DISMISSALS_MAX]))
            try:
                dismissed += await self._commit(call, command, key if is_first else None)
            except Unavailable as exc:
                exc.definite = exc.definite and is_first
                raise
        return dismissed

    async def _with_outage(
        self, prefix: str, scope: ServiceScope | None, since_revision: int | None
    ) -> tuple[list[str], list[str]]:
        """The services whose outage is not dismissed, and those whose outage was dismissed from a revision on."""
        ongoing: dict[str, None] = {}
        dismissed: dict[str, None] = {}
        reported: list[ServiceLoss | Interruption] = [*self.current(), *self.interruptions()]
        async for some in slices(reported):
            names = (each.key.service_id for each in some)
            ongoing |= dict.fromkeys(name for name in names if name.startswith(prefix) and may_read(scope, name))
        # Only the history knows the other ongoing outages.
        async for page in self._outages.ongoing(scope, has_orderly=True):
            for outage in page:
                if not outage.service_id.startswith(prefix):
                    continue
                if (dismissal := outage.notes.dismissal) is None:
                    ongoing[outage.service_id] = None
                elif since_revision is not None and dismissal.revision >= since_revision:
                    dismissed[outage.service_id] = None
        return list(ongoing), [name for name in dismissed if name not in ongoing]

    async def _commit(self, call: CallContext, command: DismissLosses, key: RequestId | None) -> list[str]:
        outcome = await commit(self._node, call, command, Reported, key)
        # Only the history knows the outage of a service that has no instances, and is no longer reported.
        skipped = [command.service_ids[position] for position in outcome.skipped]
        listed = await self._outages.dismissed_at(skipped, outcome.revision) if skipped else set()
        return [each for each in command.service_ids if each in listed or each not in skipped]


def _row(loss: ServiceLoss | Interruption, team: str) -> LostService:
    return LostService(
        region_id=loss.key.region_id,
        service_id=loss.key.service_id,
        instance_id=loss.key.instance_id,
        because=loss.because,
        at=loss.at_ms,
        lifetime_ms=loss.lifetime_s * 1000,
        peak_instances=loss.peak_instances,
        team=UNSET if team == NO_TEAM else team,
    )

"""Lists the elections of service primaries, lets the cluster choose primaries, and moves them.

Instances that elect their primary themselves do so by acquiring a lock (``locks.py``).
"""

from __future__ import annotations

from heapq import nsmallest
from itertools import islice

from artemis.access.scopes import ServiceScope
from artemis.api.common.coordination import limits
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.context import CallContext
from artemis.api.service.coordination.views import PrimaryInfo
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import Slicer
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.retries import idempotency_key
from artemis.coordination.commands import MovePrimary, SetElection
from artemis.model import InstanceKey, canonical
from artemis.outcomes import Coordinated

CANDIDATES_MAX = 10


class PrimaryService:
    """The elections of the cluster. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer) -> None:
        self._node = node
        self._authorizer = authorizer

    async def set_election(self, call: CallContext, service_id: str, *, enabled: bool) -> bool:
        """Start or stop letting the cluster choose the primary. Returns whether that is a change."""
        call.describe = lambda: {"service_id": service_id[: limits.NAME_BYTES_MAX]}
        limits.check_name("service_id", service_id)
        self._authorizer.require_service(call.principal, service_id)
        command = SetElection(canonical(service_id), enabled)
        key = idempotency_key(call.request_id, command)
        return (await commit(self._node, call, command, Coordinated, key)).took_effect

    async def move(self, call: CallContext, service_id: str, to: str | None) -> None:
        """Replace the primary by the instance ``to``, or by the next candidate."""
        most = limits.NAME_BYTES_MAX
        call.describe = lambda: {"service_id": service_id[:most], "to": to and to[:most]}
        limits.check_name("service_id", service_id)
        if to is not None:
            limits.check_name("to", to)
        self._authorizer.require_service(call.principal, service_id)
        command = MovePrimary(canonical(service_id), None if to is None else canonical(to))
        await commit(self._node, call, command, Coordinated, idempotency_key(call.request_id, command))

    def get(self, service_id: str) -> PrimaryInfo | None:
        """The election of a service, or None if it has none."""
        primaries, service_id = self._node.registry.primaries, canonical(service_id)
        election = primaries.elections.get(service_id)
        if election is None:
            return None
        candidates = primaries.candidates(service_id, self._node.registry)
        return PrimaryInfo(
            service_id=service_id,
            kind=election.kind,
            instance_id=None if election.primary is None else self._instance_id(election.primary),
            token=election.token or None,
            since_at=election.since_at_ms if election.token else None,
            candidates=[self._instance_id(key) for key in islice(candidates, CANDIDATES_MAX)],
        )

    async def page(self, after: str, limit: int, scope: ServiceScope | None) -> tuple[list[PrimaryInfo], bool]:
        """The elections by service id, and whether there are more."""
        later = filter(after.__lt__, self._node.registry.primaries.elections)
        service_ids = nsmallest(limit + 1, later if scope is None else filter(scope.covers, later))
        found, slicer = [], Slicer()
        for service_id in service_ids[:limit]:
            if (primary := self.get(service_id)) is not None:
                found.append(primary)
            # Finding the candidates may have read every instance.
            await slicer.spend(CANDIDATES_MAX + len(self._node.registry.whole_service(service_id) or ()))
        return found, len(service_ids) > limit

    def _instance_id(self, key: InstanceKey) -> str:
        """The instance id in the letter case in which it was registered."""
        record = self._node.registry.find(key)
        return key.instance_id if record is None else record.instance.instance_id

"""Registration and unregistration requests, and their conflicts with other processes (see ``sharing``)."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from artemis.client.connection.connection import Connection
from artemis.client.connection.responses import FailedInstance, decode_versions
from artemis.client.connection.wire import UNCONDITIONAL, Precondition, WriteItem, from_wire
from artemis.client.errors import Refused
from artemis.client.registration.calls import RegistrationCalls, describe
from artemis.client.registration.leases import (
    BEAT_HEADER,
    Beat,
    HeartbeatBatch,
    HeartbeatScheduler,
    Lease,
    is_too_large,
    match_failures,
)
from artemis.client.registration.sharing import RELEASE_TTL_MS_MIN, StoredRegistration, WorkerDetector, decode_renewals
from artemis.client.results import WatchChanges
from artemis.errors import ArtemisError, Unavailable
from artemis.model import key_of

logger = logging.getLogger("artemis.client")


class Registrar:
    """Writes registrations, and resolves conflicts with other processes that register the same instance.

    A process at the same address is a *worker*, and shares the registration. A process at another address is a
    *successor*, and replaces it. A worker that exits *releases* a shared registration: it halves the TTL, so that the
    instance expires unless another worker renews it.
    """

    def __init__(self, connection: Connection, calls: RegistrationCalls, scheduler: HeartbeatScheduler) -> None:
        self._connection = connection
        self._runtime = connection.runtime
        self._clock = connection.runtime.clock
        self._calls = calls
        self._scheduler = scheduler
        self._nodes_report_renewals = False
        """Whether nodes report renewal times in heartbeat responses, judging by the last heartbeat that asked."""

    async def write_registrations(
        self, leases: Sequence[Lease], expected: Precondition = UNCONDITIONAL, budget_s: float | None = None
    ) -> tuple[Sequence[FailedInstance], float]:
        """Register ``leases``. Return the rejected instances and the earliest time at which the write can have applied.

        An unconditional registration is first sent with the condition that no other process has the instance. A
        conflict then reveals the other process, even if both start at the same moment. After a conflict the
        registration is resent without the condition, unless a successor has replaced the lease.
        """
        deadline = self._clock() + (budget_s or self._connection.factory.policy.budget_s)
        interrupt = None if budget_s is None else self._runtime.stopping

        async def send(
            subset: Sequence[Lease], conditions: Iterable[Precondition]
        ) -> tuple[Sequence[FailedInstance], float]:
            items = [
                (each.instance, each.ttl_ms, condition, each.checks)
                for each, condition in zip(subset, conditions, strict=True)
            ]
            call = self._calls.register(items, f"registration of {describe(subset)}", budget_s, subset)
            result = await self._connection.call(call, interrupt)
            rejected = match_failures(result.failed, subset)
            registered = [lease for lease in subset if lease not in rejected]
            for lease, version in zip(registered, decode_versions(result.response, len(registered)), strict=True):
                lease.version, lease.was_registered = version, True
                lease.replaces = None
            return [replace(failure, definite=call.definite) for failure in result.failed], call.applied_not_before

        if expected != UNCONDITIONAL:
            return await send(leases, [expected])
        failed, started_at = await send(leases, [self._first_condition(lease) for lease in leases])
        if not any(failure.is_conflict for failure in failed):
            return failed, started_at
        occupied = {lease: failure for lease, failure in match_failures(failed, leases).items() if failure.is_replaced}
        superseded: dict[Lease, FailedInstance] = {}
        for lease, stored in (await self._try_read_stored(occupied, (self._clock() + deadline) / 2)).items():
            if stored.has_address_of(lease.instance):
                lease.note_worker()
            elif lease.was_registered:
                superseded[lease] = occupied[lease]
        # Accepted leases are sent again too: the response to a partly rejected request has no versions.
        rest = [lease for lease in leases if lease not in superseded]
        if not rest:
            return failed, started_at
        try:
            failed, started_at = await send(rest, [UNCONDITIONAL] * len(rest))
        except ArtemisError as exc:
            if len(failed) < len(leases):
                exc.definite = False  # the first request registered some
            raise
        return [*failed, *superseded.values()], started_at

    async def write_permanent(self, lease: Lease, expected: Precondition) -> None:
        """Register a permanent instance. It replaces this client's lease of the same instance, if there is one."""
        item = lease.instance, lease.ttl_ms, expected, lease.checks
        call = self._calls.register([item], f"registration of {describe([lease])}")
        result = await self._connection.call(call)
        for failure in result.failed:
            raise replace(failure, definite=call.definite).to_error()
        (lease.version,) = decode_versions(result.response, 1)
        lease.state, lease.last_renewed, lease.was_registered = "active", call.applied_not_before, True
        with self._runtime.lock:
            if (former := self._scheduler.predecessor(lease)) is not None:
                self._scheduler.close(former)

    def _first_condition(self, lease: Lease) -> Precondition:
        """The condition that holds unless another process has registered the instance of ``lease``."""
        if lease.shared and not (lease.is_bound_to_address and lease.was_registered):
            return UNCONDITIONAL
        with self._runtime.lock:
            own = self._scheduler.predecessor(lease)
        if own is None or own.version is None or own.state == "lost":
            return Precondition(epoch=0)
        if own.instance.url == lease.instance.url:
            lease.workers = own.workers
        return Precondition(epoch=own.version.epoch)

    async def write_heartbeat(self, batch: HeartbeatBatch) -> tuple[Sequence[FailedInstance], float]:
        """Send ``batch``, and note whether other workers renew its leases. Returns like ``write_registrations``."""
        if not self._nodes_report_renewals:
            await self.observe_workers(batch.leases, WorkerDetector.observe)
        call = self._calls.heartbeat(batch)
        result = await self._connection.call(call, self._runtime.stopping)
        if batch.kind == "renew":
            self._scheduler.beat = Beat.parse(result.response.headers.get(BEAT_HEADER, ""), call.attempt_started_at)
        if batch.kind == "renew" and any(lease.workers is not None for lease in batch.leases):
            renewals = decode_renewals(result.response, len(batch.leases))
            self._nodes_report_renewals = renewals is not None
            if renewals is None:
                await self.observe_workers(batch.leases, WorkerDetector.set_baseline)
            for lease, renewal in zip(batch.leases, renewals or (), strict=False):
                if renewal is not None and (workers := lease.workers) is not None:
                    workers.observe(renewal[0], call.applied_not_before)
                    workers.set_baseline(renewal[1], self._clock())
                    if workers.is_done:
                        lease.workers = None
        return result.failed, call.applied_not_before

    async def resolve_conflicts(
        self, batch: HeartbeatBatch, failed: Sequence[FailedInstance]
    ) -> tuple[Sequence[FailedInstance], dict[Lease, StoredRegistration]]:
        """Find out whose registrations the renewals in ``batch`` conflicted with.

        Returns the failures, corrected by what was read, and the registrations that belong to other workers.
        """
        failures = match_failures(failed, batch.leases)
        conflicts = [lease for lease, failure in failures.items() if failure.is_replaced and not lease.conditional]
        if batch.kind != "renew" or not conflicts:
            return failed, {}
        stored: dict[Lease, StoredRegistration] = {}
        try:
            await self._read_stored(conflicts, self._clock() + batch.budget_s, stored)
        except Refused:  # a node that refuses to list instances: assume a successor
            return failed, {}
        except Unavailable as exc:
            for lease in set(conflicts) - stored.keys():
                failures[lease] = replace(failures[lease], code="service-unavailable", message=str(exc))
        else:
            for lease in set(conflicts) - stored.keys():  # unregistered since the conflict
                failures[lease] = replace(failures[lease], present=None)
        of_workers = {lease: found for lease, found in stored.items() if found.has_address_of(lease.instance)}
        return list(failures.values()), of_workers

    async def observe_workers(
        self, leases: Sequence[Lease], record: Callable[[WorkerDetector, StoredRegistration, float], None]
    ) -> None:
        """Read the leases that other workers may renew, and pass each to its detector."""
        watched = [lease for lease in leases if lease.workers is not None]
        # This read delays the renewal, so it gets only a third of a heartbeat's timeout (TTL / 6).
        budget_s = min([lease.ttl_s / 18 for lease in watched] + [self._connection.factory.policy.budget_s])
        for lease, stored in (await self._try_read_stored(watched, self._clock() + budget_s)).items():
            if (workers := lease.workers) is not None:
                record(workers, stored, self._clock())
                if workers.is_done:
                    lease.workers = None

    async def write_unregistrations(self, leases: Sequence[Lease], deadline: float) -> None:
        """Unregister the instances that only this process keeps alive, and release those that it may share."""
        shared = [lease for lease in leases if lease.workers is not None]
        displaced = await self.remove([lease for lease in leases if lease.workers is None], deadline)
        found = await self._try_read_stored(displaced, deadline)
        await self._read_stored(shared, deadline, found)
        last: list[Lease] = []
        releases: list[WriteItem] = []
        for lease, stored in found.items():
            if not stored.has_address_of(lease.instance):
                continue
            is_released = stored.lease_ttl_ms < lease.ttl_ms
            if lease.workers is not None:
                lease.workers.observe(stored, self._clock())
                is_last = lease.workers.is_alone and stored.version == lease.version
            else:
                is_last = is_released and await self._only_other_worker_left(lease, stored, deadline)
            short_ttl_ms = max(RELEASE_TTL_MS_MIN, stored.lease_ttl_ms // 2)
            if is_last:
                lease.version = stored.version
                last.append(lease)
            elif lease.workers is not None and short_ttl_ms < stored.lease_ttl_ms == lease.ttl_ms:
                # Release only a registration with our own TTL: a longer TTL may come from ``artemis register``. Send
                # the stored instance data, which after a rolling restart is newer than ours.
                releases.append((from_wire(stored), short_ttl_ms, Precondition(epoch=stored.lease_epoch), lease.checks))
        await self.remove(last, deadline)
        if releases:
            # Rejections need no handling: another worker was faster, or the nodes allow no TTL this short.
            await self._connection.call(
                self._calls.register(releases, f"release of {describe(shared)}", self._remaining_s(deadline))
            )

    async def unregister_all(self, leases: Sequence[Lease], deadline: float) -> None:
        """Unregister ``leases`` in batches, halving the batch size whenever a node rejects a request as too large.
        Failures are logged."""
        size = self._scheduler.batch_max
        leases = [lease for lease in leases if not lease.shared]
        try:
            while leases:
                try:
                    await self.write_unregistrations(leases[:size], deadline)
                    leases = leases[size:]
                except Refused as exc:
                    size = min(size, len(leases)) // 2
                    if not is_too_large(exc) or not size:
                        raise
        except ArtemisError as exc:
            logger.warning(
                "closed without unregistering %d instances, so their leases will expire: %s", len(leases), exc
            )

    async def remove(self, leases: Sequence[Lease], deadline: float) -> list[Lease]:
        """Unregister ``leases``. Return those whose instance another process has registered meanwhile, except
        conditional and abandoned leases."""
        if not leases:
            return []
        call = self._calls.unregister(leases, self._remaining_s(deadline))
        failed = (await self._connection.call(call)).failed
        for failure in failed:
            if not failure.is_conflict:
                raise replace(failure, definite=call.definite).to_error()
        conflicts = match_failures(failed, leases).items()
        return [
            each for each, failure in conflicts if failure.is_replaced and not (each.conditional or each.is_abandoned)
        ]

    async def _only_other_worker_left(self, lease: Lease, released: StoredRegistration, deadline: float) -> bool:
        """Whether exactly one other worker registered and released the instance since ``lease`` was registered."""
        with suppress(ArtemisError):
            since = lease.version.revision if lease.version else 0
            found = await self._connection.call(self._calls.changes_since(lease, since, self._remaining_s(deadline)))
            changes = found.changes if isinstance(found, WatchChanges) else ()
            revisions = [change.revision for change in changes if key_of(change.instance) == lease.key]
            return revisions[1:] == [released.revision]
        return False

    async def _try_read_stored(self, leases: Iterable[Lease], deadline: float) -> dict[Lease, StoredRegistration]:
        """Read as many of the stored registrations of ``leases`` as the nodes return by ``deadline``."""
        found: dict[Lease, StoredRegistration] = {}
        try:
            await self._read_stored(leases, deadline, found)
        except ArtemisError as exc:
            logger.debug("cannot check for other workers: %s", exc)
        return found

    async def _read_stored(
        self, leases: Iterable[Lease], deadline: float, found: dict[Lease, StoredRegistration]
    ) -> None:
        """Add the stored registrations of ``leases`` to ``found``, which keeps partial results after an error."""
        by_service: dict[str, list[Lease]] = {}
        for lease in leases:
            by_service.setdefault(lease.key.service_id, []).append(lease)
        for group in by_service.values():
            by_key = {lease.key: lease for lease in group}
            after = None
            while True:
                page = await self._connection.call(
                    self._calls.stored_registrations(group, after, self._remaining_s(deadline))
                )
                for stored in page.instances or ():
                    if (owner := by_key.get(key_of(from_wire(stored)))) is not None:
                        found[owner] = stored
                if (after := page.next) is None:
                    break

    def _remaining_s(self, deadline: float) -> float:
        # Never zero: a call without remaining time should fail with the usual error.
        return max(0.001, deadline - self._clock())

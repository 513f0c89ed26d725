"""Maintains a Kubernetes Service and its EndpointSlices for each exported Artemis service.

While Artemis is down, nothing changes.

Each pass compares both sides, and starts a task for every name that needs writes. It does not wait for them, so a
write that is slow or fails delays no other Service.

A Service that somebody has taken over is never changed or deleted. Its endpoints stay current while it has no selector
and still has the sync's port. Otherwise the sync deletes its own slices.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.api.programs.kubernetes.api_server import (
    API_ERRORS,
    ApiError,
    ApiServer,
    describe_error,
    requested_pause_s,
)
from artemis.api.programs.kubernetes.catalog import HIDDEN_RELOAD_S, Catalog
from artemis.api.programs.kubernetes.informer import Informer, by_service
from artemis.api.programs.kubernetes.labels import SERVICE_MANAGER_LABEL, meta_of
from artemis.api.programs.kubernetes.ownership import exported_from, takeover_of
from artemis.api.programs.kubernetes.services import assign_names, desired_service, takes_our_endpoints
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.slices import Exported, plan_slices, slice_labels
from artemis.api.programs.kubernetes.status import Problem, Status
from artemis.api.programs.kubernetes.writer import Writer
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.registry import Registry
from artemis.api.programs.mirror.wakeup import Wakeup
from artemis.client import ArtemisError, LockLost

RETRY_S = 1.0
RETRY_S_MAX = 15.0
FIRST_PASS_STALL_S = 5.0
"""The first pass counts as complete if the writes that remain have made no progress for this long."""
_NO_ENDPOINTS = Exported({}, [])


class _State(NamedTuple):
    """Everything that decides the writes for one Service name."""

    service_id: str | None
    """None if nothing is exported under this name."""
    exported: Exported
    service: Service | None
    slices: Sequence[EndpointSlice]


@dataclass(slots=True)
class _Attempt:
    """The latest attempt to write one Service and its slices. Repeated when ``state`` changes, or at ``retry_at``."""

    state: _State
    is_running: bool = False
    problem: Problem | None = None
    failures: int = 0
    retry_at: float = math.inf
    backoff: Backoff = field(default_factory=lambda: Backoff(RETRY_S, RETRY_S_MAX))
    not_before: float = -math.inf
    """Earliest time of the next attempt, from ``Retry-After``.

    Unlike the backoff, it applies even if the state changes.
    """


class Exporter:
    """The export into one namespace."""

    def __init__(
        self, settings: Settings, server: ApiServer, writer: Writer, registry: Registry, status: Status
    ) -> None:
        self._settings = settings
        self._writer = writer
        self._status = status
        self._wakeup = Wakeup()
        self._catalog = Catalog(settings, registry, status, self._wakeup.set)
        namespace, labels = settings.export_namespace, slice_labels(settings.cluster)
        self.services = Informer(server, namespace, Service, status, "export", self._wakeup.set)
        self.slices = Informer(server, namespace, EndpointSlice, status, "export", self._wakeup.set, labels)
        self._attempts: dict[str, _Attempt] = {}
        self._first_pass: list[_Attempt] | None = None

    async def follow(self) -> None:
        """Keep the caches of Kubernetes and Artemis current until cancelled. Also runs on a standby replica."""
        async with asyncio.TaskGroup() as tasks:
            for source in (self.services, self.slices, self._catalog):
                tasks.create_task(source.run())
            while True:
                await asyncio.sleep(HIDDEN_RELOAD_S)
                # A standby replica never reconciles, so refresh here to drop the services that no longer exist.
                if self._status.role == "standby":
                    with suppress(ArtemisError):
                        await self._catalog.refresh()

    async def run(self) -> None:
        """Export until cancelled, while ``follow`` runs."""
        self._attempts, self._first_pass = {}, None
        async with asyncio.TaskGroup() as tasks:
            while True:
                if await self._reconcile(tasks):
                    await self._wakeup.pause(self._next_pass_s())
                else:
                    await asyncio.sleep(RETRY_S)

    async def run_once(self) -> None:
        """Read both sides and make one pass."""
        await asyncio.gather(self.services.list_once(), self.slices.list_once(), self._catalog.run(once=True))
        async with asyncio.TaskGroup() as tasks:
            await self._reconcile(tasks)
        self._report_attempts()

    @property
    def _is_current(self) -> bool:
        return self._catalog.is_current and self.services.is_current and self.slices.is_current

    def _next_pass_s(self) -> float:
        if not self._is_current or "export" in self._status.starting:
            return RETRY_S
        waiting = (each.retry_at - time.monotonic() for each in self._attempts.values() if not each.is_running)
        return min((HIDDEN_RELOAD_S, *waiting))

    async def _reconcile(self, tasks: asyncio.TaskGroup) -> bool:
        """Make one pass, if the caches of Kubernetes and Artemis are current. Return False if Artemis failed."""
        if self.services.is_forbidden or self.slices.is_forbidden:  # no first pass is possible, so end the startup
            self._status.starting -= {"export"}
        self._report_hidden()
        if not self._is_current:
            return True
        try:
            await self._catalog.refresh()
        except ArtemisError as exc:
            self._status.report("export", "requests", [Problem("registry", f"cannot read from Artemis: {exc}")])
            return False
        self._status.report("export", "requests")
        self._start_attempts(tasks)
        self._report_attempts()
        return True

    def _report_hidden(self) -> None:
        # A deleted namespace also returns 403, but has no slices left. So report a problem only if slices remain.
        problems = []
        if (self.services.is_forbidden or self.slices.is_forbidden) and self.slices.objects:
            namespace = self._settings.export_namespace
            message = f"namespace {namespace}: the sync may no longer read it, so its endpoints are not kept current"
            problems.append(Problem("hidden", message))
        self._status.report("export", "permissions", problems)

    def _start_attempts(self, tasks: asyncio.TaskGroup) -> None:
        settings, exported = self._settings, self._catalog.exported
        services, slices = self.services.objects, by_service(self.slices.objects.values())
        named = [rule for rule in settings.exports if not rule.is_prefix]
        with_port = {key for key, each in exported.items() if each.groups} | {r.service_id for r in named if r.port}
        names, problems = assign_names(with_port, services, settings)
        ours = {name: service for name, service in services.items() if exported_from(service, settings.cluster)}
        attempts = {name: each for name, each in self._attempts.items() if each.is_running}
        for name in sorted({*names, *ours, *slices}):
            service_id = names.get(name)
            endpoints = exported.get(service_id or "", _NO_ENDPOINTS)
            state = _State(service_id, endpoints, ours.get(name), slices.get(name, ()))
            attempts[name] = self._attempt(name, state, tasks)
            problems += self._problems_of(name, state)
        self._attempts = attempts
        problems += [problem for each in exported.values() for problem in each.problems]
        for rule in settings.exports:
            if not any(map(rule.matches, exported)):
                message = f"--export {rule.service_id}: Artemis has no such instance, except any from this cluster"
                problems.append(Problem("no-instances", message))
        self._status.report("export", "services", problems)

    def _report_attempts(self) -> None:
        self._status.report("export", "writes", [each.problem for each in self._attempts.values() if each.problem])
        self._status.synced.labels("export").set(
            sum(len(each.endpoints or ()) for each in self.slices.objects.values())
        )
        if "export" in self._status.starting and self._is_current:
            if self._first_pass is None:
                self._first_pass, self._writer.progress_at = list(self._attempts.values()), time.monotonic()
            self._first_pass = [each for each in self._first_pass if each.is_running]
            if not self._first_pass or time.monotonic() - self._writer.progress_at > FIRST_PASS_STALL_S:
                self._status.starting -= {"export"}

    def _problems_of(self, name: str, state: _State) -> list[Problem]:
        service_id, exported, service, _ = state
        if service_id is None or service is None or service.spec is None:
            return []
        subject = f"Service {self._settings.export_namespace}/{name}"
        if takeover := takeover_of(service):
            effect = "keeps its endpoints current" if takes_our_endpoints(service) else "has withdrawn its endpoints"
            message = (
                f"{subject} has been taken over: {takeover}. The sync {effect}, and will not change or delete it."
                f" To finish a move, stop exporting {service_id!r} and remove the label {SERVICE_MANAGER_LABEL}"
            )
            return [Problem("taken-over", message)]
        if service.spec.ipFamilyPolicy == "PreferDualStack" and service.spec.ipFamilies:
            missing = {group.family for group in exported.groups} - set(service.spec.ipFamilies)
            return [Problem("address-family", f"{subject} has {each} endpoints, but no such IP") for each in missing]
        return []

    def _attempt(self, name: str, state: _State, tasks: asyncio.TaskGroup) -> _Attempt:
        """Start the writes for a name if they are due, and return its latest attempt."""
        attempt, now = self._attempts.get(name), time.monotonic()
        if attempt is None:
            attempt = _Attempt(state)
        elif attempt.is_running:
            return attempt
        else:
            if attempt.state != state:
                attempt.retry_at = attempt.not_before
            attempt.state = state  # even if equal: identical objects make the next comparison fast
            if now < attempt.retry_at:
                return attempt
        attempt.is_running = True
        tasks.create_task(self._run_attempt(name, attempt))
        return attempt

    async def _run_attempt(self, name: str, attempt: _Attempt) -> None:
        try:
            has_written = await self._export(name, attempt.state)
        except LockLost:
            attempt.retry_at = time.monotonic() + RETRY_S  # this task is about to be cancelled
        except API_ERRORS as exc:
            attempt.failures += 1
            pause_s = requested_pause_s(exc)
            attempt.not_before = time.monotonic() + pause_s
            attempt.retry_at = time.monotonic() + attempt.backoff.delay_s(pause_s)
            # A first 404 or 409 usually means that the cache was behind. Its next event starts another attempt.
            if not (isinstance(exc, ApiError) and exc.code in (404, 409) and attempt.failures == 1):
                what = "Kubernetes rejects a write" if isinstance(exc, ApiError) else "a write has failed"
                subject = f"Service {self._settings.export_namespace}/{name}"
                attempt.problem = Problem("rejected", f"{subject}: {what}: {describe_error(exc)}")
        else:
            attempt.problem, attempt.failures = None, 0
            attempt.backoff.reset()
            # A write should change the state. If the state is still the same after ``RETRY_S``, somebody has undone the
            # write, so try again.
            attempt.retry_at = time.monotonic() + RETRY_S if has_written else math.inf
        attempt.is_running = False
        self._wakeup.set()

    async def _export(self, name: str, state: _State) -> bool:
        """Create, update or delete the Service ``name`` and its slices as needed.

        Return whether anything was written.
        """
        service_id, exported, service, slices = state
        writer = self._writer
        if service is not None and meta_of(service).deletionTimestamp:
            return False  # it is created again once its finalizers have run
        is_taken_over = service is not None and takeover_of(service) is not None
        if service_id is None or (service is not None and exported_from(service, self._settings.cluster) != service_id):
            if service is not None and not is_taken_over:
                await writer.delete(self.services, service)
                await self._delete_slices(slices)
                return True
            return await self._delete_slices(slices)
        if service is not None and is_taken_over:
            if takes_our_endpoints(service):
                return await _run_all(self._slice_writes(service, state))
            return await self._delete_slices(slices)
        desired = desired_service(name, service_id, exported, service, self._settings)
        if desired is None:
            return False
        if service is None or meta_of(desired).uid is None:
            if service is not None:
                await writer.delete(self.services, service)
            await _run_all(self._slice_writes(await writer.create(self.services, desired), state))
            return True
        update = [writer.update(self.services, desired)] if desired != service else []
        return await _run_all([*update, *self._slice_writes(service, state)])

    def _slice_writes(self, service: Service, state: _State) -> list[Awaitable[object]]:
        writes = plan_slices(service, state.slices, state.exported.groups, self._settings.cluster)
        return [
            *(self._writer.create(self.slices, each) for each in writes.create),
            *(self._writer.update(self.slices, each) for each in writes.update),
            *(self._writer.delete(self.slices, each) for each in writes.delete),
        ]

    async def _delete_slices(self, slices: Iterable[EndpointSlice]) -> bool:
        return await _run_all([self._writer.delete(self.slices, each) for each in slices])


async def _run_all(writes: Sequence[Awaitable[object]]) -> bool:
    """Make all writes concurrently, then raise the first failure. Return whether there were any."""
    for result in await asyncio.gather(*writes, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
    return bool(writes)

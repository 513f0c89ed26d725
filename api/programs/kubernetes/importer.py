"""Keeps the instances in Artemis equal to the endpoints of the chosen Services, and renews their leases.

Nothing is removed from a namespace until it has been listed completely. An instance that Artemis has lost is registered
again within a third of the TTL, once the API server has confirmed its pod. The instances of a namespace that is taken
off the list are not removed, but expire.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.api.programs.kubernetes.api_server import ApiServer
from artemis.api.programs.kubernetes.informer import Informer, by_service
from artemis.api.programs.kubernetes.instances import Imported, assign_ids, id_prefix, instances_of, is_from, retained
from artemis.api.programs.kubernetes.labels import NAMESPACE_KEY, SERVICE_KEY, entry_of
from artemis.api.programs.kubernetes.selection import ImportSpec, ServiceRef, select
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.status import Problem, Status, left_out_problems
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.reconciler import Owned, Reconciler
from artemis.api.programs.mirror.registry import Registry, instance_of
from artemis.api.programs.mirror.wakeup import Wakeup
from artemis.client import ArtemisError, Instance
from artemis.model import InstanceKey

RELOAD_S = 300.0
"""Interval between full reads of the registered instances, which detect changes made by other clients."""


class Namespace(NamedTuple):
    """The Services and slices of one namespace."""

    services: Informer[Service]
    slices: Informer[EndpointSlice]

    @property
    def is_current(self) -> bool:
        return self.services.is_current and self.slices.is_current

    @property
    def is_pending(self) -> bool:
        """Whether an informer is waiting for a list request that has not failed yet."""
        return any(not each.is_current and each.failing_since is None for each in (self.services, self.slices))

    @property
    def is_forbidden(self) -> bool:
        return self.services.is_forbidden or self.slices.is_forbidden

    @property
    def outage_s(self) -> float:
        return max(self.services.outage_s, self.slices.outage_s)


class _CacheEntry(NamedTuple):
    spec: ImportSpec
    slices: Sequence[EndpointSlice]
    imported: Imported


class Importer:
    """Registers Kubernetes endpoints in Artemis.

    It writes only instances that carry its cluster's name and one of its namespaces.
    """

    def __init__(self, settings: Settings, server: ApiServer, registry: Registry, status: Status) -> None:
        self._settings = settings
        self._registry = registry
        self._status = status
        self._wakeup = Wakeup()
        self.namespaces = {
            name: Namespace(
                Informer(server, name, Service, status, "import", self._wakeup.set),
                Informer(server, name, EndpointSlice, status, "import", self._wakeup.set),
            )
            for name in settings.import_namespaces
        }
        self._active: frozenset[str] = frozenset()
        """The namespaces whose leases are renewed: all but those whose outage has lasted too long."""
        self._hidden: set[str] = set()
        """The namespaces that currently return 403, and had registered instances when that began."""
        self.reconciler = Reconciler(registry, status, "import", settings.ttl_s)
        self._cache: dict[ServiceRef, _CacheEntry] = {}
        self._reload_at = float("-inf")

    async def follow(self) -> None:
        """Keep the informers of all namespaces current until cancelled. Also runs on a standby replica."""
        async with asyncio.TaskGroup() as tasks:
            for namespace in self.namespaces.values():
                tasks.create_task(namespace.services.run())
                tasks.create_task(namespace.slices.run())

    async def run(self) -> None:
        """Import until cancelled, while ``follow`` runs."""
        self.reconciler = Reconciler(self._registry, self._status, "import", self._settings.ttl_s)
        backoff = Backoff(max_s=2.0)
        while True:
            if await self.reconcile():
                backoff.reset()
                await self._wakeup.pause(min(self.reconciler.renew_at, self._reload_at) - time.monotonic())
            else:
                await backoff.sleep()

    async def run_once(self) -> None:
        """List each namespace and make one pass."""
        for namespace in self.namespaces.values():
            await asyncio.gather(namespace.services.list_once(), namespace.slices.list_once())
        await self.reconcile()

    async def reconcile(self) -> bool:
        """Make one pass. Return False if Artemis failed."""
        try:
            self._report_hidden()
            self._update_active()
            with self._distrusting_copies_after_a_loss():
                if self.reconciler.is_outdated or time.monotonic() >= self._reload_at:
                    await self._reload()
                await self.reconciler.renew()
            # At startup, write nothing until every namespace's first list has succeeded or failed. Conflicts over a
            # service id would otherwise go unnoticed.
            is_starting = "import" in self._status.starting
            if not (is_starting and any(namespace.is_pending for namespace in self.namespaces.values())):
                current = {name: each for name, each in self.namespaces.items() if each.is_current}
                owned = self.reconciler.owned

                def is_unknown(key: InstanceKey) -> bool:
                    return entry_of(owned[key].instance, NAMESPACE_KEY) not in current

                # Make another pass after a removal, which may have freed a service id for another namespace.
                if await self.reconciler.write(self._desired(current), keep=is_unknown) or self.reconciler.is_outdated:
                    self._wakeup.set()
                self._report_rejected()
                self._report_hidden()  # again, for the instances that this pass has adopted
                self._status.starting -= {"import"}
        except ArtemisError as exc:
            self._status.report("import", "Artemis", [Problem("registry", f"cannot sync with Artemis: {exc}")])
            return False
        self._status.report("import", "Artemis")
        return True

    @contextmanager
    def _distrusting_copies_after_a_loss(self) -> Iterator[None]:
        """Invalidate a namespace's informers if the block finds one of its instances removed or replaced in Artemis.

        The instance is then not registered again until Kubernetes has been listed anew. This process may be cut off
        from the API server without knowing it, so whoever changed the instance may have newer information.
        """
        before = dict(self.reconciler.owned)
        try:
            yield
        finally:
            owned = self.reconciler.owned
            lost = (each.instance for key, each in before.items() if owned.get(key) is not each)
            for name in {entry_of(instance, NAMESPACE_KEY) for instance in lost} & self._active:
                self.namespaces[name].services.invalidate()
                self.namespaces[name].slices.invalidate()

    def _update_active(self) -> None:
        limit_s = self._settings.outage_limit_s
        active = frozenset(name for name, namespace in self.namespaces.items() if namespace.outage_s <= limit_s)
        if active != self._active:
            self._active, self._reload_at = active, float("-inf")
        message = "namespace {}: the API server has failed for over {} s, so its instances are left to expire"
        expiring = [
            Problem("forbidden" if namespace.is_forbidden else "api-server", message.format(name, limit_s))
            for name, namespace in self.namespaces.items()
            if name not in active
        ]
        self._status.report("import", "leases", expiring)

    async def _reload(self) -> None:
        cluster, found = self._settings.cluster, []
        async for row in self._registry.rows("instances", text=id_prefix(cluster)):
            if row.get("imported_from"):
                continue  # a failover copied it from another region, whose sync may use the same cluster name
            instance = instance_of(row)
            if is_from(instance, cluster) and entry_of(instance, NAMESPACE_KEY) in self._active:
                found.append(Owned(instance, row["lease_epoch"], row["lease_ttl_ms"]))
        self.reconciler.adopt(found)
        self._reload_at = time.monotonic() + RELOAD_S

    def _desired(self, namespaces: Mapping[str, Namespace]) -> dict[InstanceKey, Instance]:
        """Return the desired instances of ``namespaces``.

        Instances of other namespaces only get their leases renewed.
        """
        registered = {key: each.instance for key, each in self.reconciler.owned.items()}
        holders: dict[str, set[str]] = {}
        by_ref: dict[tuple[str, str], list[Instance]] = {}
        for key, instance in registered.items():
            namespace = entry_of(instance, NAMESPACE_KEY)
            holders.setdefault(key.service_id, set()).add(namespace)
            by_ref.setdefault((namespace, entry_of(instance, SERVICE_KEY)), []).append(instance)
        services = (service for each in namespaces.values() for service in each.services.objects.values())
        selection = select(services, holders, import_all=self._settings.import_all)
        slices = {name: by_service(each.slices.objects.values()) for name, each in namespaces.items()}
        found: list[Instance] = []
        problems: dict[str, list[Problem]] = {name: [] for name in namespaces}
        for ref, problem in selection.refused.items():
            found += retained(by_ref.get(ref, ()), slices[ref.namespace].get(ref.name, ()))
            problems[ref.namespace].append(problem)
        self._cache = {
            ref: self._import(spec, slices[ref.namespace].get(ref.name, ()))
            for ref, spec in sorted(selection.accepted.items())
        }
        for ref, entry in self._cache.items():
            found += entry.imported.instances
            problems[ref.namespace] += entry.imported.problems
        for name, of_namespace in problems.items():
            self._status.report("import", f"the imports from namespace {name}", of_namespace)
        return assign_ids(found, registered)

    def _import(self, spec: ImportSpec, slices: Sequence[EndpointSlice]) -> _CacheEntry:
        entry = self._cache.get(spec.ref)
        if entry is not None and (entry.spec, entry.slices) == (spec, slices):
            # Store the new objects: comparing identical objects next time is fast.
            return _CacheEntry(spec, slices, entry.imported)
        return _CacheEntry(spec, slices, instances_of(spec, slices, self._settings))

    def _report_hidden(self) -> None:
        # A deleted namespace also returns 403, but has no instances left. So report only namespaces with instances.
        forbidden = {name for name, each in self.namespaces.items() if each.is_forbidden}
        self._hidden &= forbidden
        if forbidden:
            owned = self.reconciler.owned.values()
            self._hidden |= forbidden & {entry_of(each.instance, NAMESPACE_KEY) for each in owned}
        message = "namespace {}: the sync may no longer read it, so its instances are not kept current"
        self._status.report("import", "permissions", [Problem("hidden", message.format(name)) for name in self._hidden])

    def _report_rejected(self) -> None:
        by_ref: dict[ServiceRef, dict[str, str]] = {}
        for instance, why in self.reconciler.rejected.values():
            ref = ServiceRef(entry_of(instance, NAMESPACE_KEY), entry_of(instance, SERVICE_KEY))
            by_ref.setdefault(ref, {})[instance.instance_id] = why
        problems = []
        for ref, reasons in by_ref.items():
            why = f"Artemis rejects it: {reasons[min(reasons)]}"
            problems += left_out_problems(str(ref), {"rejected": list(reasons)}, {"rejected": why})
        self._status.report("import", "registrations", problems)

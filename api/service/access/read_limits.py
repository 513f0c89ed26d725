"""Applies the read limit of a token: the services to which ``--read-service`` restricts it.

A request that names a service outside the limit is refused before the state is read, so the response is the same
whether or not that service exists. Lists omit such services. The limit is a ``ServiceScope``, or None for no limit.

Whatever is derived from services follows the limit too: machines and Consul nodes, Eureka's hash code, findings, recent
readers, teams, and the locks of primaries. The list of regions shows no sizes, exports or errors.

When a limit changes, WebSockets with subscriptions and xDS streams stay open, and gain or lose services. A watch that
names a forbidden service ends, and a response that is being built while the limit narrows fails.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from itertools import filterfalse

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import PermissionDenied, ReadDenied
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, slices, weight
from artemis.catalog.machines import machine_of
from artemis.catalog.services import ServiceView
from artemis.model import InstanceKey
from artemis.registry import Registry


def may_read(scope: ServiceScope | None, service_id: str | None) -> bool:
    """Whether a caller with this limit may read a service."""
    return scope is None or scope.covers(service_id)


async def readable(scope: ServiceScope | None, services: list[ServiceView]) -> list[ServiceView]:
    """The frozen ``services`` that a caller with this limit may read."""
    if scope is None:
        return services
    return [service async for some in slices(services) for service in some if scope.covers(service.service_id)]


async def machines_in(registry: Registry, scope: ServiceScope) -> AsyncIterator[tuple[InstanceKey, str]]:
    """Yield each instance of the local services in ``scope``, with the address of its machine."""
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for service in await readable(scope, registry.frozen_services()):
        for record in service.all_records:
            yield record.key, machine_of(record.instance)
            await slicer.spend(weight(record))


def require_reads(authorizer: Authorizer, principal: Principal | None, service_ids: Iterable[str]) -> None:
    """Raise ``ReadDenied`` for the first service that ``principal`` may not read."""
    if principal is None:
        return
    if authorizer.mode == "enforce":
        # Compute the limit once, because a request may name thousands of services. Mode ``warn`` skips this shortcut:
        # its ``read_scope`` is None, but denials must still be logged.
        scope = authorizer.read_scope(principal)
        if scope is None:
            return
        service_ids = filterfalse(scope.covers, service_ids)
    for service_id in service_ids:
        try:
            authorizer.require_read(principal, service_id)
        except PermissionDenied as denial:
            raise ReadDenied(denial.message, service_id) from None


def has_narrowed(before: ServiceScope | None, after: ServiceScope | None) -> bool:
    """Whether the limit ``after`` excludes a prefix or a service that ``before`` has."""
    if after is None:
        return False
    if before is None:
        return True
    keeps_prefixes = all(prefix.startswith(after.prefixes) for prefix in before.prefixes)
    return not (keeps_prefixes and all(map(after.covers, before.exact)))

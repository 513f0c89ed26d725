"""Protection against mass eviction: if too many leases would end within a short time, the rest is held.

When many instances stop renewing at once, the usual cause is a network fault, not the end of all of them. A registry
that then removed them all would turn the fault into an outage. Protection has scopes: each service, and the whole
registry for leases that are in no protected service.

**Start.** A scope is protected when the leases that are due and those that ended within ``window_ms`` are together at
least ``leases_min`` and more than ``share_percent`` of all its leases. Up to that number leases end as usual, so the
end of a single instance is never delayed. Unregistered instances do not count.

**Holding.** In a protected scope a lease that reaches its deadline is held instead of ended. Its instance stays listed.
A renewal makes it a normal lease again. Registering and unregistering work as always.

**End.** Protection ends in one of three ways:

- each lease is held for at most ``hold_ms`` after its own deadline;
- a scope without held leases is no longer protected, which is checked every ``CHECK_MS``;
- a scope that has held fewer leases than it may lose for ``window_ms`` is no longer protected, and those leases end.

The number of renewals in the past is not used. The earlier servers compared with a remembered maximum and stayed in
protection for ever after a real loss. The ends of held leases do not count either: they would start protection again.

Protection is part of the replicated state, so all nodes hold the same leases.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Annotated, Literal, NamedTuple

import msgspec
from msgspec import Meta

from artemis.catalog.services import ServiceIndex
from artemis.leases.table import LeaseTable

CHECK_MS = 1_000
"""Interval of lease time at which protection may end. The cost grows with the number of protected services."""

_DAY_MS = 86_400_000

ProtectedScope = Literal["registry", "services"]


class ProtectionSettings(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    array_like=True,
    gc=False,
    rename=lambda name: "protection" if name == "enabled" else f"protection_{name}",
):
    """Thresholds of protection. Replicated, because all nodes must end the same leases.

    Each field is a setting of the node as well, under the name that ``rename`` makes and with this text as its help.
    """

    enabled: Annotated[
        bool,
        "Keep expired leases when too many would end at once. The cluster uses the protection settings of the member"
        " that started last.",
    ] = True
    # 100 disables protection in effect.
    share_percent: Annotated[
        int,
        Meta(ge=1, le=100),
        "Share of its leases that a service, or the whole registry, may lose within the window before it is protected.",
    ] = 15
    leases_min: Annotated[
        int,
        Meta(ge=1, le=1_000_000_000),
        "Minimum number of leases for protection. Fewer may always end within the window.",
    ] = 50
    window_ms: Annotated[
        int, Meta(ge=1_000, le=_DAY_MS), "The window. Protection ends after a window without too many expired leases."
    ] = 10_000
    hold_ms: Annotated[int, Meta(ge=1_000, le=7 * _DAY_MS), "Maximum time an expired lease is kept."] = 300_000

    def __post_init__(self) -> None:
        for name, least, most in _RANGES:
            if not least <= getattr(self, name) <= most:
                raise ValueError(f"{name}: must be {least} to {most}")

    def allowance(self, leases: int) -> int:
        """Number of leases that may end within ``window_ms``, out of ``leases``."""
        return max(self.leases_min - 1, leases * self.share_percent // 100)


_RANGES = [
    (field.name, meta.ge, meta.le)
    for field in msgspec.structs.fields(ProtectionSettings)
    for meta in getattr(field.type, "__metadata__", ())
    if isinstance(meta, Meta) and meta.ge is not None and meta.le is not None
]


class Scope(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A protected scope. Times are in milliseconds on the lease clock."""

    since_ms: int
    calm_since_ms: int | None = None
    """Start of the time in which it held no more leases than it may lose. None: it holds more."""


class Ended(NamedTuple):
    """Number of leases of one service that ended in one log entry."""

    clock_ms: int
    service_id: str
    leases: int


class ProtectionState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The replicated state of protection, without the held leases (``artemis.leases.table.HeldLeases``)."""

    settings: ProtectionSettings
    whole: Scope | None
    services: dict[str, Scope]
    ended: list[Ended]
    check_ms: int


class ProtectedService(NamedTuple):
    """A service that is protected itself, not only as part of the registry."""

    service_id: str
    """In lower case."""
    since_ms: int
    held: int


class ProtectionView(NamedTuple):
    """The protected scopes, for status answers. Times are in milliseconds on the lease clock."""

    settings: ProtectionSettings
    since_ms: int | None
    """Start of the protection of the whole registry. None: at most single services are protected."""
    services: tuple[ProtectedService, ...]
    """Protected services."""
    held: int
    """Number of held leases of all services."""

    @property
    def active(self) -> bool:
        return self.since_ms is not None or bool(self.services)


class LeaseCounts:
    """Number of leases, and of held ones, by service.

    Not the registry itself: it and its protection would refer to each other, and a registry that a snapshot has
    replaced would keep its 200 MB until a full garbage collection.
    """

    __slots__ = ("_index", "_leases")

    def __init__(self, index: ServiceIndex, leases: LeaseTable) -> None:
        self._index = index
        self._leases = leases

    def leases(self, service_id: str | None) -> int:
        """Leases of this service, or of all. Every instance has one."""
        if service_id is None:
            return len(self._leases)
        service = self._index.service(service_id)
        return 0 if service is None else len(service)

    def held(self, service_id: str | None) -> int:
        """Leases of this service, or of all, that are past their deadline and held."""
        return len(self._leases.held) if service_id is None else self._leases.held.of_service(service_id)


class Protection:
    """Decides which leases are held. The registry then holds or ends them."""

    __slots__ = ("_check_ms", "_counts", "_ended", "_ended_of", "_ended_sum", "_services", "_settings", "_whole")

    def __init__(self, counts: LeaseCounts, state: ProtectionState | None = None) -> None:
        self._counts = counts
        self._settings = ProtectionSettings() if state is None else state.settings
        self._whole: Scope | None = None if state is None else state.whole
        self._services: dict[str, Scope] = {} if state is None else dict(state.services)
        self._check_ms = 0 if state is None else state.check_ms
        self._ended: deque[Ended] = deque() if state is None else deque(state.ended)
        self._ended_of: dict[str, int] = {}
        self._ended_sum = 0
        for each in self._ended:
            self._count(each.service_id, each.leases)

    @property
    def active(self) -> bool:
        return self._whole is not None or bool(self._services)

    @property
    def scope(self) -> ProtectedScope | None:
        """``registry`` if the whole registry is protected, else ``services`` if a service is, else None."""
        if self._whole is not None:
            return "registry"
        return "services" if self._services else None

    @property
    def settings(self) -> ProtectionSettings:
        return self._settings

    def state(self) -> ProtectionState:
        """A copy of the state."""
        return ProtectionState(self._settings, self._whole, self._services.copy(), list(self._ended), self._check_ms)

    def view(self) -> ProtectionView:
        services = tuple(
            ProtectedService(service_id, scope.since_ms, self._counts.held(service_id))
            for service_id, scope in self._services.items()
        )
        since_ms = None if self._whole is None else self._whole.since_ms
        return ProtectionView(self._settings, since_ms, services, self._counts.held(None))

    def configure(self, settings: ProtectionSettings) -> bool:
        """Change the settings. True if the caller must release every held lease."""
        self._settings = settings
        if settings.enabled:
            return False
        self._whole = None
        self._services.clear()
        self._ended.clear()
        self._ended_of.clear()
        self._ended_sum = 0
        return True

    def protects(self, service_id: str) -> bool:
        return self._whole is not None or service_id in self._services

    def judge(self, due: Mapping[str, int], clock_ms: int) -> None:
        """Protect the scopes that would lose too many of the leases that are due, given by service.

        Services are checked first, so that a single protected service does not protect the whole registry.
        """
        if not self._settings.enabled:
            return
        self._forget_before(clock_ms - self._settings.window_ms)
        loose = 0
        for service_id, count in due.items():
            if service_id not in self._services:
                lost = self._ended_of.get(service_id, 0)
                if count + lost > self._settings.allowance(self._counts.leases(service_id) + lost):
                    self._enter(service_id, clock_ms)
                else:
                    loose += count
        lost = self._ended_sum
        if self._whole is None and loose + lost > self._settings.allowance(self._counts.leases(None) + lost):
            self._enter(None, clock_ms)

    def on_ended(self, ended: Mapping[str, int], clock_ms: int) -> None:
        """Count leases that ended at their deadline, given by service."""
        if self._settings.enabled:
            for service_id, count in ended.items():
                self._ended.append(Ended(clock_ms, service_id, count))
                self._count(service_id, count)

    def leave(self, clock_ms: int, holding: Iterable[str]) -> list[str]:
        """End protection where it is no longer needed. ``holding``: the services with held leases.

        Returns the services whose held leases are no longer protected.
        """
        if not self.active or clock_ms < self._check_ms:
            return []
        self._check_ms = clock_ms + CHECK_MS
        self._forget_before(clock_ms - self._settings.window_ms)
        held_by_services = 0
        for service_id, scope in list(self._services.items()):
            held = self._counts.held(service_id)
            held_by_services += held
            after = self._judged(scope, held, self._counts.leases(service_id), clock_ms)
            if after is None:
                del self._services[service_id]
            else:
                self._services[service_id] = after
        if self._whole is not None:
            held = self._counts.held(None) - held_by_services
            self._whole = self._judged(self._whole, held, self._counts.leases(None), clock_ms)
        return [service_id for service_id in holding if not self.protects(service_id)]

    def _judged(self, scope: Scope, held: int, leases: int, clock_ms: int) -> Scope | None:
        """The updated scope, or None if its protection ends."""
        if held == 0:
            return None
        if held > self._settings.allowance(leases):
            return Scope(scope.since_ms)
        if scope.calm_since_ms is None:
            return Scope(scope.since_ms, clock_ms)
        return scope if clock_ms - scope.calm_since_ms < self._settings.window_ms else None

    def _enter(self, service_id: str | None, clock_ms: int) -> None:
        if not self.active:
            self._check_ms = clock_ms + CHECK_MS
        if service_id is None:
            self._whole = Scope(clock_ms)
        else:
            self._services[service_id] = Scope(clock_ms)

    def _count(self, service_id: str, leases: int) -> None:
        self._ended_sum += leases
        self._ended_of[service_id] = self._ended_of.get(service_id, 0) + leases

    def _forget_before(self, clock_ms: int) -> None:
        while self._ended and self._ended[0].clock_ms < clock_ms:
            _, service_id, leases = self._ended.popleft()
            self._ended_sum -= leases
            self._ended_of[service_id] -= leases
            if not self._ended_of[service_id]:
                del self._ended_of[service_id]

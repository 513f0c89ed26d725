"""Protection against mass eviction: if too many leases would expire within a short time, the rest are held.

When many instances stop renewing at once, the usual cause is a network fault. A registry that removed them all would
turn the fault into an outage. This is Eureka's self-preservation, with scopes: each service is a scope, and the whole
registry is the scope of leases that are in no protected service.

**Start.** A scope is protected when the leases that are due and those that expired within ``window_ms`` are together at
least ``leases_min`` and more than ``share_percent`` of its leases. Below that, leases expire as usual, so the loss of a
single instance is never delayed. Unregistered instances do not count.

**Holding.** In a protected scope, a lease that reaches its deadline is held, and its instance stays listed. A renewal
makes it a normal lease again. Registering and unregistering work as always.

**End.** Protection ends in one of three ways:

- each lease is held for at most ``hold_ms`` after its own deadline;
- a scope without held leases is no longer protected, which is checked every ``CHECK_MS``;
- if a scope's held leases stay within its ``allowance`` for ``window_ms``, protection ends and they expire.

Past renewal rates are not used. The Java and Rust servers compared with a remembered maximum, and stayed protected
forever after a real loss. Held leases that expire do not count towards the threshold, because they would start
protection again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Annotated, Literal, NamedTuple, Protocol

import msgspec
from msgspec import Meta

from artemis.leases.table import HeldLeases

CHECK_MS = 1_000
"""Interval on the lease clock between checks of whether protection can end. Each check visits all protected
services."""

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
    """Thresholds of protection. Replicated, because all nodes must expire the same leases.

    Each field also defines a node setting. ``rename`` gives its name, and the field's annotation its help text.
    """

    enabled: Annotated[
        bool,
        "Keep overdue leases when too many would expire at once. The protection settings are cluster-wide.",
    ] = True
    # 100 disables protection in effect.
    share_percent: Annotated[
        int,
        Meta(ge=1, le=100),
        "Percentage of its leases that a service, or the whole registry, may lose in the window before protection.",
    ] = 15
    leases_min: Annotated[
        int,
        Meta(ge=1, le=1_000_000_000),
        "Minimum number of leases for protection. Fewer may always expire within the window.",
    ] = 50
    window_ms: Annotated[
        int,
        Meta(ge=1_000, le=_DAY_MS),
        "Length of the protection window. Protection ends after a window without too many expired leases.",
    ] = 10_000
    hold_ms: Annotated[int, Meta(ge=1_000, le=7 * _DAY_MS), "Maximum time an expired lease is kept."] = 300_000

    def __post_init__(self) -> None:
        for name, least, most in _RANGES:
            if not least <= getattr(self, name) <= most:
                raise ValueError(f"{name}: must be {least} to {most}")

    def allowance(self, leases: int) -> int:
        """Number of leases that may expire within ``window_ms``, out of ``leases``."""
        return max(self.leases_min - 1, leases * self.share_percent // 100)


_RANGES = [
    (field.name, meta.ge, meta.le)
    for field in msgspec.structs.fields(ProtectionSettings)
    for meta in getattr(field.type, "__metadata__", ())
    if isinstance(meta, Meta) and meta.ge is not None and meta.le is not None
]


class ProtectionPeriod(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Since when a scope is protected. Times are in milliseconds on the lease clock."""

    since_ms: int
    calm_since_ms: int | None = None
    """Since when the scope's number of held leases has been within its allowance. None while it is above."""


class Expiry(NamedTuple):
    """Number of leases of one service that expired in one log entry."""

    clock_ms: int
    service_id: str
    leases: int


class ProtectionState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The replicated state of protection, without the held leases (``artemis.leases.table.HeldLeases``)."""

    settings: ProtectionSettings
    whole: ProtectionPeriod | None
    services: dict[str, ProtectionPeriod]
    expiries: list[Expiry]
    check_ms: int


class ProtectedService(NamedTuple):
    """A service that is protected itself, not only as part of the registry."""

    service_id: str
    """In lower case."""
    since_ms: int
    held: int


class ProtectionView(NamedTuple):
    """The protected scopes, for status responses. Times are in milliseconds on the lease clock."""

    settings: ProtectionSettings
    since_ms: int | None
    """Start of the protection of the whole registry. None: at most single services are protected."""
    services: tuple[ProtectedService, ...]
    held: int
    """Number of held leases of all services."""


class Population(Protocol):
    """What protection counts: leases, or instances with health checks."""

    held: HeldLeases

    def count(self, service_id: str | None) -> int:
        """The size of a service, or of all services."""


class Protection:
    """Decides which leases are held. ``Leases.expire`` carries that out."""

    __slots__ = ("_check_ms", "_expired_of", "_expired_sum", "_expiries", "_services", "_table", "_whole", "settings")

    def __init__(self, table: Population, state: ProtectionState | None = None) -> None:
        self._table = table
        self.settings = ProtectionSettings() if state is None else state.settings
        """Change them with ``configure``."""
        self._whole: ProtectionPeriod | None = None if state is None else state.whole
        self._services: dict[str, ProtectionPeriod] = {} if state is None else dict(state.services)
        self._check_ms = 0 if state is None else state.check_ms
        self._expiries: deque[Expiry] = deque() if state is None else deque(state.expiries)
        self._expired_of: dict[str, int] = {}
        self._expired_sum = 0
        for each in self._expiries:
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

    def starts_ms(self) -> list[int]:
        """Since when each protected scope has been protected."""
        return [period.since_ms for period in (self._whole, *self._services.values()) if period is not None]

    def state(self) -> ProtectionState:
        return ProtectionState(self.settings, self._whole, self._services.copy(), list(self._expiries), self._check_ms)

    def view(self) -> ProtectionView:
        services = tuple(
            ProtectedService(service_id, scope.since_ms, self._table.held.count(service_id))
            for service_id, scope in self._services.items()
        )
        since_ms = None if self._whole is None else self._whole.since_ms
        return ProtectionView(self.settings, since_ms, services, self._table.held.count(None))

    def configure(self, settings: ProtectionSettings) -> None:
        """Change the settings. If they disable protection, the caller must release every held lease."""
        self.settings = settings
        if settings.enabled:
            return
        self._whole = None
        self._services.clear()
        self._expiries.clear()
        self._expired_of.clear()
        self._expired_sum = 0

    def protects(self, service_id: str) -> bool:
        return self._whole is not None or service_id in self._services

    def protect_if_needed(self, due: Mapping[str, int], clock_ms: int) -> None:
        """Protect the scopes that would lose too many of the leases that are due, given by service.

        Services are checked first, so that a single protected service does not protect the whole registry.
        """
        if not self.settings.enabled:
            return
        self._forget_before(clock_ms - self.settings.window_ms)
        unprotected = 0
        for service_id, count in due.items():
            if service_id not in self._services:
                lost = self._expired_of.get(service_id, 0)
                if count + lost > self.settings.allowance(self._table.count(service_id) + lost):
                    self._enter(service_id, clock_ms)
                else:
                    unprotected += count
        lost = self._expired_sum
        if self._whole is None and unprotected + lost > self.settings.allowance(self._table.count(None) + lost):
            self._enter(None, clock_ms)

    def on_expired(self, expired: Mapping[str, int], clock_ms: int) -> None:
        """Count leases that expired at their deadline, given by service."""
        if self.settings.enabled:
            for service_id, count in expired.items():
                self._expiries.append(Expiry(clock_ms, service_id, count))
                self._count(service_id, count)

    def review_due(self, clock_ms: int) -> bool:
        """Whether ``review`` has work at this lease time."""
        return self.active and clock_ms >= self._check_ms

    def review(self, clock_ms: int) -> list[str]:
        """End protection where it is no longer needed.

        Returns the services whose held leases are no longer protected.
        """
        if not self.review_due(clock_ms):
            return []
        self._check_ms = clock_ms + CHECK_MS
        self._forget_before(clock_ms - self.settings.window_ms)
        held_by_services = 0
        for service_id, scope in list(self._services.items()):
            held = self._table.held.count(service_id)
            held_by_services += held
            after = self._reviewed(scope, held, self._table.count(service_id), clock_ms)
            if after is None:
                del self._services[service_id]
            else:
                self._services[service_id] = after
        if self._whole is not None:
            held = self._table.held.count(None) - held_by_services
            self._whole = self._reviewed(self._whole, held, self._table.count(None), clock_ms)
        return [service_id for service_id in self._table.held.services if not self.protects(service_id)]

    def _reviewed(self, scope: ProtectionPeriod, held: int, leases: int, clock_ms: int) -> ProtectionPeriod | None:
        """The updated scope, or None if its protection ends."""
        if held == 0:
            return None
        if held > self.settings.allowance(leases):
            return ProtectionPeriod(scope.since_ms)
        if scope.calm_since_ms is None:
            return ProtectionPeriod(scope.since_ms, clock_ms)
        return scope if clock_ms - scope.calm_since_ms < self.settings.window_ms else None

    def _enter(self, service_id: str | None, clock_ms: int) -> None:
        if not self.active:
            self._check_ms = clock_ms + CHECK_MS
        if service_id is None:
            self._whole = ProtectionPeriod(clock_ms)
        else:
            self._services[service_id] = ProtectionPeriod(clock_ms)

    def _count(self, service_id: str, leases: int) -> None:
        self._expired_sum += leases
        self._expired_of[service_id] = self._expired_of.get(service_id, 0) + leases

    def _forget_before(self, clock_ms: int) -> None:
        while self._expiries and self._expiries[0].clock_ms < clock_ms:
            _, service_id, leases = self._expiries.popleft()
            self._expired_sum -= leases
            self._expired_of[service_id] -= leases
            if not self._expired_of[service_id]:
                del self._expired_of[service_id]

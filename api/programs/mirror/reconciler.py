"""Keeps the instances that a program owns in Artemis equal to those that it wants, and renews their leases.

Every write is conditional on the lease epoch, so an instance that somebody else has registered is never replaced,
renewed or removed. Nothing is unregistered at exit: the next process adopts equal instances by renewing them, and
if no process follows, they expire.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from artemis.api.programs.mirror.registry import Registry, Write
from artemis.api.programs.mirror.status import BaseStatus
from artemis.client import ArtemisError, Instance
from artemis.model import ForeignRegistration, InstanceKey

TAKEN = "somebody else has registered an instance with this id"


class Owned(NamedTuple):
    """An instance that the program has registered or adopted."""

    instance: Instance
    epoch: int | None
    ttl_ms: int


class Rejection(NamedTuple):
    instance: Instance
    why: str


class Reconciler:
    """Writes the difference between the desired instances and those that the program owns.

    The caller reads Artemis, passes the instances that it owns to ``adopt``, and then calls ``renew`` and ``write`` in
    a loop. The methods that write raise ``ArtemisError``.
    """

    def __init__(
        self,
        registry: Registry,
        status: BaseStatus,
        direction: str,
        ttl_s: int,
        is_same: Callable[[Instance, Instance], bool] = operator.eq,
    ) -> None:
        """``is_same`` tells whether a registered instance is what the program wants, and needs no write."""
        self._registry = registry
        self._status = status
        self._direction = direction
        self._ttl_ms = ttl_s * 1000
        self._is_same = is_same
        self.owned: dict[InstanceKey, Owned] = {}
        self.rejected: dict[InstanceKey, Rejection] = {}
        """Registrations that failed. They are tried again when they change, and after each renewal."""
        self.is_outdated = True
        """Artemis may differ from ``owned``, so the caller must read it again."""
        self.renew_at = float("-inf")

    def adopt(self, found: Iterable[Owned], scope: Callable[[InstanceKey], bool] | None = None) -> None:
        """Replace ``owned`` with the instances ``found`` in Artemis. With ``scope``, keep the entries outside it."""
        before = self.owned
        self.owned = {} if scope is None else {key: each for key, each in before.items() if not scope(key)}
        for each in found:
            key = each.instance.key
            known = before.get(key)
            if known is not None and known.epoch == each.epoch:
                self.owned[key] = known
                continue
            self.owned[key] = each
            self.renew_at = float("-inf")  # its lease may be about to expire
            if key in self.rejected and self.rejected[key].why == TAKEN:
                del self.rejected[key]  # the conflict was with our own write, whose response was lost
        if scope is None:
            self.is_outdated = False

    async def renew(self) -> None:
        """Renew all leases if due. A lost instance is dropped from ``owned``; ``write`` may register it again."""
        started = time.monotonic()
        if started < self.renew_at:
            return
        # If a change was rejected, the outdated registration is left to expire.
        current = [Write(each.instance, each.epoch) for key, each in self.owned.items() if key not in self.rejected]
        lost = await self._registry.renew(current)
        self._count("renew", len(current) - len(lost))
        if lost:
            self._status.logger.warning("%s: %d leases could not be renewed", self._direction, len(lost))
            self.is_outdated = True
        for key in lost:
            self.owned.pop(key, None)
        self.rejected.clear()  # try them again: a quota or a token may have changed
        self.renew_at = started + self._ttl_ms / 3000

    async def write(
        self,
        desired: Mapping[InstanceKey, Instance],
        *,
        keep: Callable[[InstanceKey], bool] = lambda _: False,
        foreign_registrations: Mapping[InstanceKey, ForeignRegistration] | None = None,
    ) -> bool:
        """Register what is new or changed, and remove the rest. Return whether anything was removed.

        ``keep`` selects instances that stay although they are not desired, because their state in the mirrored system
        is unknown. They are renewed, but not registered again if they are lost. ``keep`` is called only after the
        registrations, when the mirrored system may have changed since ``desired`` was computed.
        """
        self.rejected = {key: each for key, each in self.rejected.items() if desired.get(key) == each.instance}
        changed: list[Write] = []
        added: list[Write] = []
        for key, instance in desired.items():
            owned = self.owned.get(key)
            if key in self.rejected or (owned and owned.instance is instance and owned.ttl_ms == self._ttl_ms):
                continue
            foreign = foreign_registrations.get(key) if foreign_registrations else None
            if owned is None:
                added.append(Write(instance, 0, foreign))
            elif owned.ttl_ms == self._ttl_ms and self._is_same(owned.instance, instance):
                self.owned[key] = owned._replace(instance=instance)  # share one object with the caller
            else:
                changed.append(Write(instance, owned.epoch, foreign))
        try:
            # Additions have their own requests, because a full quota rejects a request as a whole. Removals come last,
            # so that a service is never empty while its instances are replaced.
            await self._register(changed)
            await self._register(added)
            unwanted = [each for key, each in self.owned.items() if key not in desired and not keep(key)]
            await self._unregister(unwanted)
        except ArtemisError:
            self.is_outdated = True  # a write may have been applied all the same
            raise
        self._status.synced.labels(self._direction).set(len(self.owned))
        return bool(unwanted)

    async def _register(self, writes: Sequence[Write]) -> None:
        if not writes:
            return
        results = await self._registry.register(writes, self._ttl_ms)
        for instance, expected_epoch, _ in writes:
            key = instance.key
            result = results[key]
            if result.error is None:
                self.owned[key] = Owned(instance, result.epoch, self._ttl_ms)
                continue
            if not result.is_conflict:
                self.rejected[key] = Rejection(instance, result.error)
                continue
            self.owned.pop(key, None)
            self.is_outdated = True
            if expected_epoch == 0:
                self.rejected[key] = Rejection(instance, TAKEN)
        self._count("register", sum(result.error is None for result in results.values()))

    async def _unregister(self, unwanted: Sequence[Owned]) -> None:
        if not unwanted:
            return
        results = await self._registry.unregister(Write(each.instance, each.epoch) for each in unwanted)
        for key, result in results.items():
            del self.owned[key]
            self.is_outdated |= result.is_conflict
        if refused := sum(result.error is not None and not result.is_conflict for result in results.values()):
            message = "%s: Artemis refused to unregister %d instances; they will expire"
            self._status.logger.warning(message, self._direction, refused)
        self._count("unregister", sum(result.error is None for result in results.values()))

    def _count(self, operation: str, count: int) -> None:
        self._status.writes.labels(self._direction, operation).inc(count)
        self._status.logger.debug("%s: %s %d instances", self._direction, operation, count)

"""``ServiceView``: the application's read-only view of a cached service."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Any

from artemis.client.connection.follower import Follower
from artemis.client.discovery.balancer import Balancer, Strategy, check_strategy
from artemis.client.discovery.outliers import Address, address_of
from artemis.client.discovery.service_cache import CachedService
from artemis.client.discovery.shards import Shard
from artemis.client.errors import NoInstance
from artemis.model import Instance, canonical, key_of
from artemis.traffic.weights import CANARY, NO_RULE


class ServiceView:
    """The instances of one service, kept up to date in the background. Reading it makes no request.

    In a forked child, the first read waits for the current instances, for about ``policy.budget_s`` at most.
    During an outage it keeps the last known instances indefinitely. Threads may share it.
    """

    def __init__(
        self,
        service: CachedService,
        shard_of: Callable[[CachedService], Shard],
        recheck: Callable[[], Awaitable[None]],
        *,
        any_status: bool,
        rule: str | None = CANARY,
        clock: Callable[[], float],
        release: Callable[[], None] | None = None,
    ) -> None:
        self._service = service
        self._shard_of = shard_of
        self.recheck = recheck
        """Refreshes the view from a node. The HTTP adapters call it after all known instances have failed."""
        self._release = release
        self.usage = service.usage
        """For the adapters, which record each call in it."""
        self._any_status = any_status
        self._rule = rule
        self._lists_all = not rule or canonical(rule) == NO_RULE
        self.failures = service.failures
        """The health of the service's addresses.

        The HTTP adapters record each call in it, with times from ``clock``.
        """
        self.clock = clock

    @property
    def _follower(self) -> Follower[Any]:
        """The task that keeps the service current. It changes when a watch is split."""
        return self._shard_of(self._service).follower

    @property
    def service_id(self) -> str:
        """The id of the followed service."""
        return self._service.service_id

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The instances that get requests: their status is ``up`` or missing, and their traffic share is above 0.

        ``follow`` has options that add the others.
        """
        self._follower.before_read()
        if self._lists_all:
            return self._service.balancer.instances(self._any_status)
        return self._service.balancer_for(self._rule).with_share(self._any_status)

    @property
    def primary(self) -> Instance | None:
        """The primary of the service at any share, or None. Its metadata has the fencing token as ``primary_token``."""
        self._follower.before_read()
        return self._service.balancer.primary(self._any_status)

    @property
    def revision(self) -> int | None:
        """Revision of the registry that the instances belong to; None if nothing is known."""
        self._follower.before_status_read()
        return self._service.revision

    @property
    def age_s(self) -> float:
        """Seconds since a node last confirmed the instances; infinite if none ever did."""
        self._follower.before_status_read()
        return self._age_s

    @property
    def _age_s(self) -> float:
        return max(0.0, self.clock() - self._service.confirmed_at)

    @property
    def stale(self) -> bool:
        """True while the instances cannot be updated, as in an outage, and are the last known ones."""
        return self._follower.is_stale(self.age_s) or self._service.denial is not None or self.usage.is_evicted

    def pick(
        self, *, prefer_zone: str | None = None, strategy: Strategy = "round-robin", rule: str | None = CANARY
    ) -> Instance:
        """Choose an instance that has not failed recently; see ``report_failure``.

        - ``prefer_zone``: choose from this zone if it has an instance with a share that has not failed recently.
        - ``strategy``: ``round-robin``, ``random``, ``least-requests`` or ``least-recently-failed``. The first three
          honour the metadata entry ``weight``, an integer from 0 to 10,000 that defaults to 1. ``least-requests``
          prefers instances at which the client's adapters have few calls in flight.
        - ``rule``: the route rule that chooses a group by weight before an instance is chosen in it; None for no rule.
          If the service has no such rule, ``canary`` applies. If the groups are empty, all instances are candidates.

        Raises ``NoInstance``.
        """
        check_strategy(strategy)
        found = self.pick_untried(prefer_zone, strategy, (), rule)
        if found is None:
            raise NoInstance(self._explain_no_instance())
        return found

    def pick_untried(
        self, prefer_zone: str | None, strategy: Strategy, tried: Collection[Address], rule: str | None
    ) -> Instance | None:
        """Choose an instance like ``pick``, but none whose address is in ``tried``. None if none is left."""
        self._follower.before_read()
        service = self._service
        if strategy == "round-robin" and not (prefer_zone or tried or service.rules or service.failures.has_ejected):
            return service.balancer.next_instance(self._any_status)  # fast path: runs for most HTTP calls
        return service.balancer_for(rule).pick(
            strategy, prefer_zone, service.failures, self.clock(), any_status=self._any_status, tried=tried
        )

    def report_failure(self, instance: Instance, *, took_s: float = 0.0) -> None:
        """Report that ``instance`` did not respond, in a call that took ``took_s`` seconds.

        ``pick`` avoids all instances at its address for a second, and longer after each further failure, up to 30 s. If
        all instances have failed, ``pick`` returns the one that failed longest ago.
        """
        balancer = self._service.balancer
        # Match by address too, because another worker at that address may have replaced the one that was called.
        if key_of(instance) in balancer.by_key or balancer.has_address(address_of(instance)):
            self._service.failures.report(instance, self.clock(), took_s)

    def release(self) -> None:
        """For the adapters: let a full cache evict the service, unless the application has followed it too."""
        release, self._release = self._release, None
        if release is not None:
            release()

    def routed(self) -> Iterable[Instance]:
        """For ``artemis wait``: return the serving instances whose share of the calls is above 0."""
        self._follower.before_read()
        return self._service.balancer_for(CANARY).routed()

    def peers_of(self, address: Address, rule: str | None) -> Collection[Address]:
        """For the adapters: return the addresses among which ``address`` may be an outlier."""
        balancer = self._service.balancer_for(rule)
        return balancer.addresses() if isinstance(balancer, Balancer) else balancer.peers_of(address)

    def _explain_no_instance(self) -> str:
        service = self._service
        if service.denial is not None:
            return f"service {service.service_id!r} cannot be read: {service.denial}"
        if service.revision is None:
            why = self._shard_of(service).cursor.last_error or "no node has responded yet"
            return f"nothing is known of service {service.service_id!r}: {why}"
        seen = f"as of revision {service.revision}, {self._age_s:.0f} s ago"
        statuses = Counter(instance.status for instance in service.balancer.by_key.values())
        if not statuses:
            return f"service {service.service_id!r} has no instances, {seen}"
        listed = ", ".join(f"{count} {status!r}" for status, count in statuses.items())
        return f"service {service.service_id!r} has no instance that is up, {seen}; statuses: {listed}"

    def __repr__(self) -> str:
        return (
            f"<ServiceView {self.service_id!r} {len(self._service.balancer.by_key)} instances, {self._age_s:.0f} s old>"
        )

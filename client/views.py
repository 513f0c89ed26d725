"""Live views of services: what an application sees of the tables."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection

from artemis.client.balancer import STRATEGIES, Strategy
from artemis.client.errors import NoInstance
from artemis.client.service_cache import CachedService, ServiceCache
from artemis.errors import InvalidInput
from artemis.model import Instance, InstanceKey, canonical, is_available, key_of

STALE_S = 30.0
"""A view without news from a node for this long is stale: three long polls."""


class ServiceView:
    """The instances of one service, kept up to date in the background. Reading it needs no network.

    While no node answers, it keeps the last known instances, however long that takes. Threads may share it.
    """

    def __init__(
        self,
        table: CachedService,
        tables: ServiceCache,
        *,
        any_status: bool,
        clock: Callable[[], float],
        keep: Callable[[], None],
    ) -> None:
        """``keep`` makes sure that the table is kept up to date, also in a forked child."""
        self._service = table
        self._services = tables
        self._any_status = any_status
        self._clock = clock
        self._ensure_watcher = keep

    @property
    def service_id(self) -> str:
        """ID of the service."""
        return self._service.service_id

    @property
    def instances(self) -> tuple[Instance, ...]:
        """Known instances whose status is ``up`` or missing; all of them if the view has ``any_status``."""
        self._ensure_watcher()
        return tuple(
            instance
            for instance in self._service.balancer.by_key.values()
            if self._any_status or is_available(instance)
        )

    @property
    def revision(self) -> int | None:
        """Revision of the registry that the instances belong to; None if nothing is known."""
        return self._service.revision

    @property
    def age_s(self) -> float:
        """Seconds since a node last confirmed the instances; infinite if none ever did."""
        return max(0.0, self._clock() - self._service.confirmed_at)

    @property
    def stale(self) -> bool:
        """True while no node answers: the instances are the last known ones."""
        return self._services.last_error is not None or self.age_s > STALE_S

    def pick(
        self, *, prefer_zone: str | None = None, strategy: Strategy = "round-robin", rule: str | None = None
    ) -> Instance:
        """Choose an instance that did not fail lately, see ``report_failure``.

        - ``prefer_zone``: one of this zone, if it has any that works.
        - ``strategy``: ``round-robin``, ``random`` or ``least-recently-failed``. The first two follow the weights: the
          metadata entry ``weight`` is an integer from 0 to 10,000, and 1 if it is missing.
        - ``rule``: a route rule of the service. It first chooses a group by its weight, and then an instance of it.
          Without such a rule, or instances in its groups, all instances are in question.

        Raises ``NoInstance``.
        """
        if strategy not in STRATEGIES:
            raise InvalidInput("strategy", f"must be one of {', '.join(STRATEGIES)}, not {strategy!r}")
        found = self.pick_untried(prefer_zone, strategy, (), rule)
        if found is None:
            raise NoInstance(self._explain_no_instance())
        return found

    def pick_untried(
        self,
        prefer_zone: str | None,
        strategy: Strategy,
        tried: Collection[InstanceKey],
        rule: str | None = None,
    ) -> Instance | None:
        """As ``pick``, but none of ``tried``. None if no other is left."""
        self._ensure_watcher()
        table = self._service
        groups = table.groups.get(canonical(rule)) if rule else None
        for balancer in ((groups and groups.draw()), table.balancer):
            found = balancer and balancer.pick(
                strategy, prefer_zone, table.failures, self._clock(), any_status=self._any_status, tried=tried
            )
            if found:
                return found
        return None

    def report_failure(self, instance: Instance) -> None:
        """Say that ``instance`` did not answer. ``pick`` avoids it for a second, and longer after each further failure,
        up to 30 s. If all instances failed, it returns the one whose failure is longest ago."""
        key = key_of(instance)
        if key in self._service.balancer.by_key:
            self._service.failures.report(key, self._clock())

    def _explain_no_instance(self) -> str:
        table = self._service
        if table.revision is None:
            why = self._services.last_error or "no node has answered yet"
            return f"nothing is known of service {table.service_id!r}: {why}"
        seen = f"as of revision {table.revision}, {self.age_s:.0f} s ago"
        statuses = Counter(instance.status for instance in table.balancer.by_key.values())
        if not statuses:
            return f"service {table.service_id!r} has no instances, {seen}"
        listed = ", ".join(f"{count} {status!r}" for status, count in statuses.items())
        return f"service {table.service_id!r} has no instance that is up, {seen}; statuses: {listed}"

    def __repr__(self) -> str:
        return (
            f"<ServiceView {self.service_id!r} {len(self._service.balancer.by_key)} instances, {self.age_s:.0f} s old>"
        )

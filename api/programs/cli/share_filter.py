"""Turns the events of a watch, which has every instance, into those of the instances that get requests.

An instance that gains a traffic share is reported as new, and one that loses it as deleted. The cause may be a change
of the route rule, or of another instance: one without a share takes the requests when the last other one leaves.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace

from artemis.client import Instance, Service, WatchChanges, WatchedChange, WatchState
from artemis.client.discovery.service_cache import CachedService
from artemis.model import InstanceKey, canonical
from artemis.regions.ids import suffix_of
from artemis.traffic.weights import own_weight


class _WatchedService:
    """All instances of a service, as of the last event."""

    def __init__(self, service_id: str, rule: str) -> None:
        self._rule = rule
        self._cached = CachedService(service_id)
        self.instances: dict[InstanceKey, Instance] = {}
        self.excluded: set[InstanceKey] = set()
        """The instances without a share, as of the last ``update``."""
        self.read_revision = 0
        """For a watch that resumes: the revision of the lookup from which ``instances`` began."""

    @property
    def has_rules(self) -> bool:
        return bool(self._cached.routes)

    @property
    def has_shares(self) -> bool:
        return self.has_rules or not all(map(own_weight, self.instances.values()))

    def set_rules(self, service: Service) -> None:
        self._cached.add_failover_regions(service.imports)
        self._cached.set_routes(service.routes)

    def apply(self, change: WatchedChange) -> None:
        if change.type == "delete":
            self.instances.pop(change.instance.key, None)
        else:
            self.instances[change.instance.key] = change.instance
        if change.because == "failover":
            self._cached.add_failover_regions([suffix_of(canonical(change.instance.instance_id))])

    def update(self) -> None:
        self._cached.replace_instances(dict(self.instances), 0, 0.0)
        with_share = self._cached.balancer_for(self._rule).with_share(any_status=True)
        self.excluded = self.instances.keys() - {each.key for each in with_share}


class ShareFilter:
    """Filters the events of one watch, which must include reloads. It remembers the services that have instances."""

    def __init__(self, rule: str, lookup: Callable[[str], Service]) -> None:
        """``lookup`` reads all instances of a service, and its rules, which the changes of a watch lack."""
        self._rule = rule
        self._lookup = lookup
        self._services: dict[str, _WatchedService] = {}
        self._has_state = False
        """False for a watch that resumes after a revision, and so knows nothing of the time before."""

    def state(self, state: WatchState) -> WatchState:
        """Begin again from ``state``, and return it without the instances whose share is 0."""
        self._services = {}
        self._has_state = True
        services = []
        for service in state.services:
            watched = self._add(service.service_id, service, service.instances)
            instances = tuple(each for each in service.instances if each.key not in watched.excluded)
            services.append(replace(service, instances=instances))
        return replace(state, services=tuple(services))

    def changes(self, batch: WatchChanges) -> WatchChanges:
        """Return what a batch changes among the instances that have a share. That may be nothing."""
        by_service: defaultdict[str, list[WatchedChange]] = defaultdict(list)
        for change in batch.changes:
            by_service[canonical(change.instance.service_id)].append(change)
        changes = [each for service_id, own in by_service.items() for each in self._changes_of(service_id, own)]
        return replace(batch, changes=tuple(sorted(changes, key=lambda change: change.revision)))

    def _add(self, service_id: str, read: Service, instances: Sequence[Instance]) -> _WatchedService:
        watched = self._services[canonical(service_id)] = _WatchedService(service_id, self._rule)
        watched.instances = {each.key: each for each in instances}
        watched.set_rules(read)
        watched.update()
        return watched

    def _changes_of(self, service_id: str, changes: Sequence[WatchedChange]) -> list[WatchedChange]:
        reloads = [change for change in changes if change.type == "reload"]
        of_instances = [change for change in changes if change.type != "reload"]
        watched = self._services.get(service_id)
        if watched is None:
            read = self._lookup(service_id)
            watched = self._add(service_id, read, () if self._has_state else read.instances)
            watched.read_revision = 0 if self._has_state else read.revision or 0
        elif reloads or watched.has_rules:  # the rules in a lookup also depend on the instances
            watched.set_rules(self._lookup(service_id))

        was_excluded = watched.excluded
        was_shown = watched.instances.keys() - was_excluded
        for change in of_instances:
            watched.apply(change)
        watched.update()
        shown = watched.instances.keys() - watched.excluded
        if changes[0].revision <= watched.read_revision and (reloads or watched.has_shares):
            # The shares before these changes are unknown, so any instance may have gained or lost one.
            gained, lost = shown, watched.excluded
        else:
            gained, lost = shown & was_excluded, watched.excluded & was_shown

        withheld = was_excluded | watched.excluded | gained
        result = [change for change in of_instances if change.instance.key not in withheld]
        last = replace(changes[-1], because=None)
        # Additions come first, so that a reader that applies the changes in order is never without an instance.
        result += [replace(last, type="new", instance=each) for key, each in watched.instances.items() if key in gained]
        result += [
            replace(last, type="delete", instance=each) for key, each in watched.instances.items() if key in lost
        ]
        if not watched.instances:
            del self._services[service_id]
        return result

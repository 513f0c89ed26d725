"""Checks an importer's copy against the history of its exporter, after every entry that the importer applies.

The importer is a region that replicates the instances of another region, the exporter, over a *link*. It follows the
exporter's changes in pages from a cursor. Without a valid cursor it *resyncs* from a full export.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from artemis.changes import IMPORTED, OWN, Compacted, InstanceChange
from artemis.model import Instance, InstanceKey
from artemis.regions.imports import Import
from artemis.registry import Registry
from tests.simulation.harness.wan import Wan
from tests.simulation.harness.world import World

Listing = dict[InstanceKey, Instance]
Step = tuple[InstanceKey, Instance | None]
"""A change of a listing. Without an instance, it is a removal."""

ANCHORS = "orders-anchors"
"""A service that every export includes, and whose instances never change."""
SCOPES = ((), ("orders",), ("orders", "users"))
"""The prefixes that an export may have."""
CLOCK_SLACK_MS = 10
"""Tolerance for clock drift during one request, and for rounding."""


class Moment(NamedTuple):
    """What an exporter listed at one revision."""

    generation: int
    """Number of times the exporter had been restored before this revision."""
    listing: Listing
    step: Step | None = None
    """The change that produced this revision, if it was visible to lookups."""


def own_listing(registry: Registry) -> Listing:
    views = map(registry.whole_service, registry.service_ids())
    return {record.key: record.instance for view in views for record in view.records if record.source == "own"}


def copy_of(registry: Registry, region: str) -> Listing:
    views = map(registry.whole_service, registry.imports.service_ids(region))
    instances = [_without_region(record.instance, region) for view in views for record in view]
    return {instance.key: instance for instance in instances}


def within(listing: Listing, prefixes: tuple[str, ...]) -> Listing:
    return {key: instance for key, instance in listing.items() if key.service_id.startswith(prefixes or "")}


def _without_region(instance: Instance, region: str) -> Instance:
    service_id, instance_id = (each.removesuffix(f"@{region}") for each in (instance.service_id, instance.instance_id))
    return instance.replace(service_id=service_id, instance_id=instance_id)


class ExporterHistory:
    """Everything that a region has listed, and when it acknowledged its writes, across its restores."""

    def __init__(self) -> None:
        self.moments: dict[int, Moment] = {}
        """The exporter's listing at each revision. Keys never collide, since each restore starts a new range."""
        self._revision: int | None = None
        self.generation = 0
        self._acknowledged_at_ms: list[int] = []
        self._acknowledged: list[tuple[int, int]] = []
        """For each time in ``_acknowledged_at_ms``, the highest (generation, revision) acknowledged by then."""

    def restored(self) -> None:
        self._revision = None
        self.generation += 1

    def acknowledged(self, revision: int, at_ms: int) -> None:
        self._acknowledged_at_ms.append(at_ms)
        self._acknowledged.append(max([(self.generation, revision), *self._acknowledged[-1:]]))

    def acknowledged_before(self, at_ms: int) -> tuple[int, int]:
        count = bisect_right(self._acknowledged_at_ms, at_ms)
        return self._acknowledged[count - 1] if count else (0, 0)

    def observe(self, registry: Registry) -> None:
        """Record the state after the next entry, and the revisions inside that entry, at which a page may end."""
        former, self._revision = self._revision, registry.revision
        if former == registry.revision:
            return
        changes = Compacted(0) if former is None else registry.changes_since(former, sources=OWN)
        step = None
        if former is not None and not isinstance(changes, Compacted):
            steps = {each.revision: _step_of(each, each.instance) for each in changes if each.type != "reload"}
            listing = self.moments[former].listing
            for revision in range(former + 1, registry.revision + 1):
                step = steps.get(revision)
                listing = listing if step is None else _after(listing, step)
                self.moments[revision] = Moment(self.generation, listing, step)
        self.moments[registry.revision] = Moment(self.generation, own_listing(registry), step)

    def steps(self, after: int, up_to: int, prefixes: tuple[str, ...]) -> list[Step]:
        moments = (self.moments.get(revision) for revision in range(after + 1, up_to + 1))
        steps = (moment.step for moment in moments if moment is not None)
        return [step for step in steps if step is not None and step[0].service_id.startswith(prefixes or "")]


def _step_of(change: InstanceChange, instance: Instance) -> Step:
    return instance.key, None if change.type == "delete" else instance


def _after(listing: Listing, step: Step) -> Listing:
    key, instance = step
    return {each: listing[each] for each in listing if each != key} | ({} if instance is None else {key: instance})


class CopyChecker:
    """Checks the guarantees of one link. Call ``observe`` with the importer's state after each entry, in order."""

    def __init__(self, world: World, region: str, history: ExporterHistory, wan: Wan) -> None:
        self.met = Counter[str]()
        self._world = world
        self._region = region
        self._history = history
        self._wan = wan
        self.restored()

    def restored(self) -> None:
        """Reset the checker, because the importer was restored from a backup."""
        self._link: Import | None = None
        self._copy: Listing = {}
        self._revision = 0
        self._complete: Import | None = None
        """State of the link when it last had a cursor, which means that the copy was complete."""

    def observe(self, registry: Registry) -> None:
        link, before = registry.imports.by_name.get(self._region), self._revision
        if link is None or (link == self._link and registry.newest_revision(IMPORTED) <= before):
            self._revision = registry.revision
            return
        copy = copy_of(registry, self._region)
        if self._link is not None:
            self._check_transition(link, copy, registry.changes_since(before, sources=IMPORTED))
        if link.cursor is not None:
            self._check_complete(link, copy)
            self._complete = link
        self._link, self._copy, self._revision = link, copy, registry.revision

    def _check_complete(self, link: Import, copy: Listing) -> None:
        moment = self._history.moments.get(link.revision)
        if moment is None or not any(copy == within(moment.listing, prefixes) for prefixes in SCOPES):
            self._violate(f"differs from what the exporter listed at revision {link.revision}")
            return
        if self._complete is not None:
            former = self._history.moments[self._complete.revision].generation, self._complete.revision
            if (moment.generation, link.revision) < former:
                self._violate(f"goes back from revision {self._complete.revision} to {link.revision}")
            self.met["copy followed a restored exporter"] += moment.generation > former[0]
        if link.confirmed is not None:
            owed = self._history.acknowledged_before(link.confirmed.at_ms - CLOCK_SLACK_MS)
            if (moment.generation, link.revision) < owed:
                self._violate(f"is confirmed at revision {link.revision}, but {owed[1]} was acknowledged before")

    def _check_transition(self, link: Import, copy: Listing, changes: Iterable[InstanceChange] | Compacted) -> None:
        former = self._link
        assert former is not None
        self.met["link became stale"] += link.stale and not former.stale
        self.met["another member took over a link"] += former.member not in (None, link.member)
        self.met["resync of several batches"] += link.cursor is None and former.cursor is not None
        if link.step == former.step and copy != self._copy:
            self._violate("changes without a batch")
        if isinstance(changes, Compacted):
            return
        steps = [_step_of(each, _without_region(each.instance, self._region)) for each in changes]
        if any(key.service_id == ANCHORS and key in self._copy for key, _ in steps):
            self._violate("changes an instance that is equal on both sides")
        if link.cursor is None or former.cursor is None:
            return
        generations = {self._history.moments.get(each.revision, (None,))[0] for each in (former, link)}
        if len(generations) == 1:
            exported = [self._history.steps(former.revision, link.revision, prefixes) for prefixes in SCOPES]
            if steps in exported:
                self.met["changes checked against the exporter's order"] += len(steps)
                return
        # The only other valid case is a resync that fit into one batch, which changes each instance at most once.
        if link.revision not in self._wan.whole_revisions or len(dict(steps)) < len(steps):
            self._violate(f"does not apply the changes from revision {former.revision} to {link.revision} in order")

    def _violate(self, text: str) -> None:
        self._world.violate(f"the copy of {self._region} {text}")

"""The body of ``catalog/services``: the names and tags of all services, updated one service at a time.

Every Spring Cloud Consul application watches this list. Its index rises with every change of the catalog, but its body
seldom changes during a deploy. So each process keeps the list's line for every service, and encodes only the changed
services again. Blocking queries wait here, and cost nothing until a line that they may read differs.

A query may also name an index that has been passed since, as Spring's does after its pause of one second. It can wait
too, provided that the body was the same in *every* state since that index. Comparing two states is not enough: the body
may have changed and changed back, and the client may have read the state in between from another member. So a service
that has had several changes between two updates counts as *possibly changed*.

The lines are an index of the registry, and not a cache: they have no more than its own names and tags.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncIterator, Collection, Hashable, Mapping, Sequence
from contextvars import Context
from typing import NamedTuple

import orjson

from artemis.access.scopes import ServiceScope
from artemis.api.http import response_cache
from artemis.api.http.dependencies import Dependencies
from artemis.api.protocols.consul.rows import Lines, RowSource
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.consul.nodes import MEMBERS_SERVICE
from artemis.api.service.discovery.feed import Subscription
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.api.service.work import wait_for
from artemis.catalog.services import ServiceView
from artemis.changes import IMPORTED, LOCAL, Change, Compacted
from artemis.model import canonical
from artemis.regions.ids import suffix_of

REMEMBERED_CHANGES_MAX = 1_000
"""How many possible changes of lines are remembered. A query with an older index returns at once."""


def line_of(name: str, tags: Collection[str]) -> bytes:
    """One member of the JSON object that ``catalog/services`` returns."""
    return b"%b:%b" % (orjson.dumps(name), orjson.dumps(sorted(tags)))


class _State(NamedTuple):
    """Identifies a state of the catalog, as far as the list depends on it."""

    revision: int
    """The revision of the last change of a local service, or of an imported one."""
    context: Hashable
    """What the lines depend on besides the services."""


class _Update(NamedTuple):
    task: asyncio.Task[None]
    state: _State
    revision: int
    """``state`` and ``revision`` are those of the registry when the task was created. The lines may show later ones."""


class ServiceNames:
    """The list of this datacenter, or of one imported region."""

    def __init__(self, deps: Dependencies, rows: RowSource, region: str | None) -> None:
        self._catalog = deps.layer.catalog
        self._discovery = deps.layer.discovery
        self._filters = deps.filters
        self._rows = rows
        self._region = region
        self._sources = LOCAL if region is None else IMPORTED
        self._state = _State(-1, None)
        """The state that the lines show."""
        self._lines: Mapping[str, bytes] = {}
        self._order: Sequence[str] = ()
        """``_lines`` and ``_order`` have canonical service ids. An update replaces them, and never modifies them."""
        self.version: Hashable = object()
        """Replaced whenever the body changes. Not a counter, which a region that is imported again would repeat."""
        self._changes: deque[tuple[int, str]] = deque()
        """The revision and the service of each possible change of a line after ``_remembered_since``, in order."""
        self._remembered_since = 0
        self._update: _Update | None = None
        self._encoded_instances = 0
        """How many instances all updates have read."""
        self._waiters: dict[Subscription, ServiceScope | None] = {}
        """The blocking queries, each with the services that it may read."""
        self._follower: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop
        """The event loop of the waiters. Stored because log entries may be applied while no loop is running."""

    def _current_state(self) -> _State:
        generation = None if self._filters is None else self._filters.generation
        return _State(self._catalog.newest_revision(self._sources), (generation, bool(self._catalog.members)))

    # Reading

    async def refresh(self, min_revision: int | None = None) -> int:
        """Bring the lines up to date, and return a revision of the registry whose changes they include.

        With ``min_revision``, an update that is running is enough if it includes the changes up to that revision.
        """
        revision, state = self._catalog.revision, self._current_state()
        running = self._update
        if state != self._state and running is not None and not running.task.done():
            await wait_for(running.task)
            if running.state == state:
                return revision
            if min_revision is not None and running.revision >= min_revision:
                return running.revision
        if state != self._state:
            # An update that another request has started meanwhile began after this call, so it is recent enough.
            if self._update is None or self._update.task.done():
                task = asyncio.create_task(self._run_update(), context=Context())
                self._update = _Update(task, self._current_state(), self._catalog.revision)
            await wait_for(self._update.task)
        return revision

    async def lines(self, scope: ServiceScope | None) -> AsyncIterator[Lines]:
        """The lines of the services in ``scope``, as of the last update."""
        lines, order = self._lines, self._order
        if MEMBERS_SERVICE in lines and self._catalog.members:
            order = [MEMBERS_SERVICE, *[each for each in order if each != MEMBERS_SERVICE]]
        async for some in slices(order, MEDIUM_BATCH_SIZE):
            yield [lines[each] for each in some if each in lines and may_read(scope, each)]

    def may_differ_since(self, revision: int, scope: ServiceScope | None) -> bool:
        """Whether the body for ``scope`` may have changed between ``revision`` and the last update."""
        if revision < self._remembered_since:
            return True
        for changed_at, service_id in reversed(self._changes):
            if changed_at <= revision:
                break
            if may_read(scope, service_id):
                return True
        return False

    # Waiting

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def add_waiter(self, subscription: Subscription, scope: ServiceScope | None) -> None:
        """Interrupt ``subscription`` once the body for ``scope`` differs from that of the last update."""
        if not self._waiters:
            self._loop = asyncio.get_running_loop()
        self._waiters[subscription] = scope
        self.follow_changes()

    def remove_waiter(self, subscription: Subscription) -> None:
        del self._waiters[subscription]

    def follow_changes(self) -> None:
        """Update the lines soon if they are outdated and a query waits. Call this after each applied log entry."""
        if self._waiters and (self._follower is None or self._follower.done()) and self._is_outdated():
            self._follower = self._loop.create_task(self._follow(), context=Context())

    def _is_outdated(self) -> bool:
        return self._current_state() != self._state

    async def _follow(self) -> None:
        while self._waiters and self._is_outdated():
            began, encoded_before = self._loop.time(), self._encoded_instances
            await self.refresh()
            # A huge service that keeps changing must not take all of the process's time.
            if self._encoded_instances - encoded_before > response_cache.LARGE_REGISTRY:
                await asyncio.sleep(response_cache.MAX_AGE_FACTOR * (self._loop.time() - began))

    async def _wake(self, changed: Collection[str]) -> None:
        """Interrupt the waiters that may read one of the ``changed`` services."""
        slicer = Slicer()
        is_affected: dict[ServiceScope | None, bool] = {None: True}
        for subscription, scope in self._waiters.copy().items():
            if scope not in is_affected:
                is_affected[scope] = any(may_read(scope, each) for each in changed)
                await slicer.spend(len(changed))
            if is_affected[scope]:
                subscription.interrupt_soon()

    # Updating

    async def _run_update(self) -> None:
        # The state, the order and the views are captured without yielding, so they belong to the same revision.
        state, order = self._current_state(), self._catalog.service_ids(self._region)
        changes = self._new_changes(state)
        if changes is None:
            views = await self._views_to_compare(state)
        else:
            views = {each.service_id: self._discovery.service_with_pulled_out(each.service_id) for each in changes}

        changed: dict[str, bytes | None] = {}
        rows, slicer = self._rows.current(self._region), Slicer(MEDIUM_BATCH_SIZE)
        for service_id, view in views.items():
            await slicer.spend()
            found = await rows.name_and_tags(service_id, view, slicer)
            line = None if found is None else line_of(*found)
            if line != self._lines.get(service_id):
                changed[service_id] = line
            self._encoded_instances += len(view or ())

        if changed:
            self._lines = _with_changes(self._lines, changed)
        if changed or order != self._order:
            self.version = object()
        self._order, self._state = order, state
        self._remember(changes, changed)
        if changed:
            await self._wake(changed)

    def _new_changes(self, state: _State) -> Sequence[Change] | None:
        """The changes from the last update to ``state``. None if all services have to be compared instead."""
        if state.context != self._state.context:
            return None
        changes = self._catalog.changes_since(self._state.revision, self._sources)
        if isinstance(changes, Compacted) or len(changes) > LIGHT_BATCH_SIZE:
            return None
        return [each for each in changes if self._region is None or suffix_of(each.service_id) == self._region]

    async def _views_to_compare(self, state: _State) -> dict[str, ServiceView | None]:
        """Every service whose line may differ in ``state``, by canonical id. None for one without instances."""
        regions = () if self._region is None else (self._region,)
        services = await self._discovery.services_with_pulled_out(regions, scope=None)
        encoded_up_to = self._state.revision if state.context == self._state.context else -1
        views: dict[str, ServiceView | None] = dict.fromkeys([MEMBERS_SERVICE, *self._lines])
        async for some in slices(services):
            for view in some:
                if view.revision > encoded_up_to:
                    views[canonical(view.service_id)] = view
                else:
                    views.pop(canonical(view.service_id), None)
        return views

    def _remember(self, changes: Sequence[Change] | None, changed: Collection[str]) -> None:
        """Record which of an update's ``changes`` may have changed a line."""
        if changes is None:
            self._changes.clear()
            self._remembered_since = self._state.revision
            return
        counts = Counter(each.service_id for each in changes)
        for change in changes:
            if change.service_id in changed or counts[change.service_id] > 1:
                self._changes.append((change.revision, change.service_id))
        while len(self._changes) > REMEMBERED_CHANGES_MAX:
            self._remembered_since, _ = self._changes.popleft()


def _with_changes(lines: Mapping[str, bytes], changed: Mapping[str, bytes | None]) -> dict[str, bytes]:
    """A copy of ``lines`` with the ``changed`` ones replaced, or removed if they are None."""
    result = dict(lines)
    for service_id, line in changed.items():
        if line is None:
            del result[service_id]
        else:
            result[service_id] = line
    return result


class ServiceNameLists:
    """The ``ServiceNames`` of each datacenter that clients have asked for."""

    def __init__(self, deps: Dependencies, rows: RowSource) -> None:
        self._deps = deps
        self._rows = rows
        self._by_region: dict[str | None, ServiceNames] = {}
        deps.node.on_applied(self._on_applied)

    def of(self, region: str | None) -> ServiceNames:
        """The list of an imported region, or of this datacenter."""
        if region not in self._by_region:
            self._by_region[region] = ServiceNames(self._deps, self._rows, region)
        return self._by_region[region]

    def _on_applied(self, _index: int) -> None:
        for region, names in list(self._by_region.items()):
            names.follow_changes()
            if region is not None and region not in self._deps.layer.catalog.regions and not names.has_waiters:
                del self._by_region[region]

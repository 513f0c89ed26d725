"""A local copy of the exported services, kept current by a watch on Artemis.

An endpoint is ready if Artemis routes traffic to its instance. A watch does not reflect route rules, so for a service
with a canary rule, the instances that have a share of the traffic are looked up after each change.

A *hidden* instance is registered but left out of lookups and watches, for example while it is drained. It is exported
as an endpoint that is not ready.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from artemis.api.programs.kubernetes.instances import is_from
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.slices import Exported, endpoints_of
from artemis.api.programs.kubernetes.status import Problem, Status
from artemis.api.programs.mirror.registry import Registry, instance_of
from artemis.client import ArtemisError, Instance, WatchChanges, WatchEvent, WatchInterrupted, WatchState
from artemis.model import InstanceKey, canonical, is_serving
from artemis.traffic.weights import CANARY, own_weight

RETRY_S = 2.0
REBUILT_PAUSE_S = 60.0
"""After the registry has lost its data, clients get this long to register again before their endpoints are removed."""
RESTORE_JUMP = 1_000_000
"""A revision jump of this size is treated as a restore from a backup.

Revisions jump because a restored cluster continues them from the wall-clock time in microseconds.
"""
HIDDEN_RELOAD_S = 60.0
"""Interval between reads of the hidden instances, whose removal causes no watch event."""
FILTERED_READS_MAX = 10
"""With more ``--export`` rules than this, one unfiltered read of the service list replaces one read per rule."""


class Catalog:
    """The endpoints of each exported service. Service ids are in lower case."""

    def __init__(self, settings: Settings, registry: Registry, status: Status, on_change: Callable[[], None]) -> None:
        self._settings = settings
        self._registry = registry
        self._status = status
        self._on_change = on_change
        self._listed: dict[str, dict[InstanceKey, Instance]] = {}
        self._hidden: dict[str, list[Instance]] = {}
        self._changed: set[str] = set()
        self._check_hidden: set[str] = set()
        """Services whose hidden instances must be read again. A watch reports a hidden instance as deleted."""
        self._check_shares: set[str] = set()
        """Services that have changed and may have a canary rule."""
        self._with_share: dict[str, set[tuple[str, str | None]]] = {}
        """For each service that has a canary rule, the id and URL of the instances that it does not exclude."""
        self._reload_hidden_at = float("-inf")
        self._paused_until = float("-inf")
        self._revision: int | None = None
        self._refreshing = asyncio.Lock()
        self.is_current = False
        """False before the first response, while Artemis fails, and for ``REBUILT_PAUSE_S`` after it has lost data."""
        self.exported: dict[str, Exported] = {}

    async def run(self, *, once: bool = False) -> None:
        """Follow Artemis until cancelled, or with ``once`` until the first response or failure."""
        rules = self._settings.exports
        names = None if any(rule.is_prefix for rule in rules) else [rule.service_id for rule in rules]
        while True:
            try:
                async for event in self._registry.client.watch(names, reloads=True):
                    self.apply(event)
                    if once:
                        return
            except ArtemisError as exc:
                self._set_current(Problem("registry", f"cannot watch Artemis: {exc}"))
            if once:
                return
            await asyncio.sleep(RETRY_S)

    def apply(self, event: WatchEvent) -> None:
        """Apply one event of the watch."""
        if isinstance(event, WatchInterrupted):
            self._set_current(Problem("registry", f"cannot watch Artemis: {event.error}"))
            return
        if isinstance(event, WatchState):
            self._replace(event)
        elif isinstance(event, WatchChanges):
            for change in event.changes:
                service_id = change.instance.key.service_id
                # A rule outlives the instances of its service, so a new service may have one already.
                if change.type == "reload" or service_id not in self._listed:
                    self._on_rules(service_id)
                if change.type != "reload":
                    self._put(change.instance, is_deleted=change.type == "delete")
        self._revision = event.revision
        if time.monotonic() < self._paused_until:
            cause = "Artemis has lost its data or was restored"
            message = f"{cause}; nothing is changed for {REBUILT_PAUSE_S:g} s while clients register"
            self._set_current(Problem("registry", message))
        else:
            self._set_current(None)

    def _set_current(self, problem: Problem | None) -> None:
        was_current, self.is_current = self.is_current, problem is None
        self._status.report("export", "the watch", [problem] if problem else [])
        if self._changed or self.is_current != was_current:
            self._on_change()

    def _replace(self, state: WatchState) -> None:
        # Pause after a restore too, because the backup lacks newer instances. The watch reports a restore as an
        # ordinary compaction, so detect it by the jump of the revision.
        is_restored = self._revision is not None and state.revision - self._revision >= RESTORE_JUMP
        if state.because == "rebuilt" or is_restored:
            self._paused_until = time.monotonic() + REBUILT_PAUSE_S
        self._changed.update(self._listed)
        self._listed, self._reload_hidden_at = {}, float("-inf")
        self._check_shares.update(self._with_share)
        for service in state.services:
            if CANARY in service.routes:
                self._on_rules(canonical(service.service_id))
            for instance in service.instances:
                self._put(instance, is_deleted=False)

    def _on_rules(self, service_id: str) -> None:
        if self._settings.export_rule(service_id) is not None:
            self._check_shares.add(service_id)
            self._changed.add(service_id)

    def _put(self, instance: Instance, *, is_deleted: bool) -> None:
        key = instance.key
        # Recheck the traffic shares even for an instance imported from this Kubernetes cluster: it is not exported, but
        # the canary rule covers it too.
        if key.service_id in self._with_share:
            self._on_rules(key.service_id)
        if is_from(instance, self._settings.cluster):
            return
        if key.service_id not in self._listed and self._settings.export_rule(key.service_id) is None:
            return
        instances = self._listed.setdefault(key.service_id, {})
        if is_deleted:
            instances.pop(key, None)
            self._check_hidden.add(key.service_id)
        else:
            # The metadata is most of the memory, and only a weight of 0 matters here.
            is_weightless = not own_weight(instance)
            instances[key] = instance.replace(metadata={"weight": "0"} if is_weightless else None)
            if is_weightless:
                self._on_rules(key.service_id)
        if self._hidden.get(key.service_id):
            self._check_hidden.add(key.service_id)
        self._changed.add(key.service_id)

    async def refresh(self) -> None:
        """Bring ``exported`` up to date with the events so far. Raises ``ArtemisError``."""
        async with self._refreshing:
            await self._refresh()

    async def _refresh(self) -> None:
        if time.monotonic() >= self._reload_hidden_at:
            texts = [rule.service_id.removesuffix("*") for rule in self._settings.exports]
            if len(texts) > FILTERED_READS_MAX:
                texts = [""]  # one unfiltered read
            for text in texts:
                self._check_hidden.update(await self._services_with_hidden(text))
            self._check_hidden.update(self._hidden)
            self._reload_hidden_at = time.monotonic() + HIDDEN_RELOAD_S
        for service_id in sorted(self._check_hidden):
            self._check_hidden.discard(service_id)  # first, because an event may add it again during the read
            try:
                self._hidden[service_id] = await self._read_hidden(service_id)
            except (ArtemisError, asyncio.CancelledError):
                self._check_hidden.add(service_id)
                raise
            self._changed.add(service_id)
        await self._read_shares()
        # Defer a service that may have gained a canary rule during the reads above. Otherwise instances that the rule
        # excludes would be exported as ready.
        changed = self._changed - (self._check_shares - self._with_share.keys())
        self._changed -= changed
        for service_id in changed:
            listed = self._listed.get(service_id, {})
            hidden = [each for each in self._hidden.get(service_id, ()) if each.key not in listed]
            if not hidden:
                self._hidden.pop(service_id, None)
            if listed or hidden:
                ready = [each for each in listed.values() if self._gets_traffic(each)]
                others = [each for each in listed.values() if not self._gets_traffic(each)]
                self.exported[service_id] = endpoints_of(service_id, ready, others + hidden, self._settings.cluster)
            else:
                self._listed.pop(service_id, None)
                self.exported.pop(service_id, None)

    def _gets_traffic(self, instance: Instance) -> bool:
        with_share = self._with_share.get(instance.key.service_id)
        return is_serving(instance) and (with_share is None or (instance.instance_id, instance.url) in with_share)

    async def _read_shares(self) -> None:
        for service_id in sorted(self._check_shares):
            self._check_shares.discard(service_id)  # first, because an event may add it again during the read
            try:
                service = await self._registry.client.lookup(service_id, rule=CANARY)
            except (ArtemisError, asyncio.CancelledError):
                self._check_shares.add(service_id)
                raise
            has_weightless = not all(map(own_weight, self._listed.get(service_id, {}).values()))
            if CANARY in service.routes or has_weightless:
                self._with_share[service_id] = {(each.instance_id, each.url) for each in service.instances}
            else:
                self._with_share.pop(service_id, None)
            self._changed.add(service_id)

    async def _services_with_hidden(self, text: str) -> set[str]:
        rows = self._registry.rows("services", text=text)
        found = {canonical(row["service_id"]) async for row in rows if row["registered"] > row["in_traffic"]}
        return {service_id for service_id in found if self._settings.export_rule(service_id) is not None}

    async def _read_hidden(self, service_id: str) -> list[Instance]:
        # Check the service's counts first: that is much cheaper than listing instances, and usually none is hidden.
        if service_id not in await self._services_with_hidden(service_id):
            return []
        rows = self._registry.rows("instances", service=service_id)
        return [instance_of(row) async for row in rows if not row["in_traffic"]]

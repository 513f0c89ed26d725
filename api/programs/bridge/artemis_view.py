"""The bridge's view of Artemis: the *originals* that applications registered, and the *copies* that it wrote itself.

A watch only says which services to read again. Its events lack the protocol-specific (foreign) registration, and the
state of *hidden* instances, which lookups omit because they are pulled out, failing or starting.

The view also reads everything again every ``RELOAD_S``. So a change between ``passing`` and ``warning`` can take that
long to reach Consul.
"""

from __future__ import annotations

import time
from base64 import b64decode
from collections.abc import Callable, Collection, Iterator

from artemis.api.programs.bridge.adapter import DIGEST, MARKER, Entry, Key
from artemis.api.programs.bridge.settings import Settings, Status
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.reconciler import Owned, Reconciler
from artemis.api.programs.mirror.registry import Registry, Row, instance_of
from artemis.api.programs.mirror.status import Problem
from artemis.client import ArtemisError, Instance, WatchChanges, WatchEvent, WatchInterrupted, WatchState
from artemis.model import ForeignRegistration, InstanceKey, canonical, identity

RELOAD_S = 60.0
"""Interval between reads of everything, which repair whatever has changed without an event."""
SETTLE_S = 60.0
"""After Artemis may have lost data, applications get this long to register again before their copies are removed."""
WATCH_WAIT_S = 5.0
SERVICE_READS_MAX = 50
"""With more changed services than this, one read of everything replaces a read of each."""
HIDDEN_PAUSE_FACTOR = 10
"""After a poll for hidden instances, pause at least this many times as long as the poll took."""
_HIDDEN_STATES = ("pulled-out", "failing", "starting")


def digest_in(instance: Instance) -> str | None:
    return (instance.metadata or {}).get(DIGEST)


class ArtemisView:
    """A cache of the instances in Artemis, updated by ``refresh``.

    ``refresh`` replaces the copies that ``reconciler`` owns, so it must not run while the reconciler writes.
    """

    def __init__(self, settings: Settings, registry: Registry, status: Status, on_event: Callable[[], None]) -> None:
        self._settings = settings
        self._registry = registry
        self._status = status
        self._on_event = on_event
        self.reconciler = Reconciler(registry, status, "in", settings.ttl_s, lambda a, b: digest_in(a) == digest_in(b))
        self.region_id = ""
        """The region that a copy gets if its original has no region."""
        self.originals: dict[Key, Entry] = {}
        self.duplicates: dict[Key, str] = {}
        self.pulled_out_copies: set[Key] = set()
        self.departed: set[Key] = set()
        """Originals whose deletion was observed during the grace period that ``settle`` starts."""
        self._settled_at = float("-inf")
        self._revision: int | None = None
        self._is_read = False
        self._watch_error: str | None = None
        self._events: dict[InstanceKey, tuple[bool, str | None]] = {}
        """For each changed instance, whether it was deleted, and its digest if it is one of our copies."""
        self._hidden: set[Key] = set()
        self._reload_at = self._hidden_at = float("-inf")

    @property
    def is_current(self) -> bool:
        return self._is_read and self._watch_error is None

    @property
    def is_settling(self) -> bool:
        return time.monotonic() < self._settled_at

    @property
    def refresh_at(self) -> float:
        """When ``refresh`` has work even without an event."""
        return min(self._reload_at, self._hidden_at) if self._hidden else self._reload_at

    def settle(self) -> None:
        """Start a grace period after a possible data loss, in which a missing original does not count as removed."""
        self.departed.clear()
        self._settled_at = time.monotonic() + (SETTLE_S if self._settings.settle_s is None else self._settings.settle_s)

    def find(self, key: Key) -> Instance | None:
        """The original with this key, or else the copy in the default region."""
        found = self.originals.get(key) or self.reconciler.owned.get(identity(self.region_id, *key))
        return None if found is None else found.instance

    def copies(self) -> Iterator[tuple[Key, Instance]]:
        """The copies of this bridge."""
        for key, owned in self.reconciler.owned.items():
            yield Key(key.service_id, key.instance_id), owned.instance

    async def watch(self) -> None:
        """Collect changes until cancelled. Call ``refresh`` once before."""
        backoff = Backoff()
        while True:
            try:
                async for event in self._registry.client.watch(since=self._revision, wait_s=WATCH_WAIT_S, reloads=True):
                    self._apply(event)
                    backoff.reset()
            except ArtemisError as exc:
                self._set_watch_error(exc)
            await backoff.sleep()

    def _apply(self, event: WatchEvent) -> None:
        if isinstance(event, WatchInterrupted):
            self._set_watch_error(event.error)
            return
        self._revision = event.revision
        if isinstance(event, WatchState):  # a gap, as after a restore
            self.settle()
            self._reload_at, self._is_read = float("-inf"), False
            self._on_event()
        elif isinstance(event, WatchChanges):
            for change in event.changes:
                self._note_change(change.instance, is_deleted=change.type == "delete")
            self._on_event()
        self._set_watch_error(None)

    def _note_change(self, instance: Instance, *, is_deleted: bool) -> None:
        key, is_copy = instance.key, self._is_copy(instance)
        if not self._settings.selects(key.service_id):
            return
        self._events[key] = is_deleted, digest_in(instance) if is_copy else None
        short_key = Key(key.service_id, key.instance_id)
        if is_deleted and self.is_settling and (not is_copy or short_key in self.originals):
            self.departed.add(short_key)

    def _set_watch_error(self, error: ArtemisError | None) -> None:
        if (error is None) != (self._watch_error is None):
            self._watch_error = None if error is None else f"cannot watch Artemis: {error}"
            problems = [] if self._watch_error is None else [Problem("registry", self._watch_error)]
            self._status.report(self._settings.directions[0], "the watch", problems)
            self._on_event()

    def _is_copy(self, instance: Instance) -> bool:
        return (instance.metadata or {}).get(MARKER) == self._settings.name

    async def refresh(self) -> None:
        """Read what has changed. Raises ``ArtemisError``."""
        try:
            if self._revision is None:
                reply = await self._registry.client.request("/api/mirror/instances", {"limit": 1})
                self.region_id = self._settings.region or reply.content.get("region_id") or ""
                self._revision = reply.revision
            services, started = self._changed_services(), time.monotonic()
            if self.reconciler.is_outdated or started >= self._reload_at or len(services) > SERVICE_READS_MAX:
                # Set before the read, because the watch may request another reload during the read.
                self._reload_at = started + RELOAD_S
                await self._read(None)
            elif self._hidden and started >= self._hidden_at:
                # The watch reports no event when a hidden instance is removed, so poll. Its application may have moved
                # to the old registry, and then needs a copy here.
                services |= {key.service_id for key in self._hidden}
                await self._read(services if len(services) <= SERVICE_READS_MAX else None)
                pause_s = HIDDEN_PAUSE_FACTOR * (time.monotonic() - started)
                self._hidden_at = time.monotonic() + max(self._settings.interval_s, pause_s)
            elif services:
                await self._read(services)
        except ArtemisError:
            self._reload_at, self._is_read = float("-inf"), False
            raise
        self._is_read = self._reload_at > float("-inf")

    def _changed_services(self) -> set[str]:
        """The services with events, except those that only echo our own writes."""
        events, self._events = self._events, {}
        services = set()
        for key, (is_deleted, digest) in events.items():
            owned = self.reconciler.owned.get(key)
            is_echo = owned is None if is_deleted else owned is not None and digest_in(owned.instance) == digest
            # The copy may have replaced an original whose deletion has not been read yet.
            if digest is None or not is_echo or Key(key.service_id, key.instance_id) in self.originals:
                services.add(key.service_id)
        return services

    async def _read(self, services: Collection[str] | None) -> None:
        """Read some services, or all. Nothing changes unless all pages arrive."""

        def is_outside(key: Key) -> bool:
            return services is not None and key.service_id not in services

        originals = {key: entry for key, entry in self.originals.items() if is_outside(key)}
        duplicates = {key: why for key, why in self.duplicates.items() if is_outside(key)}
        hidden, pulled_out = set(filter(is_outside, self._hidden)), set(filter(is_outside, self.pulled_out_copies))
        copies: list[Owned] = []
        queries = [{}] if services is None else [{"service": each} for each in services]
        for query in queries:
            async for row in self._registry.rows("mirror/instances", **query):
                instance = instance_of(row)
                key = Key.of(instance.service_id, instance.instance_id)
                if not self._settings.selects(key.service_id):
                    continue
                # Our copies have a lease. A failover policy can also list, without a lease, the copies of another
                # region's bridge, which may have the same name as this one.
                if self._is_copy(instance) and row["lease_ttl_ms"]:
                    known = self.reconciler.owned.get(instance.key)
                    is_known = known is not None and known.epoch == row["lease_epoch"]
                    copies.append(
                        known if known and is_known else Owned(instance, row["lease_epoch"], row["lease_ttl_ms"])
                    )
                    if row["state"] == "pulled-out" and canonical(instance.status) in ("", "up"):
                        pulled_out.add(key)
                else:
                    entry, known_entry = _entry(instance, row), self.originals.get(key)
                    if key in originals:
                        duplicates[key] = "several regions have an instance with this id, and only one is copied"
                    if key not in originals or originals[key].instance.status != "up":
                        originals[key] = known_entry if known_entry == entry else entry
                    if row["state"] in _HIDDEN_STATES:
                        hidden.add(key)
        self.originals, self.duplicates, self._hidden, self.pulled_out_copies = (
            originals,
            duplicates,
            hidden,
            pulled_out,
        )
        self.reconciler.adopt(copies, None if services is None else lambda key: key.service_id in services)
        self._status.originals.labels("artemis").set(len(originals))


def _entry(instance: Instance, row: Row) -> Entry:
    if row["gets_traffic"]:
        status = "up"
    elif row["state"] == "starting" or canonical(instance.status) == "starting":
        status = "starting"
    else:
        status = "down"
    foreign = row.get("native")
    return Entry(
        instance.replace(status=status),
        None if foreign is None else ForeignRegistration(foreign["protocol"], b64decode(foreign["data"])),
    )

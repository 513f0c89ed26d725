"""Runs both directions under the lock, or makes one pass for ``--dry-run``, ``--check`` and ``--clean``.

The direction ``in`` copies instances from the old registry to Artemis, and ``out`` the other way. Of the replicas of a
bridge, the one that holds its lock in Artemis is the leader, and the rest are standbys.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from typing import NamedTuple

from artemis.api.common.endpoints import address_of
from artemis.api.programs.bridge.adapter import Adapter, Key, Listing, SourceError
from artemis.api.programs.bridge.artemis_view import ArtemisView
from artemis.api.programs.bridge.consul.keys import KeyCopier
from artemis.api.programs.bridge.inbound import Inbound
from artemis.api.programs.bridge.old_view import OldView
from artemis.api.programs.bridge.outbound import Outbound, renew_copies
from artemis.api.programs.bridge.settings import Settings, Status
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.leadership import TTL_S_MAX, Leadership, is_lock_unsupported
from artemis.api.programs.mirror.registry import DryRunRegistry, Registry
from artemis.api.programs.mirror.status import Problem
from artemis.api.programs.mirror.wakeup import Wakeup
from artemis.client import ArtemisError, AsyncArtemisClient, LockTimeout

TICK_S = 1.0
CLEAN_WAIT_S = TTL_S_MAX + 2
"""How long ``--clean`` waits for the lock: a killed replica holds it until its TTL has passed."""
INCOMPLETE = "not all nodes of the old registry responded, or it has just started"
PROBE_S = 3.0
"""Timeout of a probe of Artemis. If it fails, this replica renews the copies at the old registry without the lock."""


class Report(NamedTuple):
    """The result of ``--check``."""

    originals: dict[Key, str]
    """The instances that still register at the old registry, each with its address."""
    differences: dict[Key, str]
    blockers: list[str]
    """Other reasons to keep the old registry."""
    notes: list[str]
    other_services: list[str]
    """The services that still register at the old registry, but that ``--service`` does not select."""

    @property
    def has_moved(self) -> bool:
        """Whether the selected services no longer need the old registry."""
        return not self.originals and not self.blockers

    @property
    def can_switch_off(self) -> bool:
        return self.has_moved and not self.other_services


def lock_name(settings: Settings) -> str:
    """The name of the lock that the replicas share. Bridges for other services or directions get other names."""
    name = settings.lock_name
    if len(settings.directions) == 1:
        name += f"/{settings.directions[0]}"
    if settings.services:
        name += "/" + sha256(repr(sorted(set(settings.services))).encode()).hexdigest()[:12]
    return name


def _overlaps(settings: Settings, name: str) -> bool:
    """Whether the bridge that holds the lock ``name`` is known to share a direction and services with ``settings``."""

    def scope_of(lock: str) -> tuple[set[str], set[str]]:
        parts = set(lock.split("/")[2:])
        return parts & {"in", "out"} or {"in", "out"}, parts - {"in", "out"}

    if not f"{name}/".startswith(f"{settings.lock_name}/"):
        return False
    (directions, services), (own_directions, own_services) = scope_of(name), scope_of(lock_name(settings))
    return bool(directions & own_directions) and (not services or not own_services or services == own_services)


class _Tenure:
    """The state of both registries during one term as leader. Each term starts with a new object."""

    def __init__(
        self, settings: Settings, registry: Registry, adapter: Adapter, status: Status, may_write: Callable[[], bool]
    ) -> None:
        self._settings = settings
        self._status = status
        self._adapter = adapter
        self._wakeup = Wakeup()
        self.has_listing = False
        self.artemis = ArtemisView(settings, registry, status, self._wakeup.set)
        self.old = OldView(settings, adapter, self._wake)
        self.inbound = Inbound(settings, self.artemis, self.old, status)
        self.outbound = Outbound(settings, self.artemis, self.old, adapter, status, may_write)
        adapter.find_in_artemis = self.artemis.find
        adapter.copies_in_artemis = self.artemis.copies

    async def read(self) -> None:
        """Read both sides once. Raises ``ArtemisError`` or ``SourceError``."""
        await self.artemis.refresh()
        await self.old.poll()
        self._report_hidden()

    async def run(self) -> None:
        backoff = Backoff(max_s=2.0)
        while not await self._pass():
            await backoff.sleep()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.artemis.watch())
            tasks.create_task(self._adapter.watch())
            tasks.create_task(self._poll())
            if "out" in self._settings.directions:
                tasks.create_task(self.outbound.run())
            while True:
                if await self._pass():
                    backoff.reset()
                    await self._wakeup.pause(self._pause_s())
                else:
                    await backoff.sleep()

    def _pause_s(self) -> float:
        due_at = self.artemis.refresh_at
        if "in" in self._settings.directions:
            due_at = min(due_at, self.artemis.reconciler.renew_at)
        return 0.0 if self.artemis.reconciler.is_outdated else due_at - time.monotonic()

    async def _pass(self) -> bool:
        """Read the changes of Artemis, and write to it. Return False if it failed."""
        direction = self._settings.directions[0]
        try:
            await self.artemis.refresh()
            self.outbound.wakeup.set()
            if "in" in self._settings.directions:
                await self.inbound.reconcile()
        except ArtemisError as exc:
            self._status.report(direction, "Artemis", [Problem("registry", f"cannot sync with Artemis: {exc}")])
            return False
        self._status.report(direction, "Artemis")
        return True

    async def _poll(self) -> None:
        interval_s, direction = self._settings.interval_s, self._settings.directions[0]
        backoff = Backoff(interval_s, max(interval_s, 5.0))
        while True:
            started = time.monotonic()
            try:
                await self.old.poll()
            except SourceError as exc:
                problem = Problem("source", f"cannot read the old registry, so no copy is changed: {exc}")
                self._status.report(direction, "the old registry", [problem])
                await backoff.sleep(exc.retry_after_s)
                continue
            backoff.reset()
            self.has_listing = True
            self._report_hidden()
            self._status.originals.labels("old").set(len(self.old.state.originals))
            await self.old.read_doubtful()
            # A slow registry still gets a pause between the polls.
            await asyncio.sleep(max(interval_s / 2, started + interval_s - time.monotonic()))

    def _report_hidden(self) -> None:
        problems = [Problem("hidden", each) for each in self.old.state.hidden]
        self._status.report(self._settings.directions[0], "the old registry", problems)

    def _wake(self) -> None:
        self._wakeup.set()
        self.outbound.wakeup.set()


class Bridge:
    """One replica. The caller closes the connections of the client and of the adapter."""

    def __init__(self, settings: Settings, client: AsyncArtemisClient, adapter: Adapter, status: Status) -> None:
        self._settings = settings
        self._client = client
        self._adapter = adapter
        self._status = status
        self.leadership = Leadership(client, lock_name(settings), status, settings.ttl_s)
        self.registry = Registry(client, self.leadership)
        self.jobs: list[KeyCopier] = []
        """The leader's tasks that copy data other than instances."""
        self.on_wait: Callable[[float], None] = lambda _: None
        """Called with the number of seconds before a command waits for the cache of the old registry."""
        self.tenure: _Tenure | None = None
        self._has_worked = self._has_read = False

    async def run(self) -> None:
        """Work as the leader or stand by, until cancelled. Cancellation does not remove the copies."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.leadership.campaign(self._work, "the old registry", self._is_cut_off))
            tasks.create_task(self._probe_as_standby())
            if "out" in self._settings.directions and self._adapter.renew_s is not None:
                tasks.create_task(self._renew_through_outages(self._adapter.renew_s))
            while True:
                self._status.alive_at = time.monotonic()
                await asyncio.sleep(TICK_S)

    def _is_cut_off(self) -> bool:
        return self.tenure is not None and not self.tenure.old.is_current

    async def _probe_as_standby(self) -> None:
        """Keep a standby unready until the old registry has responded once.

        A rolling update therefore does not stop the working leader in favor of a misconfigured replica.
        """
        status, direction, backoff = self._status, self._settings.directions[0], Backoff()
        unknown = Problem("source", "the old registry has not been read yet")
        while not self._has_read:
            if status.role != "standby":
                await asyncio.sleep(TICK_S / 10)
                continue
            if not status.problems(direction):
                status.report(direction, "the probe", [unknown])
            try:
                await self._adapter.probe()
            except SourceError as exc:
                if status.role == "standby":
                    status.report(direction, "the probe", [Problem("source", f"cannot read the old registry: {exc}")])
                await backoff.sleep(exc.retry_after_s)
            else:
                break
        status.report(direction, "the probe")

    async def _work(self) -> None:
        self.tenure = self._new_tenure(self.registry)
        if self._has_worked:
            self.tenure.artemis.settle()  # Artemis may have lost its data, and our lock with it
        self._has_worked = True
        self._status.report(self._settings.directions[0], "the probe")
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.tenure.run())
                for job in self.jobs:
                    tasks.create_task(job.run())
        finally:
            self._has_read |= self.tenure.has_listing
            self.tenure = None

    def _new_tenure(self, registry: Registry) -> _Tenure:
        return _Tenure(self._settings, registry, self._adapter, self._status, lambda: self.leadership.may_write)

    async def _renew_through_outages(self, renew_s: float) -> None:
        """Keep the copies at the old registry alive while Artemis is unavailable, and no replica can hold the lock."""
        while True:
            await asyncio.sleep(min(TICK_S, renew_s / 5))
            started = time.monotonic()
            if self._is_renewing or await self._artemis_responds():
                continue
            try:
                copies = (await self._adapter.fetch()).copies
            except SourceError as exc:
                await asyncio.sleep(max(exc.retry_after_s, renew_s / 5))
                continue
            await renew_copies(
                self._adapter, [key for key in copies if self._settings.selects(key.service_id)], copies.get
            )
            await asyncio.sleep(started + renew_s * 0.8 - time.monotonic())

    @property
    def _is_renewing(self) -> bool:
        return self.tenure is not None and self.tenure.has_listing

    async def _artemis_responds(self) -> bool:
        with suppress(ArtemisError, TimeoutError):
            async with asyncio.timeout(PROBE_S):
                await self._client.request("/api/services", {"limit": 1, "consistency": "linearizable"})
                return True
        return False

    # The one-shot commands below raise ``ArtemisError`` or ``SourceError``.

    async def dry_run(self, show: Callable[[str], None]) -> None:
        """Make one pass, and ``show`` each write instead of making it."""
        tenure = await self._read_once(DryRunRegistry(self._client, lambda line: show(f"in: {line}")))
        if "in" in self._settings.directions:
            await tenure.inbound.reconcile()
        if "out" in self._settings.directions:
            for key, action in sorted(tenure.outbound.plan().items()):
                entry, name = tenure.artemis.originals.get(key), " ".join(key)
                if entry is None or action == "unregister":
                    show(f"out: unregister {name}")
                elif why := self._adapter.why_unsupported(key, entry):
                    show(f"out: skip {name}: {why}")
                else:
                    show(f"out: register {name} {entry.instance.url} {entry.instance.status}")
        self._status.starting = frozenset()
        if not tenure.old.state.is_complete:
            self._status.report(self._settings.directions[0], "the nodes", [Problem("source", INCOMPLETE)])
        for job in self.jobs:
            await job.run_once(show)

    async def leftovers(self) -> list[str]:
        """After ``dry_run``: what would stop working when the applications move. Never raises ``SourceError``."""
        try:
            return await self._adapter.leftovers(self._client)
        except SourceError as exc:
            return [f"cannot tell what would stop working without the old registry: {exc}"]

    async def check(self) -> Report:
        """Compare both sides, and find what still depends on the old registry."""
        report = await self._compare()
        if report.has_moved and await self.wait_for_cache():
            return await self._compare()
        return report

    async def wait_for_cache(self) -> bool:
        """Wait until the old registry lists what was written before now. Return False if it has no cache."""
        if not self._adapter.refresh_s:
            return False
        self.on_wait(self._adapter.refresh_s)
        await asyncio.sleep(self._adapter.refresh_s)
        return True

    async def _compare(self) -> Report:
        tenure = await self._read_once(Registry(self._client))
        state, differences = tenure.old.state, dict[Key, str]()
        if "in" in self._settings.directions:
            differences |= tenure.inbound.differences() | {
                key: f"is skipped: {why}" for key, why in state.skipped.items()
            }
        if "out" in self._settings.directions:
            differences |= tenure.outbound.differences()
        originals = dict.fromkeys(state.skipped, "")
        for key, (instance, _) in state.originals.items():
            originals[key] = address_of(instance.ip, instance.port) if instance.ip else instance.url or ""
        blockers = _blind_spots(state) + await self._adapter.blockers()
        # An old registry that has just restarted looks like one that every application has left.
        copies = {key for key, _ in tenure.artemis.copies()}
        if orphans := copies - originals.keys() - tenure.artemis.originals.keys():
            blockers.append(f"the old registry may have lost data: {len(orphans)} copies in Artemis have no original")
        for job in self.jobs:
            blockers += await job.differences()
        notes = await self._adapter.other_users()
        # While other services keep the old registry running, its remaining data is not at stake.
        (notes if tenure.old.unselected_services else blockers).extend(await self._adapter.unselected_data())
        return Report(originals, differences, blockers, notes, sorted(tenure.old.unselected_services))

    async def clean(self) -> tuple[int, int]:
        """Remove the copies of this bridge. Return their numbers in Artemis and at the old registry."""
        await self._require_stopped()
        tenure = await self._read_once(Registry(self._client))
        count_in = count_out = 0
        if "in" in self._settings.directions:
            count_in = len(tenure.artemis.reconciler.owned)
            await tenure.artemis.reconciler.write({})
        if "out" in self._settings.directions:
            blind_spots = _blind_spots(tenure.old.state)
            count_out = await self._remove_listed_copies(tenure.old)
            if await self.wait_for_cache():  # the cached listing may have lacked the latest copies
                await tenure.old.poll()
                blind_spots += _blind_spots(tenure.old.state)
                count_out += await self._remove_listed_copies(tenure.old)
            if blind_spots:
                raise SourceError(f"{count_out} copies were removed there, but more may be left: {blind_spots[0]}")
        return count_in, count_out

    async def _remove_listed_copies(self, old: OldView) -> int:
        count = 0
        keys, size = list(old.state.copies), self._adapter.batch_size
        for first in range(0, len(keys), size):
            batch = keys[first : first + size]
            await old.read(batch)
            if copies := {key: old.state.copies[key] for key in batch if key in old.state.copies}:
                await self._adapter.remove(copies)
                for key in copies:
                    old.note_write(key, None)
                count += len(copies)
        return count

    async def _require_stopped(self) -> None:
        """Raise ``LockTimeout`` if a replica is working, because it would write the copies again."""
        names = {lock_name(self._settings)}
        with suppress(ArtemisError):  # a running bridge may have another --direction or --service
            reply = await self._client.request("/api/locks", {"prefix": self._settings.lock_name})
            names |= {each["name"] for each in reply.content["locks"] if _overlaps(self._settings, each["name"])}
        for name in sorted(names):
            lock = self._client.lock(name, timeout_s=CLEAN_WAIT_S)
            try:
                is_free = await lock.acquire()
            except ArtemisError as exc:
                if not is_lock_unsupported(exc):
                    raise
                continue  # if locks are unsupported, a running bridge holds none either
            await lock.release()
            if not is_free:
                raise LockTimeout(f"the bridge {self._settings.name!r} is running; stop it first")

    async def _read_once(self, registry: Registry) -> _Tenure:
        tenure = self._new_tenure(registry)
        await tenure.read()
        return tenure


def _blind_spots(listing: Listing) -> list[str]:
    """The reasons why the old registry may have more than it has listed."""
    return list(listing.hidden) if listing.is_complete else [INCOMPLETE, *listing.hidden]

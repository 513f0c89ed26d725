"""Polls another region's cluster (the *exporter*), and commits its changes to the local *copy* of its services.

The member that committed the last batch of changes polls. When no batch is applied for a while, the voters start
polling one after the other. Each batch is a compare-and-set on the import's version, ``step``. So if several members
poll at once, only one succeeds and the others stop. This needs no separate election, and one member with a route to the
exporter is enough.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from artemis.api.config.addresses import Url
from artemis.api.jobs.imports.changes import Converter, ReceivedExport, over_quota
from artemis.api.jobs.imports.client import ExporterClient, LinkError
from artemis.api.jobs.imports.marks import MarkFollower
from artemis.api.jobs.imports.transport import Connector
from artemis.api.jobs.imports.wire import Head, Resync
from artemis.api.service.regions.export import URLS_MAX
from artemis.api.service.regions.links import URL_CHARACTERS_MAX, Endpoint, LinkErrorReason, LinkFailure
from artemis.api.service.replicated_registry import JOB_EXTENSION_MS_MAX, ReplicatedRegistry
from artemis.common.backoff import ExponentialBackoff
from artemis.errors import InvalidInput, Unavailable
from artemis.outcomes import Imported, Refused
from artemis.regions.commands import Confirmation, ImportBatch, MarkImported, RemoteChange
from artemis.regions.imports import Import

logger = logging.getLogger(__name__)

WAIT_MS = 2_000
OUTDATED_MARKS_WAIT_MS = 500
TAKEOVER_S = 5.0
FIRST_COPY_TAKEOVER_S = 10.0
"""Takeover delay before the initial sync.

It is longer, because the first voter reads the whole export before it commits a batch, and other voters reading too
would only slow it down.
"""
TAKEOVER_STAGGER_S = 1.0
"""Additional takeover delay of a voter, for each voter that ranks before it."""
TICK_S = 0.25
BACKOFF_S_MIN = 0.25
BACKOFF_S_MAX = 5.0
QUOTA_RETRY_S = 60.0
RESTORED_PAUSE_S = 30.0
"""Delay of the resync after the exporter was restored from a backup.

Right after a restore, the exporter lists the outdated instances of the backup. The delay gives dead instances time to
expire, and missing ones time to register again.
"""
COMMIT_TIMEOUT_MS = 5_000
BATCHES_PER_SECOND = 20
CHANGES_PER_SECOND = 5_000
CATCH_UP_S = 0.05

_RESYNC_REASONS = ("history", "scope", "compacted")


class Environment(NamedTuple):
    """External dependencies of a node's import followers, besides the event loop."""

    node: ReplicatedRegistry
    connect: Connector
    now_ms: Callable[[], int]
    """The wall clock."""
    rng: Random
    insecure: bool
    """Whether a token may be sent to other machines without TLS."""


class _Superseded(Exception):
    """Another member or an operator has changed the import since this attempt began."""


class _RequestClocks(NamedTuple):
    """The clocks of this node when it sent a request."""

    loop_s: float
    clock_ms: int
    at_ms: int


class Follower:
    """Keeps the copy of one region up to date while this node is its polling member."""

    def __init__(self, name: str, environment: Environment) -> None:
        self.errors = Counter[LinkErrorReason]()
        self.resyncs = Counter[str]()
        self.skipped = 0
        """Instances that were too large for the exporter or for this cluster."""
        self._name = name
        self._environment = environment
        self._node = environment.node
        self._loop = asyncio.get_running_loop()
        self._step = -1
        """The import's ``step`` as this follower last saw or committed it. A change resets the next four fields."""
        self._step_seen_s = 0.0
        self._failure: LinkFailure | None = None
        self._resync_reason: str | None = None
        self._is_continuing = False
        """Whether ``_step`` comes from this follower's own successful poll, so that the next request may long-poll."""
        self._url: str | None = None
        """The URL in use. None: choose one at random, so that importers spread over the exporter's members."""
        self._client: ExporterClient | None = None
        self._backoff = ExponentialBackoff(
            BACKOFF_S_MIN, BACKOFF_S_MAX, jitter=0.25, random=self._environment.rng.random
        )
        self._next_batch_s = self._loop.time()
        self._round_trip_s = 0.0
        self._marks = MarkFollower(self._node, name)

    @property
    def failure(self) -> LinkFailure | None:
        """The last failure of this node, unless the link has advanced since."""
        return None if self._is_superseded() else self._failure

    async def run(self) -> None:
        """Returns when the import no longer exists."""
        try:
            while (current := self._node.registry.imports.by_name.get(self._name)) is not None:
                if current.step != self._step:
                    self._note_step(current.step)
                    await self._disconnect()  # the settings may have changed, or another member has taken over
                elif self._is_my_turn(current):
                    await self._attempt(current)
                else:
                    await asyncio.sleep(TICK_S)
        finally:
            await self._disconnect()

    def _note_step(self, step: int) -> None:
        if self._failure is not None:
            logger.info("the link to %s advances again", self._name)
        self._step, self._step_seen_s = step, self._loop.time()
        self._failure, self._resync_reason, self._is_continuing = None, None, False

    def _is_my_turn(self, current: Import) -> bool:
        status = self._node.status()
        if current.removing or not status.ready or not status.known_leader:
            return False
        if current.member == status.node_id:
            return True
        voters = sorted(member.node_id for member in self._node.members().members if member.votes)
        if status.node_id not in voters:
            return False
        rank = voters.index(status.node_id)
        if current.member is None and rank == 0:
            return True
        timeout_s = FIRST_COPY_TAKEOVER_S if current.member is None and current.cursor is None else TAKEOVER_S
        return self._loop.time() - self._step_seen_s >= timeout_s + rank * TAKEOVER_STAGGER_S

    async def _attempt(self, current: Import) -> None:
        link = current.link
        self._client = self._client or ExporterClient(
            Endpoint(self._name, link.urls, link.ca, link.secret), self._environment.connect
        )
        url = self._url = self._url if self._url in link.urls else self._environment.rng.choice(link.urls)
        try:
            if current.cursor is None or self._resync_reason is not None:
                await self._resync(current, self._client, url)
            else:
                await self._poll(current, current.cursor, self._client, url)
        except _Superseded:
            await self._pause(BACKOFF_S_MIN)
        except LinkError as exc:
            self._record(exc.reason, exc.message)
            self._url = link.urls[(link.urls.index(url) + 1) % len(link.urls)]
            await self._disconnect()
            if exc.reason == "quota":
                self._resync_reason = "quota"
            await self._pause(QUOTA_RETRY_S if exc.reason == "quota" else self._backoff.next_delay_s())

    async def _poll(self, current: Import, cursor: str, client: ExporterClient, url: str) -> None:
        """Fetch and commit the next page of changes.

        An empty page is committed too, to record that the copy is current.
        """
        # Send the request one round trip before the rate limit allows the next commit. A page fetched earlier would
        # have to wait, and would lack the changes made meanwhile.
        await self._throttle(early_s=self._round_trip_s)
        if not self._is_continuing:  # after an error, resync or takeover, recheck all marks
            self._marks = MarkFollower(self._node, self._name)
        sent = self._clocks()
        head = await client.changes(url, cursor, self._wait_ms())
        if isinstance(head, Resync):
            self._resync_reason = head.resync if head.resync in _RESYNC_REASONS else "other"
            if head.resync == "history":
                self._record("restored", f"the exporter was restored; a resync follows in {RESTORED_PAUSE_S:g} s")
            await self._pause(RESTORED_PAUSE_S if head.resync == "history" else self._backoff.next_delay_s())
            return
        if head.revision < current.revision:
            raise LinkError("malformed", f"{url}: the revision falls from {current.revision} to {head.revision}")
        self._round_trip_s = max(0.0, self._loop.time() - sent.loop_s - max(0, head.current_ms) / 1000)
        converter = Converter(self._node.registry.quota.instance_bytes)
        changes = list(map(converter.change, head.changes))
        await self._commit(current, changes, head, self._confirmation(sent, head), self._learned(head.urls, url))
        self.skipped += converter.skipped
        await self._marks.follow(head, client, url, current.link.instances_max, self._loop.time())
        if marks := await self._marks.next_batch():
            await self._propose(current, MarkImported(self._name, self._step, tuple(marks)))
        self._backoff.reset()
        self._is_continuing = True

    def _wait_ms(self) -> int:
        """How long the exporter may hold the next request."""
        if not self._is_continuing or self._marks.has_work:
            return 0
        return OUTDATED_MARKS_WAIT_MS if self._marks.is_outdated else WAIT_MS

    async def _resync(self, current: Import, client: ExporterClient, url: str) -> None:
        """Read the whole export, and commit how it differs from the copy. Only the last batch has a cursor."""
        reason = self._resync_reason or ("first" if current.confirmed is None else "resumed")
        converter = Converter(self._node.registry.quota.instance_bytes)
        received = ReceivedExport(converter, current.link.instances_max)
        sent = self._clocks()
        head = await client.whole(url, received.add, self._require_own_step)
        confirmed = self._confirmation(sent, head)
        try:
            await self._commit_differences(current, received, head, confirmed, deletes_first=False)
        except LinkError as exc:
            if exc.reason != "quota":
                raise
            # The export fits, but not together with the instances that it replaces.
            await self._commit_differences(current, received, head, confirmed, deletes_first=True)
        self.resyncs[reason] += 1
        self.skipped += converter.skipped
        logger.info("the copy of %s is complete at its revision %d (resync: %s)", self._name, head.revision, reason)

    async def _commit_differences(
        self,
        current: Import,
        received: ReceivedExport,
        head: Head,
        confirmed: Confirmation | None,
        *,
        deletes_first: bool,
    ) -> None:
        self._require_own_step()
        previous: list[RemoteChange] | None = None  # a batch waits until it is known not to be the last
        async for batch in received.batches(self._node, self._name, deletes_first=deletes_first):
            if previous is not None:
                await self._commit(current, previous)
            previous = batch
        await self._commit(current, previous or (), head, confirmed)

    async def _commit(
        self,
        current: Import,
        changes: Sequence[RemoteChange],
        head: Head | None = None,
        confirmed: Confirmation | None = None,
        urls: tuple[str, ...] = (),
    ) -> None:
        """Commit a batch, provided that the import is still at ``_step``.

        ``head`` has the exporter's cursor and revision after the batch. It is None for all but the last batch of a
        resync.
        """
        await self._throttle()
        # During a resync, a late batch shortens the next pause, so that the average rate reaches the limit.
        due_s = max(self._next_batch_s, self._loop.time() - (CATCH_UP_S if head is None else 0))
        self._next_batch_s = due_s + max(1 / BATCHES_PER_SECOND, len(changes) / CHANGES_PER_SECOND)
        cursor, revision = (None, 0) if head is None else (head.cursor, head.revision)
        member, new_urls = self._node.status().node_id, () if urls == current.link.urls else urls
        batch = ImportBatch(self._name, self._step, member, tuple(changes), cursor, revision, confirmed, new_urls)
        await self._propose(current, batch)

    async def _propose(self, current: Import, command: ImportBatch | MarkImported) -> None:
        try:
            outcome = await self._node.propose(
                command, timeout_ms=COMMIT_TIMEOUT_MS, extension_ms_max=JOB_EXTENSION_MS_MAX
            )
        except Unavailable as exc:
            # If the batch is applied after all, the step changes, and the next attempt starts from there.
            raise LinkError("commit", f"this cluster cannot commit the changes: {exc.message}") from exc
        except InvalidInput as exc:
            raise LinkError("malformed", f"the changes do not fit into a log entry: {exc.message}") from exc
        if isinstance(outcome, Imported):
            self._note_step(outcome.step)
        elif isinstance(outcome, Refused) and outcome.reason == "quota":
            raise over_quota(current.link.instances_max)
        else:
            raise _Superseded

    def _clocks(self) -> _RequestClocks:
        return _RequestClocks(self._loop.time(), self._node.registry.clock_ms, self._environment.now_ms())

    def _confirmation(self, sent: _RequestClocks, head: Head) -> Confirmation | None:
        """The local time up to which ``head`` includes all of the exporter's writes; None if more pages follow.

        Only durations are compared, never the clocks of the two regions.
        """
        if head.more:
            return None
        current_ms = min(head.current_ms, int((self._loop.time() - sent.loop_s) * 1000))
        return Confirmation(sent.clock_ms + current_ms, sent.at_ms + current_ms)

    def _learned(self, announced: Sequence[str], in_use: str) -> tuple[str, ...]:
        """The exporter URLs to store. ``in_use`` is kept, because the announced URLs may be unreachable from here."""
        usable = [url for text in announced if (url := self._usable(text, Url(in_use))) is not None]
        if not usable:
            return ()
        urls = list(dict.fromkeys(usable))[:URLS_MAX]
        return tuple(urls if in_use in urls else [*urls[: URLS_MAX - 1], in_use])

    def _usable(self, text: str, in_use: Url) -> str | None:
        """Return a URL that the exporter announces, or None if it must not be used.

        It must be valid, not too long, and have the same scheme as ``in_use``. A loopback or unspecified address is
        accepted only if ``in_use`` is a loopback URL. Any other address needs HTTPS, unless ``insecure`` is set.
        """
        try:
            url = Url(text)
        except ValueError:
            return None
        if len(url) > URL_CHARACTERS_MAX or is_https(url) != is_https(in_use):
            return None
        if url.address.is_loopback or url.address.is_unspecified:
            return str(url) if in_use.address.is_loopback else None
        return str(url) if is_https(url) or self._environment.insecure else None

    def _record(self, reason: LinkErrorReason, message: str) -> None:
        self.errors[reason] += 1
        if self._failure is None or self._failure.reason != reason:
            logger.warning("the link to %s does not advance (%s): %s", self._name, reason, message)
        self._failure = LinkFailure(reason, message, self._environment.now_ms())
        self._is_continuing = False

    async def _throttle(self, early_s: float = 0.0) -> None:
        if (pause_s := self._next_batch_s - early_s - self._loop.time()) > 0:
            await asyncio.sleep(pause_s)

    async def _pause(self, seconds: float) -> None:
        """Wait, but no longer than until somebody else changes the import."""
        for _ in range(int(seconds / TICK_S)):
            if self._is_superseded():
                return
            await asyncio.sleep(TICK_S)
        await asyncio.sleep(seconds % TICK_S)

    def _require_own_step(self) -> None:
        if self._is_superseded():
            raise _Superseded

    def _is_superseded(self) -> bool:
        current = self._node.registry.imports.by_name.get(self._name)
        return current is None or current.step != self._step

    async def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            await client.close()


def is_https(url: str) -> bool:
    return url.lower().startswith("https:")

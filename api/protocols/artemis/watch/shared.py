"""Parts that the long poll and the stream share: parameters, encoding and counters.

A client names the last revision it has seen (``since``), or ``now``, and the services to watch. It then gets every
later change once and in order, with all changes of one log entry together. Each answer names the revision to continue
from, at this node or any other. If this node has not reached ``since``, it catches up with the leader first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple

from starlette.types import Scope

from artemis.api.http.cache import BoundedCache
from artemis.api.http.context import JAVA, RUST, SNAKE, HandlerContext
from artemis.api.http.errors import bad_request, shown
from artemis.api.http.sockets import text_frame
from artemis.api.protocols.artemis.dialects import Dialect, Spoken, in_pieces
from artemis.api.protocols.artemis.dialects.reading import whole_number
from artemis.api.protocols.artemis.dialects.shapes import INT64_MAX
from artemis.api.service.consistency import require_ready
from artemis.api.service.feed import Batch, Subscription
from artemis.errors import Unavailable
from artemis.model import Change, canonical

SERVICES_MAX = 1_000
"""Maximum number of services in one watch. A client with more has to watch all services."""
NOW: Literal["now"] = "now"
Since = int | Literal["now"]

MESSAGES_BYTES_MAX = 1024 * 1024
"""Encoded messages kept: enough for batches that reach fast and slow readers at different times."""
MESSAGE_CHANGES_MAX = 16
"""A message with more changes is not kept but joined from encoded changes for each reader."""


RELOADS = (b"x-artemis-reloads", b"true")
"""A header of clients that know the change type ``reload``: the routes of a service changed. Others refuse it."""


class Asked(NamedTuple):
    """A watch as the client asked for it."""

    since: Since
    services: frozenset[str] | None
    """Canonical service ids; None for all services."""


def read_asked(since: object, services: Iterable[object] | None) -> Asked:
    """The watch that a client asks for. ``services``: ids as sent; None for all. Raises ``HTTPException``."""
    return Asked(_since(since), None if services is None else _services(services))


def _since(value: object) -> Since:
    if value is None:
        raise bad_request('since: is required: the last revision seen, or "now"')
    if value == NOW:
        return NOW
    revision = whole_number(value) if isinstance(value, str) else value
    if isinstance(revision, int) and not isinstance(revision, bool) and 0 <= revision <= INT64_MAX:
        return revision
    raise bad_request(f'since: must be a revision from 0 to {INT64_MAX} or "now", not {shown(value)}')


def _services(names: Iterable[object]) -> frozenset[str]:
    """Spaces around a name are part of it, as in the registry. Without them the watch would be of another service."""
    services: set[str] = set()
    for name in names:
        if not isinstance(name, str) or not name or name.isspace():
            raise bad_request(f"services: must be service ids, not {shown(name)}")
        services.add(canonical(name))
    if not 0 < len(services) <= SERVICES_MAX:
        raise bad_request(
            f"services: must name 1 to {SERVICES_MAX} services, not {len(services)}; omit it to watch all"
        )
    return frozenset(services)


def read_naming(value: object, spoken: Spoken) -> Dialect:
    """The dialect for the parameter ``naming``, or the default of the path. Raises ``HTTPException``."""
    if value is None:
        return spoken.unhinted
    if value == "snake":
        return SNAKE
    if value == "camel":
        return spoken.camel
    raise bad_request(f"naming: must be snake or camel, not {shown(value)}")


class WatchCounters:
    """Counters since the start of the node, for the metrics."""

    def __init__(self) -> None:
        self.batches = {"poll": 0, "socket": 0}
        self.changes = {"poll": 0, "socket": 0}
        self.bookmarks = {"poll": 0, "socket": 0}
        self.compacted = 0
        """Watches that started at a compacted revision."""
        self.resyncs = 0
        """Watches that fell behind the oldest kept change."""

    def lost(self, *, begun: bool) -> None:
        """Count a watch that has to read the state again. ``begun``: it had received something before."""
        if begun:
            self.resyncs += 1
        else:
            self.compacted += 1

    def sent(self, kind: Literal["poll", "socket"], batch: Batch) -> None:
        """Count an answer or message."""
        if batch.changes:
            self.batches[kind] += 1
            self.changes[kind] += len(batch.changes)
        else:
            self.bookmarks[kind] += 1


class Watches:
    """All watches of one node."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._node = context.node
        self.encoders: dict[Dialect, Encoder] = {each: Encoder(context, each) for each in (JAVA, SNAKE, RUST)}
        self._open = set[Subscription]()
        self.counters = WatchCounters()

    async def reach(self, since: Since, timeout_ms: int) -> int:
        """Wait until this node has the revision ``since``, and return where to subscribe. Raises ``Unavailable``."""
        if since == NOW:
            await self._node.barrier(timeout_ms=timeout_ms)
            return self._node.registry.revision
        self.check_well()
        if since > self._node.registry.revision:
            await self._node.barrier(timeout_ms=timeout_ms)
            self.check_well()
        # A revision that is missing after a barrier belongs to another cluster. -1 is before all retained changes.
        return since if since <= self._node.registry.revision else -1

    @contextmanager
    def subscribe(self, scope: Scope, since: int, services: frozenset[str] | None) -> Iterator[Subscription]:
        """The subscription of a request or socket. Raises ``LimitReached``."""
        client, reloads = self._context.budgets.client_of(scope), RELOADS in scope["headers"]
        with self._context.feed.subscribe(since, services, client, reloads=reloads) as subscription:
            self._open.add(subscription)
            try:
                yield subscription
            finally:
                self._open.remove(subscription)

    @property
    def lag_revisions(self) -> int:
        """Revisions that the slowest watch is behind."""
        revision = self._node.registry.revision
        return max((max(0, revision - subscription.revision) for subscription in self._open), default=0)

    def check_ready(self) -> None:
        """Raise ``Unavailable`` if the node lags or its state differs from that of its peers."""
        require_ready(self._node.status())

    def check_well(self) -> None:
        """As ``check_ready``, and raise ``Unavailable`` without a leader: this node may hear of changes late."""
        self.check_ready()
        if not self._node.status().known_leader:
            raise Unavailable("this node knows no leader", definite=True)


class Encoder:
    """Encodes changes in one dialect, once for all readers."""

    def __init__(self, context: HandlerContext, dialect: Dialect) -> None:
        self._context = context
        self._dialect = dialect
        self._messages = BoundedCache[tuple[int, ...], bytes](MESSAGES_BYTES_MAX, lambda _, frame: len(frame))
        self._encode = self._change

    def pieces(self, head: bytes, batch: Batch) -> list[bytes]:
        """A JSON object that begins with ``head`` and goes on with the batch."""
        changes = [self._context.changes.one(self._encode, change) for change in batch.changes]
        return in_pieces(head + b',"changes":[', changes, b'],"revision":%d}' % batch.revision)

    def message(self, batch: Batch) -> bytes:
        """The batch as the frame of a socket."""
        if len(batch.changes) > MESSAGE_CHANGES_MAX:
            return self._message(batch)
        key = (batch.revision, *(change.revision for change in batch.changes))
        message = self._messages.get(key)
        if message is None:
            message = self._message(batch)
            self._messages.keep(key, message)
        return message

    def _message(self, batch: Batch) -> bytes:
        return text_frame(*self.pieces(b'{"type":"changes"', batch))

    def _change(self, change: Change) -> bytes:
        return self._dialect.change(change, self._context.epoch_offset_ms())

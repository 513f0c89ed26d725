"""The parameters and the encoding that all transports of the watch share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple

from starlette.types import Scope

from artemis.api.common.integers import INT64_MAX
from artemis.api.common.text import shown, whole_number
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.sockets import text_frame
from artemis.api.protocols.common.selection import FROM_WITH_SERVICES
from artemis.api.protocols.dialects import Dialect, DialectPolicy, in_pieces
from artemis.api.protocols.dialects.snake import SNAKE
from artemis.api.service.access.guard import Grant
from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.discovery.feed import Behind, ChangeBatch, Subscription
from artemis.api.service.discovery.watches import NOW, Since
from artemis.changes import Change
from artemis.model import canonical

SERVICES_MAX = 1_000
"""Maximum number of services in one watch. A client with more has to watch all services."""

MESSAGES_BYTES_MAX = 1024 * 1024
"""Size of each message cache: enough for batches that reach fast and slow watchers at different times."""
_ENTRY_BYTES = 200
"""Memory overhead of a cached line. It matters because it exceeds the size of a line without changes."""
MESSAGE_CHANGES_MAX = 16
"""A message with more changes is not cached, but joined from cached changes for each watcher."""

COMPACTED = "changes after since are no longer kept; read the services again"

RELOADS = (b"x-artemis-reloads", b"true")
"""Sent by clients that understand the change type ``reload``. Others may reject it."""


class WatchParams(NamedTuple):
    """What a client wants to watch."""

    since: Since
    services: frozenset[str] | None
    """Canonical service ids; None for all services."""
    regions: tuple[str, ...] = ()
    """Watch the services that are imported from these regions, instead of the local ones."""


def read_params(since: object, services: Iterable[object] | None, regions: object = None) -> WatchParams:
    """Validate the parameters of a watch. ``services`` is None for all. Raises ``HTTPException``."""
    if regions is not None and services is not None:
        raise bad_request(FROM_WITH_SERVICES)
    return WatchParams(_since(since), None if services is None else _services(services), _regions(regions))


def read_query_params(given: Mapping[str, str]) -> WatchParams:
    """Validate the parameters of a watch in a URL, where lists are separated by commas. Raises ``HTTPException``."""
    services, regions = (given[name].split(",") if name in given else None for name in ("services", "from"))
    return read_params(given.get("since"), services, regions)


def _regions(names: object) -> tuple[str, ...]:
    if names is None:
        return ()
    if not isinstance(names, list) or not names or not all(isinstance(name, str) for name in names):
        raise bad_request(f"from: must be an array of regions, not {shown(names)}")
    return tuple(names)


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
    """Names are not trimmed: in the registry, surrounding spaces are part of a service id."""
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


def read_naming(value: object, dialects: DialectPolicy) -> Dialect:
    """The dialect for the parameter ``naming``, or the default of the path. Raises ``HTTPException``."""
    if value is None:
        return dialects.default
    if value == "snake":
        return SNAKE
    if value == "camel":
        return dialects.camel
    raise bad_request(f"naming: must be snake or camel, not {shown(value)}")


def subscribe(
    deps: Dependencies, scope: Scope, grant: Grant, since: int, params: WatchParams
) -> AbstractContextManager[Subscription]:
    """Open the watch of a request or WebSocket. Raises ``InvalidInput`` for a region that is not imported.

    Entering the returned context manager raises ``LimitReached`` if the subscription would exceed the memory limit.
    """
    client, reloads = deps.resources.client_of(scope), RELOADS in scope["headers"]
    regions = deps.layer.imports.require("from", params.regions) if params.regions else ()
    return deps.layer.watches.subscribe(
        since, params.services, client, reloads=reloads, regions=regions, actor=grant.actor
    )


class BatchEncoder:
    """Encodes batches in one dialect, once for all watchers."""

    def __init__(self, deps: Dependencies, dialect: Dialect) -> None:
        self._deps = deps
        self._dialect = dialect
        self._messages = BoundedCache[tuple[int, ...], bytes](MESSAGES_BYTES_MAX, lambda _, frame: len(frame))
        self._lines = BoundedCache[tuple[int, ...], bytes](MESSAGES_BYTES_MAX, lambda _, line: len(line) + _ENTRY_BYTES)
        self._encode = self._change

    def pieces(self, head: bytes, batch: ChangeBatch) -> list[bytes]:
        """The pieces of a JSON object that starts with ``head`` and continues with the batch."""
        changes = [self._deps.change_cache.one(self._encode, change) for change in batch.changes]
        return in_pieces(head + b',"changes":[', changes, b'],"revision":%d}' % batch.revision)

    def message(self, batch: ChangeBatch) -> bytes:
        """The batch as a WebSocket frame."""
        return _encode_once(self._messages, self._message, batch)

    def response(self, batch: ChangeBatch) -> bytes:
        """The batch as the body of a long poll."""
        return b"".join(self.pieces(b"{" + self._dialect.success, batch))

    def line(self, batch: ChangeBatch) -> bytes:
        """The batch as a line of a streamed response."""
        return _encode_once(self._lines, self._line, batch)

    def compacted(self, behind: Behind) -> bytes:
        """The body of a long poll whose changes are no longer retained."""
        error = self._dialect.encode_error("watch", "data-not-found", COMPACTED)
        revision = self._deps.layer.catalog.revision
        return b'%b,"compacted":true,"oldest":%d,"revision":%d}' % (error[:-1], behind.oldest, revision)

    def _line(self, batch: ChangeBatch) -> bytes:
        return self.response(batch) + b"\n"

    def _message(self, batch: ChangeBatch) -> bytes:
        return text_frame(*self.pieces(b'{"type":"changes"', batch))

    def _change(self, change: Change) -> bytes:
        return self._dialect.encode_change(change, self._deps.layer.clock.offset_ms())


def _encode_once(
    recent: BoundedCache[tuple[int, ...], bytes], encode: Callable[[ChangeBatch], bytes], batch: ChangeBatch
) -> bytes:
    if len(batch.changes) > MESSAGE_CHANGES_MAX:
        return encode(batch)
    key = (batch.revision, *[change.revision for change in batch.changes])
    encoded = recent.get(key)
    if encoded is None:
        encoded = encode(batch)
        recent.put(key, encoded)
    return encoded

"""``GET …/api/watch``: a long poll.

``since`` (required): a revision, or ``now``. ``services``: ids separated by commas; all local services if absent.
``from``: regions whose imports are watched instead. ``wait``: milliseconds until a response without changes.
``naming``: ``snake`` or ``camel``. Other parameters are HTTP 400: a misspelled filter would otherwise watch everything.

Changes of the type ``reload`` (the routes of a service changed) are only for requests with ``x-artemis-reloads: true``.
One with ``because: zones`` has the revision of the change before it, which may have changed derived zone weights.

The response has ``changes`` and the ``revision`` to continue from, also without changes. If changes after ``since`` are
no longer retained, ``compacted`` is true and ``oldest`` is the oldest revision that works. The client then reads the
services and continues from the revision of that response.

With the header ``x-artemis-stream``, the response does not wait, and does not end: see ``http_stream``.
"""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.config.settings import Consistency
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.long_poll import next_changes
from artemis.api.protocols.common.responses import import_headers
from artemis.api.protocols.common.statuses import as_failure
from artemis.api.protocols.dialects import Dialect
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.protocols.watch.common import COMPACTED, BatchEncoder, read_naming, read_query_params, subscribe
from artemis.api.protocols.watch.http_stream import WatchStream, read_bookmark_s
from artemis.api.service.discovery.feed import Behind, Subscription
from artemis.api.service.discovery.imports import ImportStatuses
from artemis.api.service.discovery.watches import NOW

WAIT_MS = 30_000

_PARAMETERS = ("since", "services", "from", "wait", "naming", "timeout-ms")


class WatchPoll:
    """The long poll handler."""

    def __init__(self, deps: Dependencies, encoders: Mapping[Dialect, BatchEncoder]) -> None:
        self._deps = deps
        self._node = deps.node
        self._watches = deps.layer.watches
        self._encoders = encoders

    async def get(self, request: DialectRequest) -> ApiResponse:
        """Respond when something has changed, or after ``wait`` milliseconds."""
        given = read_parameters(request.query, _PARAMETERS)
        params = read_query_params(given)
        request.dialect = read_naming(given.get("naming"), request.dialects)
        request.grant.follow(params.services)
        options = self._deps.options.read(request, names_revision=True)
        most = self._deps.settings.watch_wait_ms_max
        wait_ms = read_number(given, "wait", min(WAIT_MS, most), range(most + 1), " milliseconds")
        bookmark_s = read_bookmark_s(request, most)
        if options.max_stale_ms is not None:
            bookmark_s = None  # do not stream: only response headers can report the age of imported data
        level: Consistency = "linearizable" if params.since == NOW else "session"
        since = await self._watches.wait_for_revision(params.since, options.deadline)
        with subscribe(self._deps, request.scope, request.grant, since, params) as subscription:
            batch = await next_changes(subscription, request, wait_ms if bookmark_s is None else 0)
        if isinstance(batch, Behind):
            return self._compacted(request, batch, level)
        self._watches.check_health(idle=not batch.changes)
        imports = self._imports(subscription, options.max_stale_ms) if self._deps.layer.catalog.regions else ()
        self._watches.counters.sent("poll" if bookmark_s is None else "stream", batch)
        encoder, status = self._encoders[request.dialect], self._node.serving_status()
        response = ApiResponse(
            encoder.response(batch), "success", status, batch.revision, level, import_headers(imports)
        )
        if bookmark_s is None:
            return response
        return WatchStream(self._deps, request, response, params, encoder, bookmark_s)

    def _imports(self, subscription: Subscription, max_stale_ms: int | None) -> ImportStatuses:
        imports = self._deps.layer.imports
        if subscription.services is None:
            return imports.of_list(subscription.regions, max_stale_ms)
        return imports.of_services(subscription.services, max_stale_ms)

    def _compacted(self, request: DialectRequest, behind: Behind, level: Consistency) -> ApiResponse:
        self._watches.counters.compacted += 1
        revision = self._deps.layer.catalog.revision
        body = self._encoders[request.dialect].compacted(behind)
        headers = [(b"x-artemis-compacted", b"%d" % behind.oldest)]
        response = ApiResponse(body, "data-not-found", self._node.serving_status(), revision, level, headers)
        return as_failure(response, request, "watch", "data-not-found", COMPACTED)

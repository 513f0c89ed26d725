"""Views: the registry encoded as one line per instance. ``LISTS`` has those that are served by a plain GET."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Set
from http import HTTPStatus
from typing import NamedTuple

from starlette.exceptions import HTTPException

from artemis.api.http.cache import EncodedServices, ServiceEncoder
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols import prometheus, traefik
from artemis.api.protocols.common.lists import Batch, Found, Frame, Lists, Piece, bare, joined
from artemis.api.protocols.common.reading import Selection, encoded, read_selection, view_options, wait_for_read
from artemis.api.protocols.common.responses import read_response
from artemis.api.protocols.common.targets import NO_PORT, LeftOut, Reason, Target
from artemis.model import Record, canonical

LINES_BYTES_MAX = 16 * 1024 * 1024
"""Size of the line cache. It is separate because the lines of 100,000 instances would evict everything that lookups
need."""


class View(NamedTuple):
    """The format in which one system reads instances."""

    name: str
    """Used in the path, the metrics and the log."""
    line: Callable[[Target], bytes]
    """Encodes one instance, including the line break."""
    unfit: Set[Reason] = NO_PORT
    """Reasons for which an instance is skipped."""
    before: bytes = b"["
    frame: Frame = bare
    after: bytes = b"]"
    nothing: bytes | None = None
    """``before``, ``frame``, ``after`` and ``empty`` are the arguments of ``join_list``."""


LISTS = (
    View("prometheus", prometheus.line),
    View("traefik", traefik.line, before=b'{"http":{"services":{', frame=traefik.frame, after=b"}}}", nothing=b"{}"),
)


class Views:
    """Encodes and caches the views of one node. They include pulled-out instances."""

    def __init__(self, deps: Dependencies, left_out: LeftOut) -> None:
        self.left_out = left_out
        self.lists = Lists(deps.node, deps.filters)
        self.kept = EncodedServices(LINES_BYTES_MAX, deps.filters)
        self._discovery = deps.layer.discovery
        self._forms: dict[tuple[View, bool | None], ServiceEncoder] = {}

    @property
    def size_bytes(self) -> int:
        return self.kept.size_bytes + self.lists.size_bytes

    async def lines(self, view: View, selection: Selection) -> AsyncIterator[Batch]:
        """Encode the selected services at one revision, one batch per event-loop iteration.

        A service without lines is omitted, unless it was requested by name; it then comes last.
        """
        form = self._form(view, selection.healthy)
        if selection.services is None:
            async for batch in encoded(
                self.kept, form, await self._discovery.services_with_pulled_out(), selection.wanted
            ):
                yield [each for each in batch if each[1]]
            return
        asked = {canonical(name): name for name in selection.services}
        services = [service for service in map(self._discovery.service_with_pulled_out, asked) if service is not None]
        empty = dict(asked)
        async for batch in encoded(self.kept, form, services, selection.wanted):
            found = [(asked[canonical(name)], lines) for name, lines in batch if lines]
            for name, _ in found:
                empty.pop(canonical(name), None)
            yield found
        yield [(name, b"") for name in empty.values()]

    async def find(self, request: ApiRequest, view: View, selection: Selection, *, of_any_age: bool = False) -> Found:
        """Encode a selection as one list. Only unfiltered lists are cached, because many clients request those."""

        def make() -> AsyncIterator[Piece]:
            return joined(view.before, self.lines(view, selection), view.frame, view.after, nothing=view.nothing)

        name = (view, selection.healthy) if selection.services is None and selection.wanted is None else None
        return await self.lists.find(request, name, make, of_any_age=of_any_age)

    def _form(self, view: View, healthy: bool | None) -> ServiceEncoder:
        """The encoder of a view. It is created once, because its identity is part of the cache key."""
        key = view, healthy
        if key not in self._forms:

            def lines(records: Iterable[Record], out: Set[int]) -> bytes:
                targets = self.left_out.targets(view.name, records, out, unfit=view.unfit)
                return b"".join([view.line(target) for target in targets if healthy in (None, target.is_healthy)])

            self._forms[key] = ServiceEncoder(lines, lists_hidden=True)
        return self._forms[key]


async def serve_list(deps: Dependencies, views: Views, view: View, request: ApiRequest) -> ApiResponse:
    """Serve one of ``LISTS``. Raises ``HTTPException``."""
    selection = read_selection(request.query)
    options = view_options(deps, request)
    read = await wait_for_read(deps, options)
    found = await views.find(request, view, selection, of_any_age=options.accepts_any_age(read.level))
    return ApiResponse(found.body, "success", read.status, found.revision, read.level, found.headers, rest=found.rest)


async def serve_members(deps: Dependencies, request: ApiRequest) -> ApiResponse:
    """List the members of the cluster as Prometheus targets. Raises ``HTTPException``."""
    read = await wait_for_read(deps, view_options(deps, request))
    registry = deps.node.registry
    if not registry.members:
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, "no member has announced its address yet")
    return read_response(read, prometheus.members(registry.members.values()))

"""``/api/snapshot``: the state as a backup."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from weakref import ref

from starlette.exceptions import HTTPException

from artemis import backup
from artemis.api.config.settings import Consistency
from artemis.api.http.context import HandlerContext
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.jobs.backups import label_of
from artemis.errors import Unavailable


class BackupRoute:
    """Handler. It raises ``HTTPException``."""

    def __init__(self, context: HandlerContext, cluster: str) -> None:
        self._context = context
        self._cluster = cluster
        self._sent: Callable[[], object] = lambda: None
        """Returns the backup that is being sent, or None."""

    async def get(self, request: ApiRequest) -> ApiResponse:
        """The whole state, with the hashes of all tokens. It is made while it is sent."""
        node = self._context.node
        level = await self._reach(request)
        if self._sent() is not None:
            # What changes meanwhile is in memory twice, for each backup.
            raise _unavailable("this node is sending a backup to another client; try again later, or ask another node")
        status, revision = node.status(), node.registry.revision
        label = label_of(node, self._cluster, self._context.now_ms())
        stream = backup.encode(label, node.registry.freeze())
        self._sent = ref(stream)  # it dies with the answer, however that ends
        return ApiResponse(
            b"", "success", status, revision, level, media_type=b"application/octet-stream", stream=stream
        )

    async def _reach(self, request: ApiRequest) -> Consistency:
        options = self._context.options.read(request, default="linearizable")
        try:
            if options.consistency != "stale":
                return (await self._context.consistency.reach(options))[1]
        except Unavailable as exc:
            raise _unavailable(exc.message) from exc
        # A node that is not ready may be the last one with data.
        if self._context.node.status().quarantined:
            raise _unavailable("the state of this node differs from that of the others")
        if not self._context.node.registry.applied_index:
            raise _unavailable("this node has no data")
        return "stale"


def _unavailable(message: str) -> HTTPException:
    return HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, message)

"""``GET …/api/snapshot``: download a backup."""

from __future__ import annotations

import json
from http import HTTPStatus
from weakref import finalize

import msgspec

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import with_status
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.http.streaming import paced
from artemis.api.jobs.backups import SUMMARY_HEADER, label_of, members_of
from artemis.api.load.limits import LimitReached
from artemis.cluster import backup
from artemis.errors import Unavailable


class BackupRoute:
    """Streams one backup at a time."""

    def __init__(self, deps: Dependencies, cluster: str) -> None:
        self._deps = deps
        self._cluster = cluster
        self._streams = deps.processes.usage("backups")

    async def get(self, request: ApiRequest) -> ApiResponse:
        """Stream the whole state, including the token hashes. Raises ``HTTPException`` (503) and ``LimitReached``."""
        node = self._deps.node
        try:
            read = await self._deps.layer.cluster.prepare_backup(
                self._deps.options.read(request, default="linearizable")
            )
        except Unavailable as exc:
            raise with_status(HTTPStatus.SERVICE_UNAVAILABLE, exc) from exc
        if self._streams.total():
            # Only one backup at a time: each keeps the old version of all state that changes while it is sent.
            text = "this node is sending a backup to another client; try again later, or ask another node"
            raise LimitReached(text, by_client=False)
        label = label_of(node, self._cluster, self._deps.layer.clock.now_ms())
        summary = json.dumps(msgspec.to_builtins(self._deps.layer.cluster.backup_summary(label)))  # ASCII only
        stream = backup.encode(label, self._deps.layer.cluster.frozen_state(), members_of(node))
        self._streams.add(None, 1)
        finalize(stream, self._streams.add, None, -1)  # when the response is freed, however it ends
        return ApiResponse(
            b"",
            "success",
            read.status,
            read.revision,
            read.level,
            headers=[(SUMMARY_HEADER.encode(), summary.encode())],
            media_type=b"application/octet-stream",
            stream=paced(stream),
        )

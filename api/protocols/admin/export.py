"""``GET …/api/export``: the feed from which another region's cluster replicates the exported instances.

With ``cursor``, the response has the changes after it, and waits up to ``wait`` milliseconds for the first one. Without
a cursor it is the whole export. With ``marks``, it lists the instances that are held (kept by self-preservation),
have a check that warns, or have no share. Other parameters are ignored, because regions upgrade separately.
"""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus

import msgspec
from starlette.exceptions import HTTPException

from artemis.api.common.errors import Unauthenticated
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import read_number
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.http.streaming import paced
from artemis.api.jobs.imports import wire
from artemis.api.protocols.common.responses import http_error
from artemis.api.service.regions.export import NOW, ExportedChange, MarksPage, Page, Position, WholeExport
from artemis.errors import ArtemisError
from artemis.regions.commands import split_mark

WAIT_MS = 2_000
WAIT_MS_MAX = 30_000


async def get_export(deps: Dependencies, request: ApiRequest) -> ApiResponse:
    """Serve one request of an importing cluster.

    Raises ``HTTPException``: unlike in the Java- and Rust-compatible APIs, every failure is an HTTP error status.
    """
    token, given = None if request.principal is None else request.principal.token, dict(request.query)
    assert token is not None, "the permission is always enforced"
    wait_ms = read_number(given, "wait", WAIT_MS, range(WAIT_MS_MAX + 1), " milliseconds")
    exports = deps.layer.exports
    deadline = deps.options.read(request).deadline
    try:
        if "marks" in given:
            page = await exports.marks(token, read_number(given, "marks", 0, range(2**63), ""))
            return ApiResponse(_marks(page), "success", deps.node.status(), deps.layer.catalog.revision)
        if "cursor" in given:
            if given["cursor"] != NOW:  # with ``NOW``, the importer only tests a secret that it has not stored yet
                await deps.layer.regions.finish_rotation(token)
            found = await exports.changes(token, given["cursor"], wait_ms, deadline)
        else:
            return _whole_response(deps, await exports.whole(token, deadline))
    except Unauthenticated as exc:
        raise HTTPException(HTTPStatus.UNAUTHORIZED, exc.message) from exc
    except ArtemisError as exc:
        raise http_error(exc) from exc
    status = deps.node.status()
    if isinstance(found, Page):
        body = _head(found.position, list(map(_change, found.changes)), more=found.more, marks=found.marks_digest)
        return ApiResponse(body, "success", status, found.position.cursor.revision, "session")
    body = msgspec.json.encode(wire.Resync(found))
    return ApiResponse(body, "resync", status, deps.layer.catalog.revision, status_code=HTTPStatus.CONFLICT)


def _whole_response(deps: Dependencies, export: WholeExport) -> ApiResponse:
    status, revision = deps.node.status(), export.position.cursor.revision
    return ApiResponse(
        b"",
        "success",
        status,
        revision,
        "linearizable",
        media_type=b"application/x-ndjson",
        stream=paced(_lines(export)),
    )


def _lines(export: WholeExport) -> Iterator[bytes]:
    """Yield the whole export as NDJSON lines. An empty item sends nothing, but lets the event loop run."""
    yield _head(export.position, [], more=False) + b"\n"
    count = 0
    for chunk in export.chunks():
        count += len(chunk)
        yield msgspec.json.encode(wire.Chunk(list(map(wire.exported, chunk)))) + b"\n" if chunk else b""
    yield msgspec.json.encode(wire.Chunk(count, end=True, skipped=export.skipped)) + b"\n"


def _head(position: Position, changes: list[wire.ExportChange], *, more: bool, marks: str = "") -> bytes:
    region, cursor, current_ms, urls = position
    head = wire.Head(wire.VERSION, region, str(cursor), cursor.revision, more, current_ms, urls, changes, marks)
    return msgspec.json.encode(head)


def _marks(page: MarksPage) -> bytes:
    encoded = wire.MarksPage(page.digest, [], [], page.next)
    for key, mark in page.marks:
        health, no_share = split_mark(mark)
        if health == "held":
            encoded.held.append(wire.exported_key(key))
        elif health == "warning":
            encoded.warning.append(wire.exported_key(key))
        if no_share:
            encoded.no_share.append(wire.exported_key(key))
    return msgspec.json.encode(encoded)


def _change(change: ExportedChange) -> wire.ExportChange:
    if change.put is None:
        return wire.ExportChange("delete", wire.exported_key(change.key), change.skipped)
    return wire.ExportChange("put", wire.exported(change.put))

"""``/openapi.json`` and ``/openapi.html``. Most nodes never serve them, so a thread loads them on first use."""

from __future__ import annotations

from asyncio import to_thread

from starlette.requests import Request
from starlette.responses import Response

from artemis.api.http.routing import ProtectedRoute


def openapi_routes() -> list[ProtectedRoute]:
    """The routes of the API document. They are public."""

    async def json(_request: Request) -> Response:
        return Response(await to_thread(_build, as_page=False), media_type="application/json")

    async def html(_request: Request) -> Response:
        return Response(await to_thread(_build, as_page=True), media_type="text/html")

    return [
        ProtectedRoute("/openapi.json", json, permission=None),
        ProtectedRoute("/openapi.html", html, permission=None),
    ]


def _build(*, as_page: bool) -> bytes:
    from artemis.api.protocols.openapi.document import document, page

    return page() if as_page else document()

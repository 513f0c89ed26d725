"""Enters the client of a request into the table of recent readers."""

from __future__ import annotations

from collections.abc import Iterable

from artemis.api.http.auth import PRINCIPAL
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.service.discovery.readers import ReaderProtocol


def record_read(
    deps: Dependencies,
    request: ApiRequest,
    protocol: ReaderProtocol,
    services: Iterable[str] | None,
    watching: bool = False,
    passing: bool | None = None,
) -> None:
    """Record that the client reads the instances of ``services``, or of all. Call this once the read is authorized."""
    # Every lookup comes here, so this bypasses the properties of the request.
    scope = request.scope
    headers = request.raw_headers
    client = scope.get("client")
    deps.layer.readers.record(
        None if client is None else client[0],
        scope.get(PRINCIPAL),
        headers.get(b"user-agent", b""),
        protocol,
        None if services is None else tuple(services),
        watching or b"x-artemis-watching" in headers,
        passing,
    )

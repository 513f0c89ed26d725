"""Writes of single instances, for protocols that report the outcome by HTTP status: Eureka and Consul."""

from __future__ import annotations

from collections.abc import Iterable
from http import HTTPStatus

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.warnings import warning_headers
from artemis.api.service.registration.input_warnings import InputWarning


def written(
    deps: Dependencies, revision: int, status_code: int = HTTPStatus.OK, warnings: Iterable[InputWarning] = ()
) -> ApiResponse:
    """The empty response to a committed write."""
    headers = warning_headers(deps, warnings)
    return ApiResponse(b"", "success", deps.node.serving_status(), revision, "linearizable", headers, status_code)

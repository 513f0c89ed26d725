"""Writes of single instances, for protocols that report the outcome by HTTP status: Eureka and Consul."""

from __future__ import annotations

from http import HTTPStatus

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import WriteOptions, call_context
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.service.context import CallContext
from artemis.api.service.validation import WritePolicy
from artemis.management.model import Target
from artemis.model import InstanceKey

LENIENT_POLICY = WritePolicy(placement="zone-if-given", clamp_ttl=True)
"""These clients name no region and rarely a zone, and their default TTL need not fit the limits of this node."""


def single_write(deps: Dependencies, request: ApiRequest) -> CallContext:
    """The context of a write. These protocols have neither request ids nor conditions."""
    return call_context(request, WriteOptions(None, deps.options.write(request).timeout_ms))


def written(deps: Dependencies, revision: int, status_code: int = HTTPStatus.OK) -> ApiResponse:
    """The empty response to a committed write."""
    return ApiResponse(b"", "success", deps.node.status(), revision, "linearizable", status_code=status_code)


async def set_pulled_out(
    deps: Dependencies,
    request: ApiRequest,
    key: InstanceKey,
    operation: str,
    *,
    pulled_out: bool,
    reason: str | None = None,
) -> ApiResponse:
    """Begin or end the pull-out named ``operation`` on one instance. Other pull-outs of it are not affected."""
    call, traffic = single_write(deps, request), deps.layer.traffic
    target = Target("instance", key.region_id, key.service_id, name=key.instance_id)
    change = traffic.pull_out if pulled_out else traffic.bring_back
    return written(deps, await change(call, target, traffic.author(call, reason=reason), operation=operation))

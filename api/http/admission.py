"""Authorization, method, cluster, audit and rate-limit checks that decide whether a request may reach its handler.

Both the dispatcher and the plans of repeated heartbeats (``repeated_heartbeats.py``) run these checks.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from collections.abc import Iterable
from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.common.text import shown
from artemis.api.http.auth import authorize
from artemis.api.http.errors import bad_request, with_status
from artemis.api.http.requests import ApiRequest
from artemis.api.http.routing import ApiRoute
from artemis.api.load.limits import ResourceLimits
from artemis.api.server.extensions import PLANS
from artemis.api.service.access.guard import Guard
from artemis.errors import Unavailable


class Admission:
    """The checks that precede every API handler of one process."""

    def __init__(self, guard: Guard, resources: ResourceLimits, cluster_name: str) -> None:
        self._cluster_name = cluster_name
        self._guard = guard
        self._resources = resources

    def admit(
        self, route: ApiRoute, request: ApiRequest, loop: AbstractEventLoop | None, service_ids: Iterable[str] = ()
    ) -> bool:
        """Check a request and count it against its rate limit.

        Returns False if the limit is exceeded, and raises ``HTTPException`` if another check fails. The rate limit
        comes last, so a request that is refused for another reason does not count. ``service_ids``: the services that
        the request writes, if known before the handler runs. ``loop``: the running event loop, if the caller has it.
        """
        guard = self._guard
        operation = route.operation
        scope = request.scope
        principal = authorize(guard, scope, operation)
        for service_id in service_ids:
            if denial := guard.authorizer.service_denial(principal, service_id):
                raise HTTPException(HTTPStatus.FORBIDDEN, denial)
        if scope["method"] not in route.methods:
            raise _method_not_allowed(route, scope["method"])

        request.is_audited = guard.audit_log is not None and operation.is_audited
        if request.summary.cluster is not None:
            self._require_cluster(request.summary.cluster.decode("latin-1"))
        if route.json_only and not request.summary.accepts_json:
            raise request.not_acceptable()
        if request.is_audited:
            try:
                guard.check_audit()
            except Unavailable as exc:
                raise with_status(HTTPStatus.SERVICE_UNAVAILABLE, exc) from None
        if operation.rate_limit is None:
            return True
        if (plans := scope.get(PLANS)) is not None and plans.is_counted:
            return True
        return guard.admits(operation, self._resources.client_of(scope), loop)

    def _require_cluster(self, name: str) -> None:
        if name != self._cluster_name:
            message = f"the request is for the cluster {shown(name)}, but this is {shown(self._cluster_name)}"
            raise bad_request(message, "other-cluster")


def _method_not_allowed(route: ApiRoute, method: str) -> HTTPException:
    allowed = ", ".join((*sorted(route.path_methods), "OPTIONS"))
    text = f"method: must be one of {allowed}, not {method}"
    return HTTPException(HTTPStatus.METHOD_NOT_ALLOWED, text, {"allow": allowed})

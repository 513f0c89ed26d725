"""Changes of single instances, for protocols that tell the outcome by the HTTP status."""

from __future__ import annotations

from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import error_body
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import NOT_APPLIED, UNKNOWN, ApiResponse
from artemis.api.protocols.artemis.registry.heartbeats import Heartbeats
from artemis.api.protocols.artemis.registry.instances import other_names
from artemis.api.protocols.artemis.registry.writes import Places, T, propose
from artemis.api.server.arrivals import budget_left
from artemis.commands import Command, Condition, Manage, Register, Registration, Unregister
from artemis.errors import ArtemisError, Unavailable
from artemis.management.edits import Begin, End
from artemis.management.model import Author, Target
from artemis.model import Instance, InstanceKey, Record
from artemis.outcomes import Managed, Registered, Unregistered


class Writer:
    """Makes the changes of one node. Its methods raise ``HTTPException``."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._node = context.node
        self._heartbeats = Heartbeats(context.node, Places(context))

    async def register(
        self, request: ApiRequest, instance: Instance, ttl_ms: int, status_code: HTTPStatus = HTTPStatus.OK
    ) -> ApiResponse:
        """Register or replace an instance. ``ttl_ms`` is brought within the limits of this node. An instance belongs to
        the region that it names, else to that of this node."""
        settings = self._context.settings
        misplaced = self._context.misplaced(settings.region_id, instance.zone_id or settings.zone_id)
        if misplaced is not None:
            raise HTTPException(HTTPStatus.FORBIDDEN, misplaced)
        self._admit(request, instance)
        region_id = settings.region_id if instance.region_id is None else instance.region_id
        ttl_ms = min(max(ttl_ms, settings.ttl_ms_min), settings.ttl_ms_max)
        command = Register((Registration(instance.replace(region_id=region_id), ttl_ms),))
        return await self._write(request, command, Registered, status_code)

    async def replace(self, request: ApiRequest, record: Record, instance: Instance) -> ApiResponse:
        """Register ``instance`` again, if it still is as in ``record``."""
        self._admit(request, instance)
        condition = Condition(0, epoch=record.lease_id)
        command = Register((Registration(instance, record.ttl_ms),), (condition,))
        return await self._write(request, command, Registered)

    async def renew(self, request: ApiRequest, key: InstanceKey) -> ApiResponse:
        """Renew the lease of an instance."""
        try:
            missing, _, revision = await self._heartbeats.renew([key], (), self._budget_ms(request))
        except ArtemisError as exc:
            return self._refused(request, exc)
        if missing:
            raise no_instance(key.service_id, key.instance_id)
        return self._written(revision)

    async def unregister(self, request: ApiRequest, key: InstanceKey) -> ApiResponse:
        """Remove an instance."""
        return await self._write(request, Unregister((key,)), Unregistered)

    async def operate(
        self, request: ApiRequest, key: InstanceKey, edit: type[Begin | End], name: str, reason: str | None = None
    ) -> ApiResponse:
        """Take an instance out of traffic, or bring it back. ``name``: that of the operation in its log."""
        target = Target("instance", key.region_id, key.service_id, name=key.instance_id)
        by = Author(operation="create", reason=reason, address=request.address or "", at_ms=self._context.now_ms())
        return await self._write(request, Manage((edit(target, name),), by), Managed)

    def _admit(self, request: ApiRequest, instance: Instance) -> None:
        """The right for the service was checked before. Here it is that for other names of the instance."""
        for name in other_names(instance.metadata):
            self._context.door.admit_to(request.scope, name)

    def _budget_ms(self, request: ApiRequest) -> int:
        """Raises ``Unavailable`` if the request is too old."""
        return budget_left(request.scope, self._context.options.write(request).timeout_ms)

    async def _write(
        self, request: ApiRequest, command: Command, expected: type[T], status_code: HTTPStatus = HTTPStatus.OK
    ) -> ApiResponse:
        try:
            outcome = await propose(self._node, command, expected, None, self._budget_ms(request), request.address)
        except ArtemisError as exc:
            return self._refused(request, exc)
        if isinstance(outcome, Registered) and outcome.refused:
            raise HTTPException(HTTPStatus.CONFLICT, "the instance has changed at the same time; nothing was written")
        return self._written(outcome.revision, status_code)

    def _written(self, revision: int, status_code: int = HTTPStatus.OK) -> ApiResponse:
        return ApiResponse(b"", "success", self._node.status(), revision, "linearizable", status_code=status_code)

    def _refused(self, request: ApiRequest, exc: ArtemisError) -> ApiResponse:
        refusal = self._context.refusal(exc)
        status_code = HTTPStatus.SERVICE_UNAVAILABLE if isinstance(exc, Unavailable) else HTTPStatus.BAD_REQUEST
        body = error_body(HTTPException(status_code, refusal.message), request.scope["path"], self._context.now_ms())
        outcome = NOT_APPLIED if exc.definite else UNKNOWN
        status, revision = self._node.status(), self._node.registry.revision
        return ApiResponse(body, refusal.code, status, revision, headers=outcome, status_code=status_code)


def no_instance(*ids: str) -> HTTPException:
    """HTTP 404, after which clients register again."""
    return HTTPException(HTTPStatus.NOT_FOUND, f"{'/'.join(ids)}: is not registered")

"""``…/api/instances/register`` and ``unregister``: an operator's writes of one instance.

The routes of applications ignore unknown fields, so a guard that a field asked for could be lost without notice. These
routes refuse unknown fields, and a node that lacks the guards also lacks the routes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import write_context
from artemis.api.protocols.common.bodies import Fields, parse_body, to_fields
from artemis.api.protocols.common.warnings import warning_headers
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.registration.input_warnings import InputWarning, looks_usual, value_warnings
from artemis.api.service.validation import InstanceSpec

Id = Annotated[str, Meta(pattern=r"\S", description="Case-insensitive.")]


class InstanceRegistration(Struct, frozen=True, forbid_unknown_fields=True):
    instance: InstanceSpec
    default_id: Annotated[
        bool,
        Meta(description="Nobody has chosen the instance id, so an instance at another address may have it by chance."),
    ] = False
    force: Annotated[bool, Meta(description="Replace whatever instance has this id.")] = False


class InstanceRemoval(Struct, frozen=True, forbid_unknown_fields=True):
    service_id: Id
    instance_id: Id
    region_id: Annotated[str | None, Meta(description="Only in this region. If absent, in every region.")] = None


class RefusedRemoval(Struct, frozen=True):
    """An instance that stays, because this node does not serve its region."""

    region_id: str
    message: str


async def register(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Register one instance, unless that would replace another by mistake."""
    body = await parse_body(request, deps.settings, InstanceRegistration)
    call = write_context(deps, request, if_conditional="If-Match: is not supported here; set expected_revision")
    spec = body.instance
    revision = await deps.layer.instances.register(call, spec, is_default_id=body.default_id, force=body.force)

    warnings = [] if looks_usual(spec) else list(value_warnings(spec))
    if (hiding_nodes := deps.layer.hiding_nodes).may_exist:
        warnings = [*await hiding_nodes.warnings_about([spec.to_instance()]), *warnings]
    return _written(deps, request, {}, revision, warnings)


async def unregister(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Remove an instance from the regions in which it is registered."""
    body = await parse_body(request, deps.settings, InstanceRemoval)
    call = write_context(deps, request, if_conditional="If-Match: is not supported here")
    done = await deps.layer.instances.unregister(call, body.service_id, body.instance_id, body.region_id)
    refused = [RefusedRemoval(each.item.region_id or "", each.message) for each in done.refused]
    fields: Fields = {"removed": list(map(to_fields, done.removed)), "refused": list(map(to_fields, refused))}
    return _written(deps, request, fields, done.revision)


def _written(
    deps: Dependencies, request: DialectRequest, fields: Fields, revision: int, warnings: Iterable[InputWarning] = ()
) -> ApiResponse:
    """A success with the revision of the write itself, so that a retry reports the same."""
    body = request.dialect.encode_success(fields)
    return ApiResponse(body, "success", deps.node.status(), revision, "linearizable", warning_headers(deps, warnings))
